"""Load one time range's rows from the warm database or from its Parquet file into a PostgreSQL table.

Columns that were added after the rows were stored get their initial defaults. A Parquet file's hash is checked before
anything is loaded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from typing import IO

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.schema.columns import column_aligner, recorded_fingerprint, warm_columns
from tiering.lifecycle.tables.stage import WRITE_BYTES, Stage
from tiering.model import FINGERPRINT_VERSION, Column, Dataset, Fingerprint, Tier
from tiering.stores.arrow.types import columns_in_file
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.parquet.file import read_parquet_batches
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute_format, identifier, map_errors
from tiering.stores.postgres.fingerprint import fingerprint
from tiering.stores.postgres.pieces import Piece, SplitRelation, split_relation

RequireEqual = Callable[[Fingerprint, Fingerprint], None]
"""A callback that raises the caller's error if the expected checksum differs from the checksum of the loaded rows."""
RowFilter = Callable[[pa.RecordBatch], pa.RecordBatch]


@dataclass(frozen=True, slots=True)
class ColdCopy:
    """The downloaded Parquet file of one time range, with methods that load it into a PostgreSQL table."""

    dataset: Dataset
    columns: tuple[Column, ...]
    file: IO[bytes]
    recorded: Fingerprint | None

    def load(self, connection: Connection, table: str, require_equal: RequireEqual) -> None:
        """Load the Parquet file into an empty table, and compare the rows with the checksum recorded when they were
        exported.
        """
        self.load_part(connection, table)
        if self.recorded is not None:
            expected, compared = recorded_fingerprint(self.file, self.recorded, self.columns)
            loaded = fingerprint(connection, identifier(table), compared, self.dataset.key, expected.version)
            require_equal(expected, loaded)

    def load_part(self, connection: Connection, table: str, narrow: RowFilter = lambda batch: batch) -> None:
        """Load the Parquet file's rows that `narrow` keeps into a table, for a lookup.

        The result is not verified by checksum, so it must never replace the stored copy.
        """
        in_file = self.prepare_table(connection, table)
        pgcopy.write_rows(connection, identifier(table), in_file, map(narrow, read_parquet_batches(self.file, in_file)))

    def prepare_table(self, connection: Connection, table: str) -> Sequence[Column]:
        """Set the table's defaults for the columns that the file lacks, and return the file's columns."""
        in_file = columns_in_file(self.file, self.columns)
        defaults = {column.name: column.initial_default for column in self.columns if column not in in_file}
        for name, _, _ in partitions.described_columns(connection, table):
            if name in defaults:
                statement = "ALTER TABLE {} ALTER {} SET DEFAULT {}"
                execute_format(connection, statement, table, sql.Identifier(name), sql.Literal(defaults[name]))
        return in_file


@dataclass(frozen=True, slots=True)
class WarmCopy:
    """The rows of one time range in the warm database, with methods that load them into another table."""

    dataset: Dataset
    columns: tuple[Column, ...]
    source: Connection
    relation: sql.Composable

    def load(self, connection: Connection, table: str, require_equal: RequireEqual) -> None:
        """Copy the warm rows into an empty table, and compare the checksums of the source and the copy."""
        pgcopy.stream_table(self.source, self.relation, connection, identifier(table), self.columns)
        expected = fingerprint(self.source, self.relation, self.columns, self.dataset.key)
        # Release the read locks now, because the caller may detach the warm table next.
        self.source.rollback()
        require_equal(expected, fingerprint(connection, identifier(table), self.columns, self.dataset.key))

    def load_part(self, connection: Connection, table: str, narrow: RowFilter = lambda batch: batch) -> None:
        """Copy the warm rows that `narrow` keeps into a table, for a lookup. The result is not verified."""
        batches = pgcopy.read_batches(self.source, self.relation, self.columns)
        pgcopy.write_rows(connection, identifier(table), self.columns, map(narrow, batches))


@contextmanager
def open_stored_unit(
    stores: Stores, dataset: Dataset, record: UnitRecord, columns: tuple[Column, ...], *, lock_parent: bool = False
) -> Iterator[ColdCopy | WarmCopy]:
    """Open a time range's warm table or Parquet file for loading these columns. Raise NotFound if the rows have moved.

    A caller that has not locked the time range against moves must pass `lock_parent`. That delays the commits of all
    moves of the dataset's warm time ranges.
    """
    if record.tier is Tier.COLD:
        with open_lake_file(stores, record) as file:
            yield ColdCopy(dataset, columns, file, record.fingerprint)
        return
    with closing(stores.warm.connect(f"read {record.unit}")) as source, map_errors("read", str(record.unit)):
        parent = partitions.warm_parent(dataset.name)
        if lock_parent:
            execute_format(source, "LOCK TABLE ONLY {}, {} IN ACCESS SHARE MODE", parent, record.location)
        relation = stores.warm_tables.relation(source, dataset, record, warm_columns(source, dataset.name))
        yield WarmCopy(dataset, columns, source, column_aligner(source, parent, columns)(relation))


def load_stage(
    stores: Stores,
    dataset: Dataset,
    record: UnitRecord,
    columns: tuple[Column, ...],
    stage: Stage,
    require_equal: RequireEqual,
) -> None:
    """Load a time range's warm table or Parquet file into an empty staging table in batches, and verify it by
    checksum.
    """
    if record.tier is Tier.COLD:
        with open_lake_file(stores, record) as file:
            with stage.transaction() as connection:
                in_file = ColdCopy(dataset, columns, file, record.fingerprint).prepare_table(connection, stage.table)
            stage.write_batches(read_parquet_batches(file, in_file), in_file, record.row_count)
            if record.fingerprint is None:
                return
            expected, columns = recorded_fingerprint(file, record.fingerprint, columns)
    else:
        split = _split_warm_unit(stores, dataset, record, columns)
        stage.stream_pieces(split, columns)
        expected = stage.fingerprint(columns, dataset.key, FINGERPRINT_VERSION, split)
    require_equal(expected, stage.fingerprint(columns, dataset.key, expected.version))


def _split_warm_unit(
    stores: Stores, dataset: Dataset, record: UnitRecord, columns: tuple[Column, ...]
) -> SplitRelation:
    """Split a time range's rows in the warm database into batches for copying, each with these columns."""
    with stores.warm.transaction("read", str(record.unit)) as connection:
        relation = stores.warm_tables.relation(connection, dataset, record, warm_columns(connection, dataset.name))
        align = column_aligner(connection, partitions.warm_parent(dataset.name), columns)
    split = split_relation(stores.warm, relation, str(record.unit), WRITE_BYTES)
    return replace(split, pieces=tuple(Piece(piece.condition, align(piece.relation)) for piece in split.pieces))
