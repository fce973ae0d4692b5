"""Fetch a table dataset for a query: hot rows first, then warm rows in one snapshot with the ledger.

One statement reads many partitions, because ten years of daily units are thousands of mostly small tables.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence, Set
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import chain, islice
from typing import Any

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lake import readable
from tiering.lifecycle.schema.columns import aligner, warm_columns
from tiering.model import Column, Kind, Tier
from tiering.query import summaries
from tiering.query.defaults import warn_of_unknown
from tiering.query.engine import DatasetScan, Progress, define_view, fill, single_threaded
from tiering.query.lake import open_files
from tiering.query.plan.partitions import PartitionRange, choose_partitions
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import homes as homes_of
from tiering.stores.ledger.survey import paged
from tiering.stores.ledger.trash import audit_position, require_nothing_given_back
from tiering.stores.opening import Stores
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import execute, identifier, names
from tiering.stores.postgres.row_security import require_every_row
from tiering.stores.postgres.rows.children import equal, hot_relation
from tiering.stores.warm.rehydrate import list_copies
from tiering.stores.warm.segments import Segments, array_columns, series_columns

TABLES_PER_STATEMENT = 100
"""Tables per statement. Each costs planning time and two locks, and a server has locks for a few thousand tables."""


def fetch(engine: Any, stores: Stores, scan: DatasetScan, progress: Progress) -> list[datetime]:
    """Load a dataset's hot and warm rows into DuckDB, and define its view over them and the lake files.

    Returns:
        The start of each unit that was read.

    Raises:
        NotFound: a table in the snapshot was renamed or rewritten meanwhile; retry.
    """
    name, position = scan.dataset.name, None
    summaries.clear(engine, scan)
    if not stores.is_one_database:
        with stores.warm.transaction("query", name) as connection:
            position = audit_position(connection)
    with single_threaded(engine), stores.hot.snapshot("query", name) as hot:
        require_every_row(hot, scan.dataset)
        late = [p for p in [partitions.late_partition(hot, scan.dataset)] if partitions.exists(hot, p)]
        attached = _bounded_partitions(hot, scan, partitions.hot_parent(scan.dataset))
        sealed = _bounded_partitions(hot, scan, partitions.sealed_parent(name))
        # The warm snapshot must be taken after the hot one, which the queries above have established.
        with nullcontext(hot) if stores.is_one_database else stores.warm.snapshot("query", name) as warm:
            if position is not None:
                require_nothing_given_back(warm, name, position)
            copies = {copy.unit: copy.as_warm for copy in list_copies(warm, name)}
            # Prefer a rehydrated copy of the same generation: it has the same rows and is faster than the file.
            records = [copies.get(r.unit, r) for r in homes_of(warm, name) if r.tier is not Tier.EXPIRED]
            units = (record.unit for record in records)
            choice = choose_partitions(attached, sealed, units, scan.overlaps, is_owners_table=bool(scan.dataset.table))
            late += choice.late
            reader = _PlaceReader(engine, hot, scan, "late", progress)
            hiding_rows = reader.fill(reader.overriding(list(_late_rows(hot, scan, late)), choice.departed_until))
            partitions.require_not_rewritten(hot, [*late, scan.dataset.hot_table, scan.dataset.root.hot_table])
            hot_tables = paged(hot, choice.hot)
            reader = replace(reader, place="hot")
            reader.fill(reader.matching([identifier(table) for table in hot_tables]))
            leaving_tables = [*choice.moved, *choice.sealed]
            relations = _sealed_rows(hot, scan, paged(hot, leaving_tables), set(choice.moved))
            reader = replace(reader, place="sealed")
            hiding_rows += reader.fill(reader.rows(relations, scan.columns, [bound.as_sql() for bound in scan.bounds]))
            partitions.require_not_rewritten(hot, [*hot_tables, *leaving_tables])
            matching_records = [record for record in records if scan.overlaps(record.unit.begin, record.unit.end)]
            warm_records = [record for record in matching_records if record.tier is Tier.WARM]
            reader = replace(reader, connection=warm, place="warm")
            _fill_warm(stores, reader, warm_records, may_be_hidden=hiding_rows > 0)
            partitions.require_not_rewritten(warm, [record.location for record in warm_records])
    cold = [record for record in matching_records if record.tier is Tier.COLD]
    if scan.now:
        readable.require_all_readable(stores, cold, scan.now)
    define_view(engine, scan, *open_files(engine, stores, scan, cold))
    warn_of_unknown(engine, scan)
    progress("cold files", len(cold))
    return choice.attached_begins + [record.unit.begin for record in [*warm_records, *cold]]


def _bounded_partitions(hot: Connection, scan: DatasetScan, parent: str) -> list[PartitionRange]:
    """List the partitions of a table, except the default one."""
    return [
        PartitionRange(partition.name, partition.begin, partition.end)
        for partition in partitions.partitions(hot, scan.dataset, parent)
        if partition.begin and partition.end
    ]


def _late_rows(hot: Connection, scan: DatasetScan, late: Sequence[str]) -> Iterator[sql.Composable]:
    """Yield the late partition or the owner's ordinary table; for a child, also its late table."""
    if not scan.dataset.parent:
        yield from map(identifier, late)
        return
    yield (owned := hot_relation(hot, scan.dataset))
    unless = sql.SQL("(SELECT * FROM (SELECT * FROM {}) l WHERE NOT EXISTS (SELECT FROM {} WHERE {})) AS waiting")
    for table in late:
        aligned = aligner(hot, table, scan.columns)(identifier(table))
        yield unless.format(aligned, owned, equal("dated", scan.dataset.key, "l"))


