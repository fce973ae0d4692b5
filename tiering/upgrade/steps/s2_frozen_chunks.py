"""Step 2: unfreeze the compressed TimescaleDB chunks that releases up to 0.4.0 froze, so that pg_dump can read them."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.installation import known_datasets
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, fetch, take_advisory_lock
from tiering.stores.warm.timescale import protect_columnstore

_HAS_TIMESCALEDB = "SELECT FROM pg_extension WHERE extname = 'timescaledb'"
_COMPRESSED_CHUNKS = """SELECT chunk_schema || '.' || chunk_name FROM timescaledb_information.chunks
                        WHERE hypertable_schema = 'warm' AND hypertable_name = %s AND is_compressed"""


def run(stores: Stores) -> None:
    """Protect the compressed warm chunks of every dataset with triggers instead."""
    with stores.warm.transaction("list", "the datasets", read_only=True) as connection:
        names = sorted(known_datasets(connection)) if fetch(connection, _HAS_TIMESCALEDB) else []
    for name in names:
        with stores.warm.transaction("upgrade", name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            unfreeze_chunks(connection, name)


def unfreeze_chunks(connection: Connection, dataset: str) -> None:
    """Convert the chunks of one dataset, in the caller's transaction."""
    take_advisory_lock(connection, Lock.INSTALL)
    for (location,) in fetch(connection, _COMPRESSED_CHUNKS, (dataset,)):
        protect_columnstore(connection, location)
