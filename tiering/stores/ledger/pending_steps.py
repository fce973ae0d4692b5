"""Read and clear the upgrade steps that a migration has left pending, in the table `tiering.pending_step`."""

from __future__ import annotations

from weakref import WeakSet

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import Postgres, execute, fetch

_connections_without_steps: WeakSet[Connection] = WeakSet()
"""Steps become pending again only after a restore, which ends every connection."""


def list_pending_steps(database: Postgres) -> set[int]:
    """Return the numbers of the steps that have yet to run."""
    with database.transaction("list", "the pending upgrade steps") as connection:
        if connection in _connections_without_steps or not has_ledger_table(connection, "tiering.pending_step"):
            return set()
        numbers = {number for (number,) in fetch(connection, "SELECT number FROM tiering.pending_step")}
        if not numbers:
            _connections_without_steps.add(connection)
        return numbers


def finish_step(database: Postgres, number: int) -> None:
    """Record that a step has run."""
    with database.transaction("finish", f"upgrade step {number}") as connection:
        execute(connection, "DELETE FROM tiering.pending_step WHERE number = %s", (number,))
