"""Erase a person's rows from all PostgreSQL tables of a dataset, including the tables of unfinished moves.

Tables in the warm tier are handled by warm_units.py. In any other table, the rows are deleted, or the whole table is
dropped if it is only a temporary or outdated copy.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.erasure import saved_files, warm_units
from tiering.erasure.holds import require_no_hold
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import DataSubject, KeyedRow, PersonRows, RunningErasures, SparedRanges, Subjects
from tiering.erasure.stores import postgres as erasure_postgres
from tiering.erasure.stores.heaps import ALL_ROWS, pin_heap, read_heap, visit_tables
from tiering.erasure.stores.postgres import (
    PersonTable,
    bind_people,
    clear_statistics,
    count_by_day,
    person_tables,
    remove_rows,
    statistics_mentions,
    vacuum_and_analyze,
)
from tiering.lifecycle.plan import UnitGrid
from tiering.lifecycle.planning import read_grid
from tiering.model import Dataset, Tier, Unit
from tiering.model.subjects import SubjectColumn
from tiering.query import RowFilter
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.read_copies import recount_rehydrated
from tiering.stores.ledger.records import TrashStore
from tiering.stores.ledger.takeover import reset_for_erasure
from tiering.stores.ledger.trash import set_reclaimed
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres, execute
from tiering.stores.postgres.hypertables.compressed_writes import recompress_afterwards, skip_invalidation


class TableErasure:
    """Finds and erases people's rows in the PostgreSQL tables of a dataset."""

    def find(self, stores: Stores, column: SubjectColumn, locator: RowLocator) -> list[PersonRows]:
        """Find the PostgreSQL tables that contain the people's rows, and count the rows per time range."""
        dataset = column.dataset
        grid = read_grid(stores, dataset)

        def count_rows(database: Postgres, table: PersonTable) -> dict[DataSubject, Counter[datetime | None]]:
            counts: dict[DataSubject, Counter[datetime | None]] = defaultdict(Counter)
            query = partial(count_by_day, dataset=dataset, table=table, people=locator.people, edges=grid.odd_edges)
            for person, instant, count in locator.query_rows(database, table, query):
                begin = grid.unit_at(instant)[0] if instant and not dataset.is_state_table else None
                counts[person][begin] += count
            return counts

        places = []
        for store, table, counts in _visit_person_tables(stores, column, count_rows):
            for person, unit_counts in counts.items():
                places.append(PersonRows(store, table.name, dataset.name, dict(unit_counts), person, column.name))
        # Saved files come last, because a move creates one in the transaction that deletes the rows from their table.
        return places + saved_files.find_person_rows(stores, column, locator)

    def require_no_conflict(self, stores: Stores, column: SubjectColumn, people: Sequence[DataSubject]) -> None:
        """Do nothing, because a table row, unlike a MongoDB document, always has the user ID column."""

    def visit_subjects(self, stores: Stores, column: SubjectColumn, visit: Callable[[Subjects], None]) -> None:
        """Read the user IDs in a dataset's tables, and pass them to the callback `visit`, one block range at a time."""

        def search_table(database: Postgres, table: PersonTable) -> None:
            scopes = [blocks.condition for blocks in table.heap.split()]
            for scope in scopes if table.has_positions else [ALL_ROWS]:
                with read_heap(database, table.heap) as connection:
                    subjects = erasure_postgres.list_subjects(connection, column.dataset, table, scope)
                visit(subjects)

        _visit_person_tables(stores, column, search_table)

    def find_equal_texts(
        self, stores: Stores, column: SubjectColumn, names: Sequence[str], texts: Sequence[str]
    ) -> list[tuple[int, str]]:
        """Return (index in `names`, text) for each text that equals a name, using the hot database's collation."""
        with stores.hot.transaction("compare subjects of", column.dataset.name, read_only=True) as connection:
            return erasure_postgres.find_equal_texts(connection, column.collation, names, texts)

    def times_after(
        self, stores: Stores, column: SubjectColumn, places: Sequence[PersonRows], locator: RowLocator, until: datetime
    ) -> Iterator[tuple[DataSubject, datetime]]:
        """Yield (person, timestamp) for the people's rows in the given tables that are dated after `until`."""
        table_names = {item.place for item in places}

        def read_times(database: Postgres, table: PersonTable) -> list[tuple[DataSubject, datetime]]:
            query = partial(
                erasure_postgres.times_after, dataset=column.dataset, table=table, people=locator.people, until=until
            )
            return locator.query_rows(database, table, query) if table.name in table_names else []

        for _, _, times in _visit_person_tables(stores, column, read_times):
            yield from times

    def erase(
        self,
        stores: Stores,
        column: SubjectColumn,
        places: Sequence[PersonRows],
        locator: RowLocator,
        erasures: RunningErasures,
        spared_ranges: SparedRanges,
        actor: str,
    ) -> None:
        """Delete the people's rows from the given tables, except in the time ranges `spared_ranges`.

        Raises:
            LeaseHeld, CommitConflict: The rows are being moved, or a table is in use. The caller should retry.
        """
        dataset = column.dataset
        grid = read_grid(stores, dataset)
        spared_begins = {begin for begin, _ in spared_ranges}
        for store, database in list_databases(stores):
            by_table = defaultdict(list)
            for item in places:
                if item.store == store and item.counts.keys() - spared_begins:
                    by_table[item.place].append(item)
            if store == "warm":
                saved_files.unpack_files(stores, dataset, list(by_table))
            with database.transaction("find a person in", dataset.name, read_only=True) as connection:
                tables = [table for table in _list_person_tables(stores, column, connection) if table.name in by_table]

            warm = {r.location: r for r in stores.ledger.units(dataset.name) if r.tier is Tier.WARM}
            for table in tables:
                table_erasures = {item.person: erasures[item.person] for item in by_table[table.name]}
                counts: Counter[datetime | None] = Counter()
                for item in by_table[table.name]:
                    counts.update(item.counts)
                if store == "warm" and table.name in warm:
                    warm_units.erase_from_unit(stores, dataset, warm[table.name], table, locator, table_erasures, actor)
                elif table.schema == "tiering_stage" or (table.is_compressed and table.subject_type.endswith("[]")):
                    _drop_table_copy(stores, database, dataset, table, list(counts), grid, table_erasures)
                else:
                    begins = [begin for begin in counts if begin not in spared_begins]
                    scopes = locator.list_scopes(database, table)
                    removed_count = _delete_rows(
                        stores, database, dataset, table, scopes, begins, grid, table_erasures, spared_ranges
                    )
                    if removed_count < sum(counts[begin] for begin in begins) and not table.heap.is_sealed:
                        locator.forget_positions()  # an update or a move has taken a row elsewhere


