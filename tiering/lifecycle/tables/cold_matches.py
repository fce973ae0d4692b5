"""Find the rows in a Parquet file that share a key or a unique value with the rows of a PostgreSQL table.

Pass a dedicated connection, because these functions commit and roll back on it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lake.rewrite import FileRewrite, RowSelector
from tiering.lifecycle.tables.stored_rows import rows_by_keys, same_key
from tiering.model import Column
from tiering.stores.arrow.bit_set import BitSet
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.matching import POSITION, load_chunks, mentions_name, read_row_filter, with_positions
from tiering.stores.postgres.unique_indexes import UniqueIndex, count_shared_values


def find_positions(connection: Connection, rewrite: FileRewrite, table: str) -> BitSet:
    """Return the row numbers of the Parquet file's rows whose key also occurs in the PostgreSQL table `table`."""
    if rewrite.dataset.append_only:
        return BitSet(rewrite.row_count)
    has_key = sql.SQL("EXISTS (SELECT FROM {} l WHERE {})").format(
        identifier(table), same_key(rewrite.dataset, "r", "l")
    )
    return find_matching_positions(connection, rewrite, table, has_key, rewrite.dataset.key, table)


def find_matching_positions(
    connection: Connection, rewrite: FileRewrite, table: str, condition: sql.Composable, names: Sequence[str], like: str
) -> BitSet:
    """Return the row numbers of the Parquet file's rows that satisfy a SQL condition, in which the row is called `r`.

    Only rows whose key may occur in `table` are tested.

    The condition sees the columns `names`, with the types that they have in the table `like`.
    """
    positions = BitSet(rewrite.row_count)
    columns = [column for column in rewrite.columns if column.name in names]
    key = [column for column in columns if column.name in rewrite.dataset.key]
    for chunk in _load_candidates(connection, rewrite, table, columns, key, like):
        select = sql.SQL("SELECT ARRAY(SELECT {} FROM {} r WHERE {})").format(
            sql.Identifier(POSITION.name), identifier(chunk), condition
        )
        positions.add(np.array(fetch_value(connection, select), np.int64))
    return positions


def select_positions(positions: BitSet) -> RowSelector:
    """Return a function that selects, from each batch of a Parquet file, the rows with these row numbers."""
    return lambda batch, first: positions.mask(np.arange(first, first + batch.num_rows))


def count_conflicts(connection: Connection, rewrite: FileRewrite, table: str, index: UniqueIndex) -> int:
    """Count the values of a unique index that occur both in `table` and in the Parquet file's rows with other keys."""
    dataset = rewrite.dataset
    definition = f"{index.values} {index.condition}"
    columns = [c for c in rewrite.columns if c.name in dataset.key or mentions_name(definition, c.name)]
    indexed_columns = [column for column in columns if column.name in index.parts]
    count = 0
    for chunk in _load_candidates(connection, rewrite, table, columns, indexed_columns, table):
        kept_rows = rows_by_keys(dataset, identifier(chunk), table, are_listed=False)
        count += count_shared_values(connection, index, kept_rows, table)
    return count


def _load_candidates(
    connection: Connection,
    rewrite: FileRewrite,
    table: str,
    columns: Sequence[Column],
    equal_columns: Sequence[Column],
    like: str,
) -> Iterator[str]:
    """Load into PostgreSQL, in chunks, the Parquet file's rows that may match a row of `table` on `equal_columns`.

    Only `columns` are loaded. For each chunk, yield the name of the table that holds it.
    """
    narrow = read_row_filter(connection, table, equal_columns)
    connection.commit()  # no transaction stays open while the file is read
    batches = (narrow(with_positions(batch, position)) for batch, position in rewrite.read(columns, "search"))
    return load_chunks(connection, like, columns, batches)