def _sealed_rows(
    hot: Connection, scan: DatasetScan, parts: Sequence[str], attached: Set[str]
) -> Iterator[sql.Composable]:
    """Yield partitions with the present columns, which those not `attached` get only with the next run."""
    if parts:
        align = aligner(hot, partitions.sealed_parent(scan.dataset.name), scan.columns)
        yield from (identifier(part) if part in attached else align(identifier(part)) for part in parts)


@dataclass(frozen=True, slots=True)
class _PlaceReader:
    """Reads one place of a dataset in a snapshot. Only the rows of `overriding` can hide others."""

    engine: Any
    connection: Connection
    scan: DatasetScan
    place: str
    progress: Progress

    def fill(self, batches: Iterable[pa.RecordBatch]) -> int:
        """Load rows into DuckDB, and count them."""
        return fill(self.engine, self.scan, self.place, batches, self.progress)

    def matching(self, relations: Sequence[sql.Composable], *, may_be_hidden: bool = False) -> Iterator[pa.RecordBatch]:
        """Read the rows that pass all filters; none if their summary has been loaded instead."""
        if may_be_hidden:
            return self.rows(relations, self.scan.columns, self._tests)
        return self.rows(() if self._summarise(relations) else relations, self.scan.visible, self._tests)

    def overriding(self, relations: Sequence[sql.Composable], end: datetime | None) -> Iterator[pa.RecordBatch]:
        """Like `matching`, but rows before `end` may hide older versions, and are read whatever their values."""
        if end is None:
            return self.matching(relations)
        scan = self.scan
        time, limit = sql.Identifier(scan.dataset.time_column), times.bound(scan.dataset, end)
        tests = [bound.as_sql() for bound in scan.bounds]
        if self._summarise(relations, sql.SQL("{} >= {}").format(time, limit)):
            tests.append(sql.SQL("({0} < {1} OR {0} IS NULL)").format(time, limit))
        elif scan.value_bounds:
            passes = sql.SQL(" AND ").join(bound.as_sql() for bound in scan.value_bounds)
            tests.append(sql.SQL("({} < {} OR {})").format(time, limit, passes))
        return self.rows(relations, scan.columns, tests)

    def rows(
        self,
        relations: Iterable[sql.Composable],
        columns: Sequence[Column],
        tests: Sequence[sql.Composable],
        arrays: Collection[str] | None = None,
    ) -> Iterator[pa.RecordBatch]:
        """Read the rows that pass some tests; with `arrays`, from relations of segments."""
        listed = [*(() if arrays is None else ["row_count"]), *(column.name for column in columns)]
        return self._read(_unions(self.connection, relations, listed, tests), columns, arrays)

    @property
    def _tests(self) -> list[sql.Composable]:
        return [bound.as_sql() for bound in (*self.scan.bounds, *self.scan.value_bounds)]

    def _summarise(self, relations: Sequence[sql.Composable], *more: sql.Composable) -> bool:
        scan = self.scan
        if not scan.summary or not relations:
            return False
        # No filter is repeated in DuckDB, so text must be equal byte for byte. The first test can use an index.
        texts = {column.name for column in scan.columns if column.kind is Kind.TEXT}
        exactly = [bound.as_sql("C") for bound in (*scan.bounds, *scan.value_bounds) if bound.column in texts]
        unions = _unions(self.connection, relations, [c.name for c in scan.visible], [*self._tests, *exactly, *more])
        batches = self._read((summaries.summarised(scan.summary, union) for union in unions), scan.summary.columns)
        return summaries.add(self.engine, scan, batches, self.progress)

    def _read(
        self, relations: Iterable[sql.Composable], columns: Sequence[Column], arrays: Collection[str] | None = None
    ) -> Iterator[pa.RecordBatch]:
        subject = f"{self.scan.dataset.name} {self.place}"
        for relation in relations:
            # Rolling back to the savepoint releases the table locks but keeps the transaction's snapshot.
            execute(self.connection, "SAVEPOINT before_group")
            yield from pgcopy.read_batches(self.connection, relation, columns, arrays=arrays, subject=subject)
            execute(self.connection, "ROLLBACK TO SAVEPOINT before_group")


