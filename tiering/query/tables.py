"""Fetch the rows of a tiered PostgreSQL table into DuckDB for a query.

The hot rows are read first. The warm rows and Tiering's list of moved time ranges are then read in one snapshot. Each
statement reads many partitions at once, because ten years of daily partitions are thousands of small tables.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import chain, islice

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.schema import column_aligner, warm_columns
from tiering.model import Column, Kind, Tier
from tiering.query import summaries
from tiering.query.defaults import require_known_values
from tiering.query.engine import DatasetScan, Progress, define_view
from tiering.query.key_ranges import skip_by_index, skip_by_key
from tiering.query.lake import open_files
from tiering.query.plan.partitions import PartitionRange, choose_partitions
from tiering.query.staging import fill_table
from tiering.query.stores import catalog, duck
from tiering.stores.ledger.audit import audit_position, require_nothing_given_back
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import list_unit_records as homes_of
from tiering.stores.ledger.survey import tables_with_pages
from tiering.stores.opening import Stores
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import Postgres, column_list, execute, fetch, identifier
from tiering.stores.postgres.hypertables.chunks import require_no_dropped_chunk
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.postgres.row_security import require_every_row
from tiering.stores.postgres.rows.children import columns_equal, has_ancestors, hot_relation
from tiering.stores.warm.segments import Segments, array_columns, series_columns

TABLES_PER_STATEMENT = 100
"""The maximum number of tables that one UNION ALL statement reads.

Each table costs planning time and two locks, and a PostgreSQL server has locks for only a few thousand tables.
"""
STATEMENT_BYTES = 1 << 20
"""The approximate size limit of one UNION ALL statement.

