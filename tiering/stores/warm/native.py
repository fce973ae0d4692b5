"""Store the warm tier in plain PostgreSQL, with one range partition per unit (time range).

A compressed unit is a partition whose rows each hold many original rows as arrays (`segments.py`). One view shows
compressed and uncompressed units together. Warm partitions reject writes from the start, so every change swaps in a
whole new table.

The functions run in the caller's transaction. `timescale.py` implements the same interface on hypertables.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Unit
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, identifier
from tiering.stores.warm import segments


class WarmTables(Protocol):
    """The interface of a backend that stores the warm tier's units (time ranges) in PostgreSQL.

    Every method joins the caller's transaction, and a rollback undoes all its effects.

    On plain PostgreSQL, `put` and `take` only change the catalog. A backend that has to copy rows documents that.
    """

    def install(self, connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> None:
        """Create the dataset's warm tables if they do not exist. `ledger/columns.py` applies later column changes."""

    def compressed_types(self, dataset: Dataset, columns: Sequence[Column]) -> dict[str, str]:
        """Return column name → SQL type for the table of compressed data; empty if the backend has no such table."""

    def relation(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, columns: Sequence[Column]
    ) -> sql.Composable:
        """Return SQL for a FROM clause that yields exactly the rows of one time range, compressed or not."""

    def all_rows_selects(
        self, dataset: Dataset, columns: Sequence[Column], *, within: bool = False
    ) -> list[sql.Composable]:
        """Return the SELECTs whose UNION ALL is all of the dataset's rows in the warm tier, for use in views.

        Set `within` to use them in an SQL function whose two arguments are times. Compressed time ranges that do not
        start in [$1, $2) may then be skipped, whereas a filter on the rows' time would decompress them first.
        """

    def put(self, connection: Connection, dataset: Dataset, unit: Unit, table: str) -> str:
        """Attach a standalone table to the warm tier as the data of one time range, and return the table's new name.

        The time range must not be in the warm tier yet.
        """

    def take(self, connection: Connection, dataset: Dataset, record: UnitRecord, trash: str) -> str:
        """Detach a time range's table from the warm tier, which hides it from readers.

        The rows are kept for undo in the table named `trash`, whose name is returned.
        """

    def compress(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, unit: Unit, columns: Sequence[Column]
    ) -> str:
        """Write a compressed copy of a time range that readers do not see yet, and return its table name.

        It is safe to call this again. A backend that compresses in place returns the name of the original table, so
        verify the rows before committing.
        """

    def swap_compressed(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, compressed: str, trash: str
    ) -> tuple[str, str | None]:
        """Replace a time range's uncompressed table with its compressed copy.

        Returns the new name of the compressed table, and the name under which the old table is kept for undo. The
        second is None if the backend compresses in place.
        """

    def compressed_relation(
        self, connection: Connection, dataset: Dataset, compressed: str, columns: Sequence[Column]
    ) -> sql.Composable:
        """Return SQL for a FROM clause that yields the rows of a compressed copy, even before it is swapped in."""

    def size_bytes(self, connection: Connection, dataset: Dataset, location: str) -> int:
        """Return the total size of a table whose name `put` or `compress` returned, or 0 if it does not exist."""