def _fill_warm(stores: Stores, warm: _PlaceReader, records: Sequence[UnitRecord], *, may_be_hidden: bool) -> None:
    """Load warm units. Compressed ones come as whole segments, unless the server can filter out rows by their time."""
    scan, dataset, connection = warm.scan, warm.scan.dataset, warm.connection
    columns = scan.columns if may_be_hidden else scan.visible
    unnested, whole, arrays = [], [], array_columns(dataset, columns)
    if records:
        # Decompressing a unit needs all of the dataset's columns, whichever the query selects.
        described = warm_columns(connection, dataset.name)
        align = aligner(connection, partitions.warm_parent(dataset.name), columns)
    for record in records:
        relation = align(stores.warm_tables.relation(connection, dataset, record, described))
        if isinstance(relation, Segments) and arrays is not None and not scan.cuts(record.unit.begin, record.unit.end):
            whole.append(relation.as_stored(columns))
        else:
            unnested.append(relation)
    of_series = [bound.as_sql() for bound in scan.bounds if bound.column in series_columns(dataset)]
    plain = warm.matching(unnested, may_be_hidden=may_be_hidden)
    warm.fill(chain(plain, warm.rows(whole, columns, of_series, arrays)))


def _unions(
    connection: Connection, relations: Iterable[sql.Composable], listed: Sequence[str], tests: Sequence[sql.Composable]
) -> Iterator[sql.Composable]:
    """Combine the rows of relations that pass some tests with UNION ALL, `TABLES_PER_STATEMENT` at a time.

    The tests are applied to each separately, because text with different collations cannot be compared after a union.
    """
    select, waiting = sql.SQL("SELECT {} FROM ").format(names(listed)), iter(relations)
    where = sql.SQL(" WHERE ") + sql.SQL(" AND ").join(tests) if tests else sql.SQL("")
    # Render this once: quoting it for each table takes as long as reading a small one.
    between = sql.SQL((where + sql.SQL(" UNION ALL ") + select).as_string(connection))
    while group := list(islice(waiting, TABLES_PER_STATEMENT)):
        yield sql.SQL("({}{}{}) AS united").format(select, between.join(group), where)
