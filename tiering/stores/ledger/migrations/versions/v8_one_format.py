"""Migration 8: convert what earlier releases have stored to one format."""

from tiering.stores.ledger.migrations import run_script

revision = "8"
down_revision = "7"


def upgrade() -> None:
    """Add three tables and the kind of each move, and convert old records."""
    run_script("ledger_8")