A long IN list is repeated for each table, and PostgreSQL needs about a hundred times its size in memory to plan it.
"""


@dataclass(frozen=True, slots=True)
class StatementSnapshot:
    """The open transactions on the hot and warm databases in which a query reads all its tables.

    If both tiers share a database, `hot` and `warm` are the same connection.

    Attributes:
        audit_position: With two databases, the position of the last audit log entry before the transactions began. It
            is used to detect rows that moved back to the hot tier meanwhile.
    """

    hot: Connection
    warm: Connection
    audit_position: int | None = None

    def end(self) -> None:
        """End the hot and warm transactions. The next statement on each connection starts a new snapshot."""
        self.hot.rollback()
        self.warm.rollback()


@dataclass(frozen=True, slots=True)
class ScannedUnits:
    """The time ranges (units) of a dataset that a query reads.

    Attributes:
        begins: The start of each time range.
        cold: The time ranges that must be read from Parquet files.
        has_newer_versions: Whether some fetched rows may replace older versions with the same key.
        is_deleted: A DuckDB condition for the moved rows that refer to a deleted row, if there are any (cascades.py).
        widened_scan: The scan with that condition's columns.
    """

    begins: list[datetime]
    cold: list[UnitRecord]
    has_newer_versions: bool = False
    is_deleted: str = ""
    widened_scan: DatasetScan | None = None


@contextmanager
def open_snapshot(stores: Stores, subject: str) -> Iterator[StatementSnapshot]:
    """Open a snapshot of the hot database, followed by a snapshot of the warm database if that is separate."""
    if stores.is_one_database:
        with stores.hot.snapshot("query", subject) as hot:
            yield StatementSnapshot(hot, hot)
        return
    with stores.warm.transaction("query", subject) as connection:
        position = audit_position(connection)
    with stores.hot.snapshot("query", subject) as hot, stores.warm.snapshot("query", subject) as warm:
        for connection in (hot, warm):
            execute(connection, "SELECT")  # the first statement takes the snapshot
        yield StatementSnapshot(hot, warm, position)


def load_rows(
    engine: duck.Connection, stores: Stores, snapshot: StatementSnapshot, scan: DatasetScan, progress: Progress
) -> ScannedUnits:
    """Load a dataset's hot and warm rows into DuckDB.

    Raises:
        NotFound: a table in the snapshot was renamed or rewritten meanwhile; retry.
    """
    name = scan.dataset.name
    hot = snapshot.hot
    warm = snapshot.warm
    summaries.reset_table(engine, scan)
    require_every_row(hot, scan.dataset)
    late = [p for p in [partitions.late_partition(hot, scan.dataset)] if partitions.relation_exists(hot, p)]
    attached = _bounded_partitions(hot, scan, partitions.hot_parent(scan.dataset))
    sealed = _bounded_partitions(hot, scan, partitions.sealed_parent(name))
    if snapshot.audit_position is not None:
        require_nothing_given_back(warm, name, snapshot.audit_position)
    copies = {copy.unit: copy.as_warm for copy in list_copies(warm, name)}
    # Prefer a rehydrated copy of the same generation: it has the same rows and is faster than the file.
    records = [copies.get(r.unit, r) for r in homes_of(warm, name) if r.tier is not Tier.EXPIRED]
    units = (record.unit for record in records)
    choice = choose_partitions(attached, sealed, units, scan.overlaps, is_owners_table=bool(scan.dataset.table))
    late += choice.late
    reader = _PlaceReader(engine, hot, scan, "late", progress, stores.hot, snapshot.end)
    hiding_rows = reader.fill_late(list(_late_rows(hot, scan, late)), choice.departed_until)
    catalog.require_not_replaced(hot, [*late, scan.dataset.hot_table, scan.dataset.root.hot_table])
    if scan.dataset.table in late:
        require_no_dropped_chunk(hot, scan.dataset.table)
    hot_tables = tables_with_pages(hot, choice.hot)
    reader = replace(reader, place="hot")
    reader.fill(reader.read_matching_rows([identifier(table) for table in hot_tables]))
    leaving_tables = [*choice.moved, *choice.sealed]
    relations = _sealed_rows(hot, scan, tables_with_pages(hot, leaving_tables), set(choice.moved))
    reader = replace(reader, place="sealed")
    hiding_rows += reader.fill(reader.read_rows(relations, scan.columns, [bound.as_sql() for bound in scan.bounds]))
    catalog.require_not_replaced(hot, [*choice.hot, *leaving_tables])
    matching_records = [record for record in records if scan.overlaps(record.unit.begin, record.unit.end)]
    begins = choice.attached_begins + [record.unit.begin for record in matching_records]
    matching_records = skip_by_index(warm, scan, matching_records)
    warm_records = [record for record in matching_records if record.tier is Tier.WARM]
    reader = replace(reader, connection=warm, database=stores.warm, place="warm")
    _fill_warm(stores, reader, warm_records, may_be_hidden=hiding_rows > 0)
    partitions.require_not_rewritten(warm, [record.location for record in warm_records])
    cold = [record for record in matching_records if record.tier is Tier.COLD]
    return ScannedUnits(begins, skip_by_key(warm, scan, cold), has_newer_versions=hiding_rows > 0)


def load_untiered_rows(engine: duck.Connection, hot: Connection, scan: DatasetScan, progress: Progress) -> None:
    """Copy the matching rows of an untiered PostgreSQL table into DuckDB.

    Raises NotFound if the table was rewritten during the read.
    """
    table = scan.dataset.hot_table
    reader = _PlaceReader(engine, hot, scan, "hot", progress)
    reader.fill(reader.read_matching_rows([identifier(table)]))
    catalog.require_not_replaced(hot, catalog.list_with_descendants(hot, table))


def add_cold_units(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, units: ScannedUnits, progress: Progress
) -> None:
    """Create a dataset's DuckDB view, which combines the rows loaded from PostgreSQL with the Parquet files on S3."""
    cold = units.cold
    scan = units.widened_scan or scan
    if scan.now:
        require_all_readable(stores, cold, scan.now)
    files, defaults = open_files(engine, stores, scan, cold)
    define_view(engine, scan, files, defaults, has_newer_versions=units.has_newer_versions, is_deleted=units.is_deleted)
    require_known_values(engine, stores, scan)
    progress("cold files", len(cold))


