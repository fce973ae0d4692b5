"""Record whether an installation still has to choose how the age of rows is measured."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch

_IS_UNDECIDED = "SELECT FROM tiering.setting WHERE name = 'default_age_from' AND value = 'undecided'"


def is_age_rule_undecided(connection: Connection) -> bool:
    """Return whether the rows of this installation may have been kept under another age rule than the default."""
    if not has_ledger_table(connection, "tiering.setting"):
        return is_ledger_installed(connection)  # its pending migration will say so
    return bool(fetch(connection, _IS_UNDECIDED))


def put_age_rule_undecided(connection: Connection) -> None:
    """Record, in the caller's transaction, that a dataset without `age_from` must not get the default rule."""
    execute(connection, "INSERT INTO tiering.setting VALUES ('default_age_from', 'undecided') ON CONFLICT DO NOTHING")
