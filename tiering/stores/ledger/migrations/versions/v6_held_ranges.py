"""Migration 6: give legal holds an end time, so that a hold covers a range of time."""

from tiering.stores.ledger.migrations import run_script

revision = "6"
down_revision = "5"


def upgrade() -> None:
    """Add the column `end_at` to the table of legal holds."""
    run_script("ledger_6")
