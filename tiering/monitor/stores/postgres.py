"""Look at a PostgreSQL server: its connections, and how far its replicas are behind. A member of `pg_monitor` may."""

from __future__ import annotations

from tiering.model.watched import Look, Series
from tiering.stores.postgres.connection import Postgres, fetch, fetch_one

_CONNECTIONS = """
SELECT (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend')::float8
    / (current_setting('max_connections')::integer - current_setting('superuser_reserved_connections')::integer
       - coalesce(current_setting('reserved_connections', true), '0')::integer)"""

# Who is connected says how far it is; who only keeps the log replays nothing, and yet has a lag of that. Who is not
# connected has a slot that tells since when (PostgreSQL 17 on). The time since the last replayed transaction would
# grow on an idle server, and stand still where the line is cut.
_REPLICAS = """
SELECT coalesce(nullif(application_name, ''), host(client_addr), 'replica'),
       coalesce(extract(epoch FROM CASE WHEN replay_lsn IS NULL THEN write_lag ELSE replay_lag END), 0)::float8
FROM pg_stat_replication WHERE state IN ('streaming', 'catchup')
UNION ALL
SELECT 'slot ' || slot_name, extract(epoch FROM clock_timestamp() - (to_jsonb(s)->>'inactive_since')::timestamptz)
FROM pg_replication_slots s WHERE NOT active AND to_jsonb(s)->>'inactive_since' IS NOT NULL"""


def look_at_postgres(database: Postgres, name: str) -> Look:
    """Ask a server.

    Raises:
        StoreUnavailable: it does not answer.
    """
    with database.transaction("look at", name, read_only=True) as connection:
        row = fetch_one(connection, _CONNECTIONS)
        replicas = fetch(connection, _REPLICAS)
    values = {Series("connection_pool_utilization", name): float(row[0]) if row else 0.0}
    for replica, lag in replicas:
        series = Series("replication_lag", f"{name}, {replica}")
        values[series] = max(values.get(series, 0.0), float(lag))
    return Look(values)