def list_databases(stores: Stores) -> list[tuple[str, Postgres]]:
    """List the hot and warm PostgreSQL databases. A database that serves both tiers is listed once."""
    if stores.is_one_database:
        return [("warm", stores.warm)]
    return [("hot", stores.hot), ("warm", stores.warm)]


def _list_person_tables(stores: Stores, column: SubjectColumn, connection: Connection) -> list[PersonTable]:
    return person_tables(connection, column, [d.name for d in stores.policies.datasets])


def _visit_person_tables[Result](
    stores: Stores, column: SubjectColumn, visit: Callable[[Postgres, PersonTable], Result]
) -> list[tuple[str, PersonTable, Result]]:
    results = []
    list_tables = partial(_list_person_tables, stores, column)
    for store, database in list_databases(stores):
        for table, result in visit_tables(database, list_tables, partial(visit, database)):
            results.append((store, table, result))
    return results


def read_keys(stores: Stores, column: SubjectColumn, key: SubjectColumn, locator: RowLocator) -> list[KeyedRow]:
    """List (person, value of the column `key`, time) for each of the people's rows."""
    keyed_tables: dict[tuple[str, str], PersonTable] = {}

    def read_table(database: Postgres, table: PersonTable) -> list[KeyedRow]:
        if (database.name, table.name) not in keyed_tables:
            with read_heap(database, table.heap) as connection:
                listed_tables = _list_person_tables(stores, key, connection)
            keyed_tables.update({(database.name, listed.name): listed for listed in listed_tables})
        if keyed := keyed_tables.get((database.name, table.name)):
            query = partial(erasure_postgres.read_keys, table=table, keyed=keyed, people=locator.people)
            return locator.query_rows(database, table, query)
        return []

    return [row for _, _, rows in _visit_person_tables(stores, column, read_table) for row in rows]


def people_filter(stores: Stores, column: SubjectColumn, people: Sequence[DataSubject]) -> RowFilter:
    """Return a filter that restricts a query to the people's rows, without putting their IDs into the SQL text."""
    with stores.hot.transaction("describe", column.dataset.name, read_only=True) as connection:
        hot_tables = [table for table in _list_person_tables(stores, column, connection) if table.is_hot]

    def prepare(connection: Connection) -> None:
        execute(connection, "SET LOCAL enable_seqscan = off; SET LOCAL max_parallel_workers_per_gather = 0")
        bind_people(connection, column, people)

    is_indexed = not any(table.needs_scan for table in hot_tables)
    return RowFilter(erasure_postgres.native_condition(column), prepare, is_indexed)


