"""SQL for `tiering.access_epoch`, the version number that is changed to invalidate the clients' cache.

A command that changes cached rows first registers a random number as a *writer*, and holds the advisory lock of that
number until it has invalidated the cache and removed the number. If it is killed, the number stays without its lock.
Such numbers are added to the epoch, so the clients notice the death at their next poll.

The client runs the SQL constants itself, through asyncpg.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.stores.advisory_locks import IS_LOCKED, Lock
from tiering.stores.postgres.connection import execute

_IS_ALIVE = IS_LOCKED.format(f"'{Lock.CACHE_WRITER.format('')}' || writer")
# Through JSON, because a ledger that has yet to be upgraded lacks the column.
_DEAD_WRITERS = f"""(SELECT coalesce(sum(writer::bigint), 0)::bigint
                     FROM jsonb_array_elements_text(to_jsonb(access_epoch) -> 'writers') writer
                     WHERE NOT {_IS_ALIVE})"""

# A restored or promoted server may have lost writes that are still cached, so the epoch includes the timeline. This
# covers only the ledger's server; for others see docs/runbooks/restore.md. Aurora does not expose its timeline, so
# the server's start time is used there.
_EPOCH = f"""epoch + {_DEAD_WRITERS}
                  + CASE WHEN to_regproc('aurora_version') IS NULL
                         THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint << 20
                         ELSE (extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint END"""
# Up to PostgreSQL 16, infinite timestamps cannot be subtracted, but their numeric values can.
_DISTRUST = "(extract(epoch FROM distrust_until) - extract(epoch FROM clock_timestamp()))::float8"

POLL_EPOCH = f"SELECT {_EPOCH}, {_DISTRUST} FROM tiering.access_epoch"
"""The query for the cache's version number (epoch), and for how many more seconds the cache is disabled."""

BEGIN_EPOCH = f"""
    UPDATE tiering.access_epoch
    SET epoch = epoch + 1, distrust_until = greatest(distrust_until, clock_timestamp() + $1 * interval '1 s')
    RETURNING {_EPOCH}, {_DISTRUST}"""
"""The statement that invalidates the clients' cache and disables it for $1 seconds. Its result is as for
`POLL_EPOCH`.
"""


def advance_cache_epoch(connection: Connection) -> None:
    """Invalidate the clients' cache by increasing its version number (epoch), in the caller's transaction."""
    # A random step, so that a restored ledger does not repeat an epoch of the abandoned history.
    execute(connection, "UPDATE tiering.access_epoch SET epoch = epoch + 1000 + floor(random() * 10000)")


def add_writer(connection: Connection, number: int) -> None:
    """Register a writer, whose lock the caller holds. Dead writers become part of the stored epoch."""
    statement = f"""UPDATE tiering.access_epoch SET (epoch, writers) = (
                      SELECT epoch + coalesce(sum(writer) FILTER (WHERE NOT is_alive), 0),
                             array_agg(writer) FILTER (WHERE is_alive) || %s::bigint
                      FROM (SELECT writer, {_IS_ALIVE} FROM unnest(writers) writer) checked (writer, is_alive))"""
    execute(connection, statement, (number,))


def remove_writer(connection: Connection, number: int) -> None:
    """Remove a writer that has invalidated whatever it changed."""
    execute(connection, "UPDATE tiering.access_epoch SET writers = array_remove(writers, %s::bigint)", (number,))
