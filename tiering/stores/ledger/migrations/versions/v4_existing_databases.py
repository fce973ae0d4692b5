"""Migration 4: add the metadata for tiering an application's existing database, and for moving its rows back."""

from tiering.stores.ledger.migrations import run_script

revision = "4"
down_revision = "3"


def upgrade() -> None:
    """Add the tables, columns and functions of version 4."""
    run_script("ledger_4")
