"""Compare rows from Parquet files with the rows of a PostgreSQL table, sending the server only likely matches.

Only PostgreSQL can decide whether two values are equal, such as 1.0 and 1.00, or two spellings under a collation. For
most types, however, equal values have identical bytes, so hashing those columns rules out nearly all other rows in
advance.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Kind
from tiering.model.batching import batched_until
from tiering.stores.arrow.bit_set import BitSet
from tiering.stores.arrow.buffers import numeric_array
from tiering.stores.arrow.sizes import size_bound
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres.connection import column_list, execute_format, fetch, identifier
from tiering.stores.postgres.fingerprint import hash_keys
from tiering.stores.postgres.partitions import regclass

POSITION = Column("tiering position", "bigint", Kind.INT8)
"""An extra column that numbers the rows sent to PostgreSQL, so that their original order can be restored."""

CHUNK_BYTES = 8 << 20

_FILTER_BITS = 1 << 26
"""The size of the hash filter in bits (8 MB). For a table of a million rows, it has 1.5% false positives."""
_KINDS_WITH_OWN_EQUALITY = (Kind.FLOAT4, Kind.FLOAT8, Kind.EXACT_TEXT)


def read_row_filter(
    connection: Connection, table: str, columns: Sequence[Column]
) -> Callable[[pa.RecordBatch], pa.RecordBatch]:
    """Return a function that filters a batch to the rows that may equal a row of `table` in `columns`.

    The filter keeps every matching row, but may keep other rows too.
    """
    collated_names = fetch(
        connection,
        """SELECT attname FROM pg_attribute JOIN pg_collation c ON c.oid = attcollation
           WHERE attrelid = %s::regclass AND NOT collisdeterministic""",
        (regclass(table),),
    )
    hashed = [c for c in columns if c.kind not in _KINDS_WITH_OWN_EQUALITY and (c.name,) not in collated_names]
    if not hashed:
        return lambda batch: batch

    def bit_numbers(batch: pa.RecordBatch) -> Any:
        return hash_keys(batch, hashed).view(np.int64) & (_FILTER_BITS - 1)

    # The table may be from before a column was widened.
    casts = [sql.SQL("{0}::{1} AS {0}").format(sql.Identifier(c.name), sql.SQL(c.pg_type)) for c in hashed]
    relation = sql.SQL("(SELECT {} FROM {}) wanted").format(sql.SQL(", ").join(casts), identifier(table))
    hashes = BitSet(_FILTER_BITS)
    for batch in pgcopy.read_batches(connection, relation, hashed, subject=table):
        hashes.add(bit_numbers(batch))
    return lambda batch: batch.filter(hashes.mask(bit_numbers(batch)))


def with_positions(batch: pa.RecordBatch, first_position: int = 0) -> pa.RecordBatch:
    """Return the batch with an extra column that numbers its rows, starting at `first_position`."""
    positions = np.arange(first_position, first_position + batch.num_rows, dtype=np.int64)
    return batch.append_column(POSITION.name, numeric_array(positions))


def mentions_name(expression: str, name: str) -> bool:
    """Return whether an SQL expression might refer to the column `name`. The test is textual, so only False is
    certain.
    """
    spelling = re.escape(name.replace('"', '""'))
    return re.search(rf'(?<!\w){spelling}(?!\w)|U&"', expression, re.IGNORECASE) is not None


def load_chunks(
    connection: Connection, like: str, columns: Sequence[Column], batches: Iterable[pa.RecordBatch]
) -> Iterator[str]:
    """Load batches into a staging table one chunk at a time, and yield the table's name after each chunk.

    The table has the column types of the table `like`, plus the column `POSITION`.

    Each chunk has its own transaction, which is rolled back, so a kill leaves nothing. The table is unlogged rather
    than temporary, because scheduled merges must work without the TEMPORARY privilege.
    """
    table = f"tiering_stage.compared_{connection.get_backend_pid()}"
    create = "CREATE UNLOGGED TABLE {} AS SELECT {}, 0::bigint AS {} FROM {} WITH NO DATA"
    names = column_list([column.name for column in columns])
    for chunk in _gather_chunks(batches):
        execute_format(connection, create, table, names, sql.Identifier(POSITION.name), like)
        pgcopy.write_rows(connection, identifier(table), [*columns, POSITION], chunk)
        yield table
        connection.rollback()


def _gather_chunks(batches: Iterable[pa.RecordBatch]) -> Iterator[list[pa.RecordBatch]]:
    # A filtered batch keeps its whole dictionaries.
    return batched_until(filter(len, batches), CHUNK_BYTES, lambda b: max(b.nbytes, sum(map(size_bound, b.columns))))
