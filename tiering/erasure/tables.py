"""Erase a person's rows from PostgreSQL: every table of a dataset, in any schema and any state of its unit.

A warm unit is rebuilt without the person, verified by fingerprint and swapped in. In other tables the rows are deleted.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.erasure.plan import DataSubject, PersonRows, SparedRanges, subtract_fingerprint
from tiering.erasure.stores import ledger as erasure_ledger
from tiering.erasure.stores import postgres as erasure_postgres
from tiering.erasure.stores.ledger import RunningErasure
from tiering.erasure.stores.postgres import (
    PersonTable,
    bind_person,
    clear_statistics,
    count_by_day,
    erasure_condition,
    person_tables,
    remove_rows,
    statistics_mentions,
    vacuum_and_analyze,
)
from tiering.lifecycle.move_context import require_equal_fingerprints
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.planning.survey import read_grid
from tiering.lifecycle.schema.columns import warm_columns
from tiering.lifecycle.schema.late_writes import unguard_emptied_unit
from tiering.lifecycle.tables.merge import swap_warm
from tiering.model import Dataset, Fingerprint, Tier, Unit
from tiering.policy.spans import EPOCH, unit_bounds
from tiering.stores.ledger.records import UnitRecord, fingerprint_to_json
from tiering.stores.ledger.takeover import delete_unit, reset_for_erasure
from tiering.stores.ledger.trash import set_reclaimed
from tiering.stores.ledger.units import append_audit, read_units
from tiering.stores.opening import Stores
from tiering.stores.postgres import fingerprint as postgres_fingerprint
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres, column_list, execute, identifier


class TableErasure:
    """Erases from the hot and warm tables of a dataset."""

    def find(self, stores: Stores, dataset: Dataset, person: DataSubject) -> list[PersonRows]:
        """Find the tables that contain the person's rows, and count them per unit."""
        places, grid = [], read_grid(stores, dataset)
        for store, database in list_databases(stores):
            with database.transaction("find a person in", dataset.name, read_only=True) as connection:
                bind_person(connection, person)
                for table in _list_person_tables(stores, connection, dataset):
                    counts: dict[datetime | None, int] = {}
                    for instant, count in count_by_day(connection, dataset, table, person, grid.odd_edges):
                        begin = grid.unit_at(instant)[0] if instant and not dataset.is_state_table else None
                        counts[begin] = counts.get(begin, 0) + count
                    if counts:
                        places.append(PersonRows(store, table.name, dataset.name, counts))
        return places

    def require_no_conflict(self, stores: Stores, dataset: Dataset, person: DataSubject) -> None:
        """Do nothing: a late row is complete."""

    def subjects(self, stores: Stores, dataset: Dataset) -> Iterator[tuple[str, datetime | None]]:
        """Yield the subject values of each table of a dataset, with the earliest time of their rows."""
        for _, database in list_databases(stores):
            with database.transaction("list the subjects of", dataset.name, read_only=True) as connection:
                for table in _list_person_tables(stores, connection, dataset):
                    yield from erasure_postgres.list_subjects(connection, dataset, table)

    def times_after(
        self, stores: Stores, dataset: Dataset, places: Sequence[PersonRows], person: DataSubject, until: datetime
    ) -> Iterator[datetime]:
        """Yield the times of the person's rows in these places that are dated after `until`."""
        place_keys = {(item.store, item.place) for item in places}
        for store, database in list_databases(stores):
            with database.transaction("find a person in", dataset.name, read_only=True) as connection:
                bind_person(connection, person)
                for table in _list_person_tables(stores, connection, dataset):
                    if (store, table.name) in place_keys:
                        yield from erasure_postgres.times_after(connection, dataset, table, until)

    def erase(
        self,
        stores: Stores,
        dataset: Dataset,
        places: Sequence[PersonRows],
        person: DataSubject,
        erasure: RunningErasure,
        spared_ranges: SparedRanges,
        actor: str,
    ) -> None:
        """Erase the person from the tables found, except in the spared time ranges.

        Raises:
            LeaseHeld, CommitConflict: a unit is being moved or a table is in use; the caller retries.
        """
        for store, database in list_databases(stores):
            by_table = {item.place: item for item in places if item.store == store}
            with database.transaction("find a person in", dataset.name, read_only=True) as connection:
                tables = [table for table in _list_person_tables(stores, connection, dataset) if table.name in by_table]
            warm = {r.location: r for r in stores.ledger.units(dataset.name) if r.tier is Tier.WARM}
            for table in tables:
                if all(begin in {b for b, _ in spared_ranges} for begin in by_table[table.name].counts):
                    continue
                if store == "warm" and table.name in warm:
                    _rebuild_warm_unit(stores, dataset, warm[table.name], person, erasure, actor)
                elif table.schema == "tiering_stage" or (table.is_compressed and table.subject_type.endswith("[]")):
                    _drop_table_copy(stores, database, dataset, table, by_table[table.name], erasure)
                else:
                    _delete_person_rows(
                        stores, database, dataset, table, by_table[table.name], person, erasure, spared_ranges
                    )

    def forget_emptied(self, stores: Stores, dataset: Dataset, unit: Unit) -> None:
        """Stop guarding writes to the unit's range."""
        unguard_emptied_unit(stores, dataset, unit)


