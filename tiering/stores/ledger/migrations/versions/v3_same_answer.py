"""Migration 3: add the metadata that is needed for a query to return the same result from every tier."""

from tiering.stores.ledger.migrations import run_script

revision = "3"
down_revision = "2"


def upgrade() -> None:
    """Add the tables, columns and functions of version 3."""
    run_script("ledger_3")
