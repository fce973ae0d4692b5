"""Migration 5: add the metadata for detecting outside changes, such as a copied database or an edited policy."""

from tiering.stores.ledger.migrations import run_script

revision = "5"
down_revision = "4"


def upgrade() -> None:
    """Add the tables, columns and functions of version 5."""
    run_script("ledger_5")