def list_databases(stores: Stores) -> list[tuple[str, Postgres]]:
    """List the PostgreSQL databases; one that serves both tiers is listed once."""
    if stores.is_one_database:
        return [("warm", stores.warm)]
    return [("hot", stores.hot), ("warm", stores.warm)]


def _list_person_tables(stores: Stores, connection: Connection, dataset: Dataset) -> list[PersonTable]:
    return person_tables(connection, dataset, [d.name for d in stores.policies.datasets])


def refresh_statistics(stores: Stores, person: DataSubject, places: Sequence[str]) -> None:
    """Vacuum the tables that lost rows, and refresh the planner statistics that contain the person's name.

    This runs last and relies only on the ledger and the statistics, so it also covers the work of a killed run.
    """
    for _, database in list_databases(stores):
        with database.transaction("search", "statistics", read_only=True) as connection:
            bind_person(connection, person)
            stale_tables = [
                column.rsplit(".", 1)[0] for column in statistics_mentions(connection, stores.policies.datasets)
            ]
        parents = [table for table in stale_tables if table not in places]
        # If a long reader blocks a table, leave it to autovacuum. The verification reports what remains.
        with suppress(errors.CommitConflict):
            vacuum_and_analyze(database, [place for place in places if "." in place], parents)
        with database.transaction("clear", "statistics") as connection:
            bind_person(connection, person)
            clear_statistics(connection, statistics_mentions(connection, stores.policies.datasets))


def _reset_moves(connection: Connection, dataset: Dataset, begins: Sequence[datetime | None]) -> None:
    for begin in begins:
        if begin is not None:
            unit = Unit(dataset.name, begin, unit_bounds(begin, dataset.unit)[1])
            erasure_ledger.require_no_hold(connection, unit)
            reset_for_erasure(connection, dataset.name, begin)
    if None in begins:
        erasure_ledger.require_no_hold(connection, Unit(dataset.name, EPOCH, EPOCH))