def _bounded_partitions(hot: Connection, scan: DatasetScan, parent: str) -> list[PartitionRange]:
    """List the partitions of a table, except the default one."""
    return [
        PartitionRange(partition.name, partition.begin, partition.end)
        for partition in partitions.list_partitions(hot, scan.dataset, parent)
        if partition.begin and partition.end
    ]


def _late_rows(hot: Connection, scan: DatasetScan, late: Sequence[str]) -> Iterator[sql.Composable]:
    """Yield the SQL relations that may contain rows written after their time range was moved (late rows).

    These are the tables in `late`. For a child table, whose rows move with those of a parent table, the application's
    own table is included too.
    """
    if not scan.dataset.parent:
        yield from map(identifier, late)
        return
    if not partitions.relation_exists(hot, scan.dataset.table) or not has_ancestors(hot, scan.dataset):
        yield from (column_aligner(hot, table, scan.columns)(identifier(table)) for table in late)
        return
    yield (owner_rows := hot_relation(hot, scan.dataset))
    template = sql.SQL("(SELECT * FROM (SELECT * FROM {}) l WHERE NOT EXISTS (SELECT FROM {} WHERE {})) AS waiting")
    for table in late:
        late_rows = column_aligner(hot, table, scan.columns)(identifier(table))
        if scan.dataset.append_only:
            yield late_rows
        else:
            yield template.format(late_rows, owner_rows, columns_equal("dated", scan.dataset.key, "l"))


def _sealed_rows(
    hot: Connection, scan: DatasetScan, parts: Sequence[str], attached: Set[str]
) -> Iterator[sql.Composable]:
    """Yield a SQL relation for each partition in `parts`, which are being moved, with the table's current columns.

    A partition that is not in `attached` may have outdated columns until the next tiering run, so its columns are
    adapted.
    """
    if parts:
        align = column_aligner(hot, partitions.sealed_parent(scan.dataset.name), scan.columns)
        yield from (identifier(part) if part in attached else align(identifier(part)) for part in parts)


