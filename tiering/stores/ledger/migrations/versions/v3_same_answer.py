"""Version 3: what the ledger needs to give the same answer from every tier."""

from tiering.stores.ledger.migrations import run_script

revision = "3"
down_revision = "2"


def upgrade() -> None:
    """Add the tables, columns and functions of version 3."""
    run_script("ledger_3")
