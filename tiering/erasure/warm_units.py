"""Erase people's rows from a warm-tier table, which holds the moved rows of one time range (a unit).

A small table is rebuilt without those rows, verified by checksum, and swapped in. Rebuilding a large table would take
too long and write too much WAL, so its rows are deleted in place. The deletion uses short transactions, each of which
also updates Tiering's recorded row count.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.erasure.holds import require_no_hold
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import DataSubject, RunningErasures
from tiering.erasure.stores import postgres as erasure_postgres
from tiering.erasure.stores.heaps import pin_heap
from tiering.erasure.stores.postgres import (
    PersonTable,
    bind_people,
    erasure_condition,
    remove_rows,
)
from tiering.lifecycle import require_equal_fingerprints
from tiering.lifecycle.plan import plan_columns
from tiering.lifecycle.schema import unguard_emptied_unit, warm_columns
from tiering.lifecycle.tables import swap_warm
from tiering.model import Dataset, Fingerprint, Tier, Unit
from tiering.model.versions import ERASURE
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.records import UnitRecord, fingerprint_to_json
from tiering.stores.ledger.takeover import delete_unit, reset_for_erasure
from tiering.stores.ledger.units import append_audit, read_units
from tiering.stores.opening import Stores
from tiering.stores.postgres import fingerprint as postgres_fingerprint
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, column_list, execute, identifier
from tiering.stores.warm.segments import Segments

REBUILT_ROWS_MAX = 100_000


def erase_from_unit(
    stores: Stores,
    dataset: Dataset,
    record: UnitRecord,
    table: PersonTable,
    locator: RowLocator,
    erasures: RunningErasures,
    actor: str,
) -> None:
    """Erase the people in `erasures` from the warm table of one time range. If no rows remain, drop the table."""
    if table.has_positions and (table.heap.is_large or record.row_count > REBUILT_ROWS_MAX):
        _erase_in_place(stores, dataset, record, table, locator.list_scopes(stores.warm, table), erasures, actor)

        # The rewritten segments have new positions, and may still have rows of the locator's other people.
        if table.is_compressed:
            locator.forget_table(stores.warm, table)
    else:
        _rebuild_warm_unit(stores, dataset, record, table, erasures, actor)


def _take_unit(stores: Stores, connection: Connection, dataset: Dataset, record: UnitRecord) -> bool:
    """Lock the warm table of a time range for an erasure, and reset any unfinished move of that range.

    Return False if another process has changed the time range meanwhile. The erasure's next pass then finds the rows in
    their new location.
    """
    unit = record.unit
    partitions.lock_table(connection, record.location, "ACCESS EXCLUSIVE")
    require_no_hold(stores, connection, dataset, [unit.begin])
    reset_for_erasure(connection, unit.dataset, unit.begin)
    return record in read_units(connection, unit.dataset, unit.begin)


def _erase_in_place(
    stores: Stores,
    dataset: Dataset,
    record: UnitRecord,
    table: PersonTable,
    scopes: Sequence[sql.Composable],
    erasures: RunningErasures,
    actor: str,
) -> None:
    unit = record.unit
    people = list(erasures)
    rows_before = record.row_count
    for scope in scopes:
        with stores.warm.transaction("erase", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            pin_heap(connection, table.heap)
            if not _take_unit(stores, connection, dataset, record):
                return

            bind_people(connection, table.column, people)
            if table.is_compressed:
                counts = _erase_from_segments(connection, dataset, table, people, scope)
            else:
                counts = remove_rows(connection, dataset, table, people, (), scope)

            record = replace(record, row_count=record.row_count - counts.total(), fingerprint=None)
            stores.ledger.put_unit(connection, record, ERASURE)
            for person, count in counts.items():
                details = {"erasure": erasures[person].erasure_id, "rows": count}
                append_audit(connection, actor, "erase-rows", dataset.name, unit.begin, details)

            is_emptied = record.row_count <= 0 and not partitions.has_rows(connection, table.name)
            if is_emptied:
                _remove_unit(stores, connection, dataset, record, _trash_name(unit, erasures))
            if is_emptied or scope is scopes[-1]:
                details = {"rows_before": rows_before, "rows_after": record.row_count}
                for erasure in erasures.values():
                    erasure_ledger.record_outcome(connection, erasure.erasure_id, table.name, details)
        if is_emptied:
            unguard_emptied_unit(stores, dataset, unit)
            return


def _erase_from_segments(
    connection: Connection, dataset: Dataset, table: PersonTable, people: Sequence[DataSubject], scope: sql.Composable
) -> Counter[DataSubject]:
    """Remove the people's rows from the compressed segments within `scope`, and return the count per person.

    A checksum verifies that exactly the other rows remain in those segments.
    """
    columns = warm_columns(connection, dataset.name)
    segments = Segments(table.name, dataset, columns)
    condition = erasure_condition(dataset, table, people)
    positions = erasure_postgres.locate_segments(connection, table, scope)
    counts = erasure_postgres.count_by_person(connection, table, segments.restrict(positions), condition, people)
    other_rows = _filtered_relation(segments.restrict(positions), sql.SQL("({}) IS NOT TRUE").format(condition))
    expected = postgres_fingerprint.fingerprint(connection, other_rows, columns, dataset.key)
    new_positions = erasure_postgres.filter_segments(connection, dataset, table, columns, condition, positions)
    after = postgres_fingerprint.fingerprint(connection, segments.restrict(new_positions), columns, dataset.key)
    require_equal_fingerprints(table.name, expected, after)
    return counts


def _trash_name(unit: Unit, erasures: RunningErasures) -> str:
    erasure_id = min(erasure.erasure_id for erasure in erasures.values())
    return f"tier_trash.{unit.dataset}_{unit.slug}_e{erasure_id}"


def _remove_unit(
    stores: Stores, connection: Connection, dataset: Dataset, record: UnitRecord, trash_table: str
) -> None:
    partitions.drop(connection, stores.warm_tables.take(connection, dataset, record, trash_table))
    delete_unit(connection, record.unit, ERASURE)


def _rebuild_warm_unit(
    stores: Stores, dataset: Dataset, record: UnitRecord, table: PersonTable, erasures: RunningErasures, actor: str
) -> None:
    """Replace the warm table of one time range with a verified copy that lacks the people's rows, atomically."""
    warm = stores.warm_tables
    unit = record.unit
    with stores.warm.transaction("erase", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if not _take_unit(stores, connection, dataset, record):
            return

        parent = partitions.warm_parent(dataset.name)
        columns = warm_columns(connection, dataset.name)
        rows = warm.relation(connection, dataset, record, columns)
        people = list(erasures)
        bind_people(connection, table.column, people)
        condition = erasure_condition(dataset, table, people)
        before = postgres_fingerprint.fingerprint(
            connection, _filtered_relation(rows, sql.SQL("true")), columns, dataset.key
        )
        erased_part = postgres_fingerprint.fingerprint(
            connection, _filtered_relation(rows, condition), columns, dataset.key
        )
        counts = {people[0]: erased_part.row_count}
        if len(people) > 1:
            counts = erasure_postgres.count_by_person(connection, table, rows, condition, people)

        stage = partitions.stage_table(unit, "erased")
        partitions.drop(connection, stage)
        partitions.create_like(connection, stage, parent, unit, dataset)
        listed = column_list([c.name for c in columns])

        # Unlike NOT, IS NOT TRUE keeps the rows for which the condition is NULL.
        insert = sql.SQL("INSERT INTO {0} ({1}) SELECT {1} FROM {2} WHERE ({3}) IS NOT TRUE")
        execute(connection, insert.format(identifier(stage), listed, rows, condition))
        after = postgres_fingerprint.fingerprint(connection, identifier(stage), columns, dataset.key)
        require_equal_fingerprints(str(unit), before - erased_part, after)

        # Rows that the old table has lost stay in the count, so that `fsck` still finds the loss.
        row_count = max(after.row_count, record.row_count - erased_part.row_count)
        _swap_warm_table(stores, connection, dataset, record, stage, row_count, _trash_name(unit, erasures))
        details = {
            "before": _fingerprint_digest(before),
            "after": _fingerprint_digest(after),
            "rows_before": before.row_count,
            "rows_after": after.row_count,
        }
        for person, erasure in erasures.items():
            erasure_ledger.record_outcome(connection, erasure.erasure_id, record.location, details)
            audit_details = {"erasure": erasure.erasure_id, "rows": counts[person]}
            append_audit(connection, actor, "erase-rebuild", dataset.name, unit.begin, audit_details)
    if not after.row_count:
        unguard_emptied_unit(stores, dataset, unit)


def _swap_warm_table(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    record: UnitRecord,
    stage: str,
    rows: int,
    trash_table: str,
) -> None:
    warm = stores.warm_tables
    unit = record.unit
    columns = plan_columns(partitions.described_columns(connection, stage))
    if rows == 0:
        _remove_unit(stores, connection, dataset, record, trash_table)
        partitions.drop(connection, stage)
        return
    new_record = swap_warm(
        stores, connection, dataset, record, UnitRecord(unit, Tier.WARM, stage, False, rows, 0), trash_table, ERASURE
    )

    # The old table has the people's rows, so it does not stay in the trash for an undo.
    partitions.drop(connection, trash_table)
    if record.is_compressed:
        compressed_table = warm.compress(connection, dataset, new_record, unit, columns)
        location, leftover = warm.swap_compressed(
            connection, dataset, new_record, compressed_table, f"{trash_table}_rows"
        )
        if leftover:
            partitions.drop(connection, leftover)
        new_record = UnitRecord(unit, Tier.WARM, location, True, rows, warm.size_bytes(connection, dataset, location))
        stores.ledger.put_unit(connection, new_record, ERASURE)


def _filtered_relation(rows: sql.Composable, condition: sql.Composable) -> sql.Composed:
    return sql.SQL("(SELECT * FROM {} WHERE {}) AS chosen").format(rows, condition)


def _fingerprint_digest(fingerprint: Fingerprint) -> str:
    """Return the SHA-256 hash of a table's row count and column checksums, to show in the erasure certificate."""
    return hashlib.sha256(json.dumps(fingerprint_to_json(fingerprint)).encode()).hexdigest()