@dataclass(frozen=True, slots=True)
class _PlaceReader:
    """Copies a dataset's rows from one source in PostgreSQL into DuckDB, within the query's snapshot.

    `place` names the source: "hot", "warm", "sealed" (rows that are being moved) or "late" (rows written after their
    time range was moved). Use `read_overriding_rows` for rows that may replace older versions.
    """

    engine: duck.Connection
    connection: Connection
    scan: DatasetScan
    place: str
    progress: Progress
    database: Postgres | None = None
    end_snapshots: Callable[[], None] = lambda: None

    def fill(self, batches: Iterable[pa.RecordBatch]) -> int:
        """Load batches of rows into this reader's DuckDB table, and return the number of rows."""
        return fill_table(self.engine, self.scan, self.place, batches, self.progress)

    def fill_late(self, relations: Sequence[sql.Composable], end: datetime | None) -> int:
        """Load the rows of `relations` into DuckDB, including rows that may replace versions that were moved earlier.

        Only rows with a time before `end` can have a moved version. Return 0 if there are no such rows, and otherwise
        the total number of rows loaded.
        """
        if end is not None and self._may_have_rows_before(relations, end):
            return self.fill(self.read_overriding_rows(relations, end))
        self.fill(self.read_matching_rows(relations))
        return 0

    def _may_have_rows_before(self, relations: Sequence[sql.Composable], end: datetime) -> bool:
        """Return whether the relations may contain matching rows with a time before `end`.

        An application's table rarely has such old rows once they have been moved. If it has none, the query can skip
        deduplication, and need not fetch the key columns.
        """
        dataset = self.scan.dataset
        if not dataset.table or self.scan.is_piecewise:
            return True
        is_before = sql.SQL("{} < {}").format(sql.Identifier(dataset.time_column), times.bound_literal(dataset, end))
        tests = [is_before, *(bound.as_sql() for bound in self.scan.bounds)]
        for union in _union_relations(self.connection, relations, [dataset.time_column], tests):
            execute(self.connection, "SAVEPOINT before_group")
            # Not a plain LIMIT: with statistics from before a move, the planner would expect an early match in a scan.
            rows = fetch(
                self.connection, sql.SQL("WITH late AS MATERIALIZED (SELECT FROM {}) TABLE late LIMIT 1").format(union)
            )
            execute(self.connection, "ROLLBACK TO SAVEPOINT before_group")
            if rows:
                return True
        return False

    def read_matching_rows(
        self, relations: Sequence[sql.Composable], *, may_be_hidden: bool = False
    ) -> Iterator[pa.RecordBatch]:
        """Read the rows that match all the query's filters from PostgreSQL.

        If PostgreSQL can compute the query's aggregates instead, they are loaded into DuckDB and no rows are returned.
        With `may_be_hidden`, the rows are always returned with their keys, so that outdated versions can be removed.
        """
        if may_be_hidden:
            return self.read_rows(relations, self.scan.columns, self._conditions)
        return self.read_rows(
            () if self._load_summary(relations) else relations, self.scan.visible_columns, self._conditions
        )

    def read_overriding_rows(self, relations: Sequence[sql.Composable], end: datetime) -> Iterator[pa.RecordBatch]:
        """Read the matching rows, plus the rows before `end` that match only the filters on key columns.

        The extra rows are needed for deduplication: each may replace an older, moved version that matches all filters.
        """
        scan = self.scan
        time = sql.Identifier(scan.dataset.time_column)
        limit = times.bound_literal(scan.dataset, end)
        tests = [bound.as_sql() for bound in scan.bounds]
        if self._load_summary(relations, sql.SQL("{} >= {}").format(time, limit)):
            tests.append(sql.SQL("({0} < {1} OR {0} IS NULL)").format(time, limit))
        elif scan.value_bounds:
            value_test = sql.SQL(" AND ").join(bound.as_sql() for bound in scan.value_bounds)
            tests.append(sql.SQL("({} < {} OR {})").format(time, limit, value_test))
        return self.read_rows(relations, scan.columns, tests)

    def read_rows(
        self,
        relations: Iterable[sql.Composable],
        columns: Sequence[Column],
        tests: Sequence[sql.Composable],
        arrays: Collection[str] | None = None,
    ) -> Iterator[pa.RecordBatch]:
        """Read the rows of some PostgreSQL relations that satisfy the SQL conditions `tests`.

        If `arrays` is given, the relations are in the compressed warm format, in which each stored row packs many
        original rows into arrays.
        """
        column_names = [*(() if arrays is None else ["row_count"]), *(column.name for column in columns)]
        is_indexed = False
        if row_filter := self.scan.row_filter:
            tests = [*tests, row_filter.condition]
            is_indexed = row_filter.is_indexed and self.place in ("late", "hot")
        if self.scan.is_piecewise and self.database and not is_indexed:
            unions = self._iter_pieces(self.database, relations, column_names, tests)
        else:
            unions = _union_relations(self.connection, relations, column_names, tests)
        return self._read(unions, columns, arrays)

    def _iter_pieces(
        self,
        database: Postgres,
        relations: Iterable[sql.Composable],
        column_names: Sequence[str],
        tests: Sequence[sql.Composable],
    ) -> Iterator[sql.Composable]:
        """Yield one subquery for each block range of the relations, so that each can be read in a short transaction.

        The query's current transactions are ended before each subquery.
        """
        for relation in relations:
            self.end_snapshots()
            split = split_relation(database, relation, self.scan.dataset.name)
            for piece in split.pieces:
                self.end_snapshots()
                split.prefer_range_scan(self.connection)
                yield from _union_relations(self.connection, [piece.relation], column_names, tests)

    @property
    def _conditions(self) -> list[sql.Composable]:
        return [bound.as_sql() for bound in (*self.scan.bounds, *self.scan.value_bounds)]

    def _load_summary(self, relations: Sequence[sql.Composable], *extra_tests: sql.Composable) -> bool:
        scan = self.scan
        if not scan.summary or not relations:
            return False
        # No filter is repeated in DuckDB, so text must be equal byte for byte. The first test can use an index.
        texts = {column.name for column in scan.columns if column.kind is Kind.TEXT}
        bytewise_tests = [bound.as_sql("C") for bound in (*scan.bounds, *scan.value_bounds) if bound.column in texts]
        unions = _union_relations(
            self.connection,
            relations,
            [c.name for c in scan.visible_columns],
            [*self._conditions, *bytewise_tests, *extra_tests],
        )
        batches = self._read(
            (summaries.summary_relation(scan.summary, union) for union in unions), scan.summary.columns
        )
        return summaries.add_results(self.engine, scan, batches, self.progress)

    def _read(
        self, relations: Iterable[sql.Composable], columns: Sequence[Column], arrays: Collection[str] | None = None
    ) -> Iterator[pa.RecordBatch]:
        subject = f"{self.scan.dataset.name} {self.place}"
        for relation in relations:
            # Rolling back to the savepoint releases the table locks but keeps the transaction's snapshot.
            execute(self.connection, "SAVEPOINT before_group")
            if self.scan.row_filter:
                self.scan.row_filter.prepare(self.connection)
            yield from pgcopy.read_batches(self.connection, relation, columns, arrays=arrays, subject=subject)
            execute(self.connection, "ROLLBACK TO SAVEPOINT before_group")


