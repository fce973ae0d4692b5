"""Version 1: the ledger as the releases without a schema version created it."""

from tiering.stores.ledger.migrations import run_script

revision = "1"
down_revision = None


def upgrade() -> None:
    """Create the ledger, or complete one that an earlier release created."""
    run_script("schemas")
    run_script("ledger")