class NativeWarm:
    """Stores each warm time range as a partition of `warm.<dataset>`, or of `warm.<dataset>_packed` if compressed."""

    def install(self, connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> None:
        """Create the dataset's two partitioned warm tables if they do not exist.

        `warm.<dataset>` has the hot table's columns. `warm.<dataset>_packed` is for compressed data, and has an array
        in place of each column that does not identify a time series.
        """
        create = "CREATE TABLE IF NOT EXISTS {} ({}) PARTITION BY RANGE ({})"
        heap_table = partitions.warm_parent(dataset.name)
        compressed = partitions.compressed_parent(dataset.name)
        heap_parts = heap_table, table_definition(dataset, columns), sql.Identifier(dataset.time_column)
        compressed_parts = compressed, _compressed_definition(dataset, columns), sql.SQL("unit_begin")
        execute_format(connection, f"{create}; {create}", *heap_parts, *compressed_parts)

    def compressed_types(self, dataset: Dataset, columns: Sequence[Column]) -> dict[str, str]:
        """Return the column types of the compressed table: arrays, except for the columns that identify a time
        series.
        """
        return segments.column_types(dataset, columns)

    def relation(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, columns: Sequence[Column]
    ) -> sql.Composable:
        """Return the partition itself, or a subquery that decompresses it."""
        if record.is_compressed:
            return self.compressed_relation(connection, dataset, record.location, columns)
        return identifier(record.location)

    def all_rows_selects(
        self, dataset: Dataset, columns: Sequence[Column], *, within: bool = False
    ) -> list[sql.Composable]:
        """Return one SELECT over the uncompressed partitions and one over the compressed ones."""
        compressed = segments.decompress_query(partitions.compressed_parent(dataset.name), dataset, columns)
        if within:
            compressed += sql.SQL(" WHERE p.unit_begin >= $1 AND p.unit_begin < $2")
        return [select_all(partitions.warm_parent(dataset.name), columns), compressed]

    def put(self, connection: Connection, dataset: Dataset, unit: Unit, table: str) -> str:
        """Rename the table into the warm schema, block writes to it and attach it."""
        location = partitions.warm_partition(unit)
        partitions.rename_table(connection, table, location)
        partitions.block_writes(connection, location)
        partitions.attach(connection, partitions.warm_parent(dataset.name), location, unit, dataset)
        return location

    def take(self, connection: Connection, dataset: Dataset, record: UnitRecord, trash: str) -> str:
        """Detach a time range's partition, and rename it to `trash`, where it is kept for undo."""
        if record.is_compressed:
            parent = partitions.compressed_parent(dataset.name)
        else:
            parent = partitions.warm_parent(dataset.name)
        partitions.detach(connection, parent, record.location)
        partitions.rename_table(connection, record.location, trash)
        return trash

    def compress(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, unit: Unit, columns: Sequence[Column]
    ) -> str:
        """Write a time range's rows in compressed form to a new table in the staging schema, and return its name."""
        stage = partitions.stage_table(unit, "packed")
        # An interrupted attempt may have left its table behind.
        partitions.drop(connection, stage)
        # With the CHECK constraint, the commit can attach the table without scanning it.
        create = "CREATE TABLE {} (LIKE {} INCLUDING ALL, CHECK ({}))"
        bounds = partitions.unit_condition(unit, "unit_begin")
        execute_format(connection, create, stage, partitions.compressed_parent(dataset.name), bounds)
        segments.write_segments(connection, dataset, unit, record.location, stage, columns)
        return stage

    def swap_compressed(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, compressed: str, trash: str
    ) -> tuple[str, str | None]:
        """Detach the uncompressed partition, keep it as `trash` for undo, and attach the compressed one."""
        location = f"{partitions.warm_partition(record.unit)}_packed"
        partitions.detach(connection, partitions.warm_parent(dataset.name), record.location)
        partitions.rename_table(connection, record.location, trash)
        partitions.rename_table(connection, compressed, location)
        partitions.block_writes(connection, location)
        partitions.attach(connection, partitions.compressed_parent(dataset.name), location, record.unit, "unit_begin")
        return location, trash

    def compressed_relation(
        self, connection: Connection, dataset: Dataset, compressed: str, columns: Sequence[Column]
    ) -> sql.Composable:
        """Return a subquery that decompresses the table."""
        return segments.Segments(compressed, dataset, columns)

    def size_bytes(self, connection: Connection, dataset: Dataset, location: str) -> int:
        """Return the table's size including indexes and TOAST."""
        return partitions.size_bytes(connection, location)


def table_definition(dataset: Dataset, columns: Sequence[Column]) -> sql.Composed:
    """Return the column and primary key definitions for creating a table with the same columns as the hot table.

    `LIKE` cannot be used, because the hot table may be in another database.
    """
    parts = [_column_definition(c.name, c.pg_type if c.nullable else f"{c.pg_type} NOT NULL") for c in columns]
    if not dataset.append_only and not any(c.nullable for c in columns if c.name in dataset.key):
        parts.append(sql.SQL("PRIMARY KEY ({})").format(column_list(dataset.key)))
    return sql.SQL(", ").join(parts)


def select_all(table: str, columns: Sequence[Column]) -> sql.Composed:
    """Build the SELECT of the given columns of a table."""
    return sql.SQL("SELECT {} FROM {}").format(column_list([c.name for c in columns]), identifier(table))


def _column_definition(name: str, kind: str) -> sql.Composed:
    return sql.SQL("{} {}").format(sql.Identifier(name), sql.SQL(kind))


def _compressed_definition(dataset: Dataset, columns: Sequence[Column]) -> sql.Composed:
    segment_columns = sql.SQL("unit_begin timestamptz NOT NULL, segment integer NOT NULL, row_count integer NOT NULL")
    data_columns = [_column_definition(name, kind) for name, kind in segments.column_types(dataset, columns).items()]
    key = sql.SQL("PRIMARY KEY ({})").format(column_list([*segments.series_columns(dataset), "unit_begin", "segment"]))
    return sql.SQL(", ").join([segment_columns, *data_columns, key])