def _delete_person_rows(
    stores: Stores,
    database: Postgres,
    dataset: Dataset,
    table: PersonTable,
    place: PersonRows,
    person: DataSubject,
    erasure: RunningErasure,
    spared_ranges: SparedRanges,
) -> None:
    """Delete the rows. The ledger's transaction encloses the table's, so it commits last and can be repeated."""
    spared_begins = {begin for begin, _ in spared_ranges}
    begins = [begin for begin in place.counts if begin not in spared_begins]
    with (
        stores.warm.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as ledger,
        database.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        if table.is_sealed:
            # Lock before resetting the moves, so that any later reader sees the table without the person.
            partitions.lock_table(connection, table.name, "ACCESS EXCLUSIVE")
        _reset_moves(ledger, dataset, begins)
        bind_person(connection, person)
        removed_count = remove_rows(connection, dataset, table, person, spared_ranges)
        if table.schema == "tier_trash" and not partitions.has_rows(connection, table.name):
            # The unit may be removed and created again, and an empty trash table would then block its names.
            partitions.drop(connection, table.name)
            _mark_reclaimed(ledger, table.name)
        erasure_ledger.recount_rehydrated(ledger, table.name, removed_count)
        erasure_ledger.record_outcome(ledger, erasure, table.name, {"removed": removed_count})


def _drop_table_copy(
    stores: Stores, database: Postgres, dataset: Dataset, table: PersonTable, place: PersonRows, erasure: RunningErasure
) -> None:
    """Drop an unfinished copy, which its move recreates, or a superseded compressed one, which only an undo needs."""
    with (
        stores.warm.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as ledger,
        database.transaction("erase", table.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        partitions.lock_table(connection, table.name, "ACCESS EXCLUSIVE")
        _reset_moves(ledger, dataset, list(place.counts))
        partitions.drop(connection, table.name)
        _mark_reclaimed(ledger, table.name)
        erasure_ledger.record_outcome(ledger, erasure, table.name, {"dropped": True})


def _mark_reclaimed(ledger: Connection, table: str) -> None:
    for store in ("hot", "warm"):
        set_reclaimed(ledger, store, table, is_gone=True)


def _rebuild_warm_unit(
    stores: Stores, dataset: Dataset, record: UnitRecord, person: DataSubject, erasure: RunningErasure, actor: str
) -> None:
    """Rebuild a warm unit without the person, verify it, swap it in and drop the old table, in one transaction."""
    warm, unit = stores.warm_tables, record.unit
    with stores.warm.transaction("erase", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.lock_table(connection, record.location, "ACCESS EXCLUSIVE")
        _reset_moves(connection, dataset, [unit.begin])
        if record not in read_units(connection, dataset.name, unit.begin):
            return  # another run has moved it; the next round finds it at its new location
        parent = partitions.warm_parent(dataset.name)
        columns = warm_columns(connection, dataset.name)
        types = {column.name: column.pg_type for column in columns}
        rows = warm.relation(connection, dataset, record, columns)
        bind_person(connection, person)
        condition = erasure_condition(dataset, types[dataset.subject], types[dataset.time_column], person)
        before = postgres_fingerprint.fingerprint(
            connection, _filtered_relation(rows, sql.SQL("true")), columns, dataset.key
        )
        erased_part = postgres_fingerprint.fingerprint(
            connection, _filtered_relation(rows, condition), columns, dataset.key
        )
        stage = partitions.stage_table(unit, "erased")
        partitions.drop(connection, stage)
        partitions.create_like(connection, stage, parent, unit, dataset)
        listed = column_list([c.name for c in columns])
        insert = sql.SQL("INSERT INTO {0} ({1}) SELECT {1} FROM {2} WHERE ({3}) IS NOT TRUE")
        execute(connection, insert.format(identifier(stage), listed, rows, condition))
        after = postgres_fingerprint.fingerprint(connection, identifier(stage), columns, dataset.key)
        require_equal_fingerprints(str(unit), subtract_fingerprint(before, erased_part), after)
        _swap_warm_table(stores, connection, dataset, record, stage, after.row_count, erasure)
        details = {
            "before": _fingerprint_digest(before),
            "after": _fingerprint_digest(after),
            "rows_before": before.row_count,
            "rows_after": after.row_count,
        }
        erasure_ledger.record_outcome(connection, erasure, record.location, details)
        append_audit(connection, actor, "erase-rebuild", dataset.name, unit.begin,
              {"erasure": erasure.erasure_id, "rows": erased_part.row_count})  # fmt: skip
    if not after.row_count:
        unguard_emptied_unit(stores, dataset, unit)


def _swap_warm_table(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    record: UnitRecord,
    stage: str,
    rows: int,
    erasure: RunningErasure,
) -> None:
    warm, unit = stores.warm_tables, record.unit
    columns = plan_columns(partitions.described_columns(connection, stage))
    trash_table = f"tier_trash.{dataset.name}_{unit.slug}_e{erasure.erasure_id}"
    if rows == 0:
        partitions.drop(connection, warm.take(connection, dataset, record, trash_table))
        partitions.drop(connection, stage)
        delete_unit(connection, unit)
        return
    new_record = swap_warm(
        stores, connection, dataset, record, UnitRecord(unit, Tier.WARM, stage, False, rows, 0), trash_table
    )
    partitions.drop(connection, trash_table)
    if record.is_compressed:
        compressed_table = warm.compress(connection, dataset, new_record, unit, columns)
        location, leftover = warm.swap_compressed(
            connection, dataset, new_record, compressed_table, f"{trash_table}_rows"
        )
        if leftover:
            partitions.drop(connection, leftover)
        new_record = UnitRecord(unit, Tier.WARM, location, True, rows, warm.size_bytes(connection, dataset, location))
        stores.ledger.put_unit(connection, new_record)


def _filtered_relation(rows: sql.Composable, condition: sql.Composable) -> sql.Composed:
    return sql.SQL("(SELECT * FROM {} WHERE {}) AS chosen").format(rows, condition)


def _fingerprint_digest(fingerprint: Fingerprint) -> str:
    """Hash a fingerprint for the certificate."""
    return hashlib.sha256(json.dumps(fingerprint_to_json(fingerprint)).encode()).hexdigest()
