"""Migration 7: record the history of each time range."""

from tiering.stores.ledger.migrations import run_script

revision = "7"
down_revision = "6"


def upgrade() -> None:
    """Add the table `unit_version`, and a baseline for each time range that has been moved."""
    run_script("ledger_7")
