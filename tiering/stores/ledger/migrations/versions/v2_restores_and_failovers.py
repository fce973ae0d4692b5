"""Migration 2: add the metadata that Tiering needs to detect and recover from a restore or a failover."""

from tiering.stores.ledger.migrations import run_script

revision = "2"
down_revision = "1"


def upgrade() -> None:
    """Add the tables, columns and triggers of version 2."""
    run_script("ledger_2")