def _fill_warm(stores: Stores, warm: _PlaceReader, records: Sequence[UnitRecord], *, may_be_hidden: bool) -> None:
    """Load a dataset's rows in the warm tier's time ranges `records` into DuckDB.

    Compressed rows are fetched as whole segments, unless the query needs only part of their time range.
    """
    scan = warm.scan
    dataset = warm.scan.dataset
    connection = warm.connection
    columns = scan.columns if may_be_hidden else scan.visible_columns
    row_relations = []
    segments = []
    arrays = array_columns(dataset, columns)
    if records:
        # Decompressing a unit needs all of the dataset's columns, whichever the query selects.
        table_columns = warm_columns(connection, dataset.name)
        align = column_aligner(connection, partitions.warm_parent(dataset.name), columns)
    for record in records:
        relation = align(stores.warm_tables.relation(connection, dataset, record, table_columns))
        if (
            isinstance(relation, Segments)
            and arrays is not None
            and not scan.is_piecewise
            and not scan.splits_range(record.unit.begin, record.unit.end)
        ):
            segments.append(relation.stored_relation(columns))
        else:
            row_relations.append(relation)
    series_tests = [bound.as_sql() for bound in scan.bounds if bound.column in series_columns(dataset)]
    batches = warm.read_matching_rows(row_relations, may_be_hidden=may_be_hidden)
    warm.fill(chain(batches, warm.read_rows(segments, columns, series_tests, arrays)))


def _union_relations(
    connection: Connection,
    relations: Iterable[sql.Composable],
    column_names: Sequence[str],
    tests: Sequence[sql.Composable],
) -> Iterator[sql.Composable]:
    """Yield UNION ALL subqueries that each cover at most TABLES_PER_STATEMENT relations.

    `tests` are SQL conditions that filter the rows. The conditions are applied to each relation before the union,
    because text with different collations cannot be compared after a union.
    """
    select = sql.SQL("SELECT {} FROM ").format(column_list(column_names))
    pending_relations = iter(relations)
    where = sql.SQL(" WHERE ") + sql.SQL(" AND ").join(tests) if tests else sql.SQL("")
    if (first_relation := next(pending_relations, None)) is None:
        return
    # Render this once: quoting it for each table takes as long as reading a small one.
    pending_relations = chain([first_relation], pending_relations)
    where = sql.SQL(where.as_string(connection))
    separator = sql.SQL((where + sql.SQL(" UNION ALL ") + select).as_string(connection))
    group_size = min(TABLES_PER_STATEMENT, 1 + STATEMENT_BYTES // len(separator.string))
    while group := list(islice(pending_relations, group_size)):
        yield sql.SQL("({}{}{}) AS united").format(select, separator.join(group), where)
