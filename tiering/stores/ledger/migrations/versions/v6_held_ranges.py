"""Version 6: a legal hold covers a range of time."""

from tiering.stores.ledger.migrations import run_script

revision = "6"
down_revision = "5"


def upgrade() -> None:
    """Add the end of a hold's range."""
    run_script("ledger_6")
