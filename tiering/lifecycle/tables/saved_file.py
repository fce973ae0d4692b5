"""Read the Parquet file that an export in place has saved in the database, and turn it into an ordinary table.

An undo, a recovery of a lost lake and an erasure all need the rows. Once the file is unpacked, they treat the table
like the old copy of any other move.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.move_context import require_equal_fingerprints
from tiering.lifecycle.plan.columns import plan_columns
from tiering.stores.ledger import trash
from tiering.stores.ledger.records import TrashStore
from tiering.stores.opening import Stores
from tiering.stores.parquet.description import read_footer
from tiering.stores.parquet.file import read_parquet_batches
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import fingerprint as pghash
from tiering.stores.postgres import partitions, saved_files
from tiering.stores.postgres.connection import execute_format, fetch_value, identifier


@contextmanager
def open_saved_file(stores: Stores, connection: Connection, table: str) -> Iterator[IO[bytes]]:
    """Copy the Parquet file that `table` holds to a temporary file. Raise CorruptCopy if it is damaged."""
    with tempfile.TemporaryFile(dir=stores.scratch_dir) as file:
        saved_files.read_file(connection, table, file)
        yield file


def unpack_saved_file(stores: Stores, connection: Connection, table: str) -> None:
    """If `table` holds a Parquet file, replace it with a table of the file's rows, in the caller's transaction.

    The new table has the columns that the dataset had when the file was written.
    """
    if not saved_files.is_saved_file(connection, table):
        return
    with open_saved_file(stores, connection, table) as file:
        description, _ = read_footer(file)
        assert description is not None, "every move describes its file"
        field_ids = {name: field_id for field_id, name, _ in description.columns}
        enums = saved_files.read_enums(connection, table)
        # A column that was dropped before the export has only NULLs, and its type may no longer exist.
        described = [
            (name, "text" if field_id in enums or not _has_type(connection, pg_type) else pg_type, False)
            for field_id, name, pg_type in description.columns
        ]
        columns = plan_columns(described, field_ids)
        definitions = [sql.SQL("{} {}").format(sql.Identifier(c.name), sql.SQL(c.pg_type)) for c in columns]
        partitions.drop(connection, table)
        execute_format(connection, "CREATE TABLE {} ({})", table, sql.SQL(", ").join(definitions))
        saved_files.allow_published_writes(connection, table)
        partitions.copy_collations(connection, table, partitions.warm_parent(description.unit.dataset))
        pgcopy.write_rows(connection, identifier(table), columns, read_parquet_batches(file, columns))

        # The dataset's key may have been renamed since. Any column serves to compare two copies of the same rows.
        key = [columns[0].name]
        file.seek(0)
        expected = pghash.fingerprint_batches(read_parquet_batches(file, columns, keeps_plain_text=True), columns, key)
    require_equal_fingerprints(table, expected, pghash.fingerprint(connection, identifier(table), columns, key))
    for column in columns:
        if column.field_id in enums:
            saved_files.restore_enum(connection, table, column.name, enums[column.field_id])
    trash.set_size(connection, TrashStore.WARM, table, partitions.size_bytes(connection, table))


def _has_type(connection: Connection, pg_type: str) -> bool:
    return bool(fetch_value(connection, "SELECT to_regtype(%s)", (pg_type,)))
