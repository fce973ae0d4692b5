"""Version 5: other actors, such as a copy of the database or an edit of the policy."""

from tiering.stores.ledger.migrations import run_script

revision = "5"
down_revision = "4"


def upgrade() -> None:
    """Add the tables, columns and functions of version 5."""
    run_script("ledger_5")
