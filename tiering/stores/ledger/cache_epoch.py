"""SQL for `tiering.access_epoch`, the version number that is changed to invalidate the clients' cache.

The client runs the SQL constants itself, through asyncpg.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute

# A restored or promoted server may have lost writes that are still cached, so the epoch includes the timeline. This
# covers only the ledger's server; for others see docs/runbooks/restore.md. Aurora does not expose its timeline, so
# the server's start time is used there.
_EPOCH = """epoch + CASE WHEN to_regproc('aurora_version') IS NULL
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