def refresh_statistics(stores: Stores, locator: RowLocator, places: Sequence[str]) -> None:
    """Vacuum the tables that rows were erased from, and refresh planner statistics that contain the people's IDs.

    This step runs last. It relies only on Tiering's metadata and on the statistics, so it also cleans up after a killed
    run.
    """
    datasets = stores.policies.datasets
    subjects = locator.survey.subjects.values()
    for _, database in list_databases(stores):
        with database.transaction("search", "statistics", read_only=True) as connection:
            stale_columns = statistics_mentions(connection, datasets, subjects, locator.people)
        parents = sorted({column.rsplit(".", 1)[0] for column in stale_columns} - set(places))
        # If a long reader blocks a table, leave it to autovacuum. The verification reports what remains.
        with suppress(errors.CommitConflict):
            vacuum_and_analyze(database, [place for place in places if "." in place], parents)
        with database.transaction("clear", "statistics") as connection:
            clear_statistics(connection, list(statistics_mentions(connection, datasets, subjects, locator.people)))


def _reset_moves(connection: Connection, dataset: Dataset, begins: Sequence[datetime | None]) -> None:
    for begin in filter(None, begins):
        reset_for_erasure(connection, dataset.name, begin)


def _split_hypertable(
    stores: Stores, dataset: Dataset, begins: Sequence[datetime | None], grid: UnitGrid
) -> list[tuple[sql.Composable, bool]]:
    """Split a delete from a TimescaleDB hypertable into one SQL condition per time range.

    Return (condition, whether the time range has been moved) pairs. A single transaction could decompress the whole
    table. It would also invalidate continuous aggregates from the first deleted row to the last, including time ranges
    that have been moved.
    """
    moved_begins = {record.unit.begin for record in stores.ledger.units(dataset.name)}
    pieces: list[tuple[sql.Composable, bool]] = []
    for begin in sorted(filter(None, begins)):
        unit = Unit(dataset.name, *grid.unit_at(begin))
        pieces.append((partitions.unit_condition(unit, dataset), begin in moved_begins))
    if None in begins:
        pieces.append((ALL_ROWS, False))
    return pieces


def _delete_rows(
    stores: Stores,
    database: Postgres,
    dataset: Dataset,
    table: PersonTable,
    scopes: Sequence[sql.Composable],
    begins: Sequence[datetime | None],
    grid: UnitGrid,
    erasures: RunningErasures,
    spared_ranges: SparedRanges,
) -> int:
    """Delete the people's rows from a table, and return the number of deleted rows.

    The transaction that records the deletion commits last, so it never records a deletion that did not commit.
    """
    people = list(erasures)
    removed_counts: Counter[DataSubject] = Counter()
    pieces = [(scope, False) for scope in scopes]
    if table.heap.has_children:
        pieces = _split_hypertable(stores, dataset, begins, grid)
    for number, (scope, has_moved) in enumerate(pieces, 1):
        with (
            recompress_afterwards(database, table.name) if table.heap.has_children else nullcontext(),
            stores.warm.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as ledger,
            database.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
        ):
            pin_heap(connection, table.heap)
            if table.heap.is_sealed:
                # Lock before resetting the moves, so that any later reader sees the table without the people.
                partitions.lock_table(connection, table.name, "ACCESS EXCLUSIVE")
            require_no_hold(stores, ledger, dataset, begins, grid)
            _reset_moves(ledger, dataset, begins)
            if has_moved:  # a refresh would compute this range without the rows that have moved
                skip_invalidation(connection)
            bind_people(connection, table.column, people)
            counts = remove_rows(connection, dataset, table, people, spared_ranges, scope)
            recount_rehydrated(ledger, table.name, counts.total())
            removed_counts += counts
            if number < len(pieces):
                continue

            if table.schema == "tier_trash" and not partitions.has_rows(connection, table.name):
                # The unit may be removed and created again, and an empty trash table would then block its names.
                partitions.drop(connection, table.name)
                _mark_reclaimed(ledger, table.name)
            for person, erasure in erasures.items():
                erasure_ledger.record_outcome(
                    ledger, erasure.erasure_id, table.name, {"removed": removed_counts[person]}
                )
    return removed_counts.total()


def _drop_table_copy(
    stores: Stores,
    database: Postgres,
    dataset: Dataset,
    table: PersonTable,
    begins: Sequence[datetime | None],
    grid: UnitGrid,
    erasures: RunningErasures,
) -> None:
    """Drop a whole table that contains the people's rows, because the table is only a dispensable copy.

    The table is either an unfinished copy that its move will recreate, or an old compressed copy kept only for undo.
    """
    with (
        stores.warm.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as ledger,
        database.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        pin_heap(connection, table.heap)
        partitions.lock_table(connection, table.name, "ACCESS EXCLUSIVE")
        require_no_hold(stores, ledger, dataset, begins, grid)
        _reset_moves(ledger, dataset, begins)
        partitions.drop(connection, table.name)
        _mark_reclaimed(ledger, table.name)
        for erasure in erasures.values():
            erasure_ledger.record_outcome(ledger, erasure.erasure_id, table.name, {"dropped": True})


def _mark_reclaimed(ledger: Connection, table: str) -> None:
    for store in (TrashStore.HOT, TrashStore.WARM):
        set_reclaimed(ledger, store, table, is_gone=True)
