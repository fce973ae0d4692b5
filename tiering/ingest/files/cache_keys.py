"""Work out which Redis cache keys are affected by the rows that `tiering load` imports from a file.

PostgreSQL converts the file's values first, so that the keys are built from the same values that a client would read.
"""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.access import KEY_INPUTS
from tiering.ingest.cache_invalidation import ChangedKeys, primary_key
from tiering.ingest.files.feed import copy_in
from tiering.ingest.files.reading import TableReader
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, fetch, identifier

_TABLE = "pg_temp.changed_rows"


def record_changed_rows(
    connection: Connection, changed: ChangedKeys, readers: Sequence[TableReader], row_count: int
) -> None:
    """Add the Redis cache keys of a file's rows to `changed`. Call this after the open transaction has loaded the
    rows.
    """
    hot = changed.dataset.hot_table
    key = primary_key(connection, hot)
    columns = [name for name, _, _ in partitions.described_columns(connection, hot) if name in (*key, *KEY_INPUTS)]
    has_all = all(_input_columns(reader).issuperset(columns) for reader in readers)
    if row_count > changed.rows_max or not has_all or not key:
        changed.add_unknown()
        return
    create = "CREATE TEMP TABLE {} ON COMMIT DROP AS SELECT {} FROM {} WITH NO DATA"
    execute_format(connection, create, _TABLE, column_list(columns), hot)
    for reader in readers:
        copy_in(connection, identifier(_TABLE), reader, columns)
    rows = fetch(connection, sql.SQL("SELECT * FROM {}").format(identifier(_TABLE)))
    changed.add(key, (dict(zip(columns, row, strict=True)) for row in rows))


def _input_columns(reader: TableReader) -> set[str]:
    return {mapping.column for mapping in reader.matched.inputs}
