"""Migration 1: create Tiering's metadata tables as they were before schema versions were introduced."""

from tiering.stores.ledger.migrations import run_script

revision = "1"
down_revision = None


def upgrade() -> None:
    """Create Tiering's metadata tables, or add what is missing from those of an earlier release."""
    run_script("schemas")
    run_script("ledger")
