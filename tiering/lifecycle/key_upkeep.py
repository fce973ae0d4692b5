"""Rebuild the keys of each time range whose moved rows have changed, and check the index for `tiering fsck`.

A key set records how many rows it has, and the last version of its time range that was no plain move. If either differs
from the ledger and the holding tables, the set is rebuilt from the rows. That one rule covers deletes, updates, expiry,
erasures, undo, `untier`, restores, and rows that moved before their table had guards.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.key_recording import merge_keys
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.lifecycle.schema.columns import column_aligner, read_layout
from tiering.model import Dataset, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.moved_keys import KeySet
from tiering.model.text import plural
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.unfinished import close_work, open_work
from tiering.stores.ledger.units import read_units
from tiering.stores.ledger.versions import read_key_versions
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import column_list, execute_format, fetch_value, identifier
from tiering.stores.postgres.moved_keys import index
from tiering.stores.postgres.moved_keys.index import KeyRecorder
from tiering.stores.postgres.moved_keys.triggers import gate_name
from tiering.stores.postgres.rows.constraints import outgoing_keys

log = logging.getLogger(__name__)

PURGE_ROUNDS = 5
_LOADED = "pg_temp.tiering_key_rows"


@dataclass(frozen=True, slots=True)
class _MovedRange:
    """Where the moved rows of a time range are in one snapshot, and the key sets that it has.

    Attributes:
        holding_tables: The tables of the hot database that have some of the rows, each with its count.
    """

    recorder: KeyRecorder
    record: UnitRecord | None
    holding_tables: tuple[tuple[str, int], ...]
    key_sets: tuple[KeySet, ...]

    @property
    def row_count(self) -> int:
        return sum(count for _, count in self.holding_tables) + (self.record.row_count if self.record else 0)

    @property
    def is_current(self) -> bool:
        if len(self.key_sets) != 1:
            return not (self.key_sets or self.row_count)
        [key_set] = self.key_sets
        is_complete = set(self.recorder.guards) <= set(key_set.guards) and not (key_set.is_pending or key_set.is_draft)
        return is_complete and (key_set.version, key_set.row_count) == (self.recorder.version, self.row_count)


@dataclass(slots=True)
class RebuiltKeys:
    """The number of rows whose keys were indexed again, and how many of them refer to a missing row, by foreign key."""

    row_count: int = 0
    orphan_counts: Counter[str] = field(default_factory=Counter)


def follow_moved_rows(
    stores: Stores,
    datasets: Iterable[Dataset],
    begins: Collection[datetime] | None = None,
    *,
    is_install: bool = False,
) -> RebuiltKeys:
    """Bring the keys of some datasets up to date, in all time ranges or in those that start at `begins`.

    A time range that cannot be read now keeps its old keys. That is recorded as unfinished work, which raises an alert
    until a later run has indexed it. With `is_install`, also count the rows that refer to a missing row.
    """
    result = RebuiltKeys()
    for dataset in (dataset for dataset in datasets if dataset.is_tiered_table):
        earlier_count = result.row_count
        is_complete = not _select_guarded(stores, [dataset]) or _follow(stores, dataset, begins, result, is_install)
        has_caught_up = begins is None and (is_install or result.row_count > earlier_count)
        if is_complete and not has_caught_up:
            continue
        work = UnfinishedWork(WorkKind.KEYS, dataset.name, span=None)
        with stores.warm.transaction("index the keys of", dataset.name) as connection:
            if is_complete:
                close_work(connection, work)
            else:
                open_work(connection, work, lock="")
    return result


def _follow(
    stores: Stores, dataset: Dataset, begins: Collection[datetime] | None, result: RebuiltKeys, finds_orphans: bool
) -> bool:
    """Rebuild a dataset's outdated key sets, and return whether the rows of all of them could be read."""
    is_complete = True
    for moved in _read_ranges(stores, dataset, begins):
        try:
            if not moved.is_current:
                _rebuild(stores, dataset, moved, result, finds_orphans)
        except errors.TieringError as exc:
            log.warning("The keys of %s were not indexed: %s. %s", moved.recorder.unit.name, exc.cause, exc.hint)
            is_complete = False
            if isinstance(exc, errors.StoreUnavailable):
                break
    merge_keys(stores, dataset.name)
    return is_complete


def purge_keys(stores: Stores, datasets: Iterable[Dataset]) -> None:
    """Remove every key of a row that no longer exists from the index, after an erasure.

    Raises:
        CommitConflict: A time range kept changing.
    """
    for dataset in _select_guarded(stores, datasets):
        for _ in range(PURGE_ROUNDS):
            outdated = [moved for moved in _read_ranges(stores, dataset) if moved.key_sets and not moved.is_current]
            if all([_rebuild(stores, dataset, moved, RebuiltKeys()) for moved in outdated]):  # noqa: C419  tries each
                break
        else:
            raise errors.CommitConflict("index the keys of", dataset.name, "its rows keep moving", RUN_AGAIN_HINT)
        merge_keys(stores, dataset.name, purges=True)


def outdate_keys(stores: Stores, datasets: Iterable[Dataset]) -> None:
    """Make the next `follow_moved_rows` rebuild all keys of these datasets."""
    for dataset in _select_guarded(stores, datasets):
        with stores.hot.transaction("index the keys of", dataset.name) as connection:
            index.outdate_sets(connection, dataset.name)


def check_keys(stores: Stores, dataset: Dataset, *, deep: bool) -> Iterator[FsckFinding]:
    """Yield the time ranges whose keys are outdated. With `deep`, also look up the key of every moved row."""
    ranges = _read_ranges(stores, dataset) if _select_guarded(stores, [dataset]) else []
    if outdated := [moved.recorder.unit.name for moved in ranges if not moved.is_current]:
        text = f"the keys of {plural(len(outdated), 'time range')} are outdated, such as {outdated[0]}"
        yield FsckFinding(FindingCode.OUTDATED_KEYS, dataset.name, text)
    for moved in ranges if deep else ():
        if not (moved.is_current and moved.key_sets):
            continue
        try:
            with stores.hot.transaction("check the keys of", moved.recorder.unit.name) as connection:
                relations = _open_rows(stores, connection, dataset, moved)
                count = sum(moved.recorder.count_missing(connection, moved.key_sets[0].id, rows) for rows in relations)
        except errors.NotFound, errors.CorruptCopy, errors.InDeepArchive, errors.IncompatibleColumns:
            continue  # the other checks report these
        if count and _read_ranges(stores, dataset, [moved.recorder.unit.begin]) == [moved]:
            text = f"the index of moved keys lacks {plural(count, 'key')}"
            yield FsckFinding(FindingCode.MISSING_KEYS, moved.recorder.unit.name, text)


def _select_guarded(stores: Stores, datasets: Iterable[Dataset]) -> list[Dataset]:
    if not (tables := [dataset for dataset in datasets if dataset.is_tiered_table and dataset.guard_constraints]):
        return []
    with stores.hot.transaction("inspect", "the guards", read_only=True) as connection:
        return [dataset for dataset in tables if index.has_guards(connection, dataset.name)]


def _read_ranges(stores: Stores, dataset: Dataset, begins: Collection[datetime] | None = None) -> list[_MovedRange]:
    """Describe each time range that has moved rows or keys. Rows move on to the ledger, so that is read last."""
    name = dataset.name
    with stores.hot.transaction("survey the keys of", name, read_only=True) as hot:
        recorder = index.read_recorder(hot, dataset, Unit(name, datetime.min, datetime.max), "")  # noqa: DTZ901
        if recorder is None:
            return []
        key_sets: dict[datetime, list[KeySet]] = {}
        ends = {}
        for key_set in index.read_sets(hot, name):
            key_sets.setdefault(key_set.begin, []).append(key_set)
            ends[key_set.begin] = key_set.end
        sealed = {}
        for part in partitions.list_partitions(hot, dataset, partitions.sealed_parent(name)):
            if part.begin and part.end:
                sealed[part.begin] = part.name
                ends[part.begin] = part.end
        with nullcontext(hot) if stores.is_one_database else stores.warm.snapshot("survey the keys of", name) as ledger:
            records = {record.unit.begin: record for record in read_units(ledger, name, fingerprints=False)}
            versions = read_key_versions(ledger, name, begins)
            root_records = read_units(ledger, dataset.root.name, fingerprints=False) if dataset.parent else []
        ends |= {record.unit.begin: record.unit.end for record in (*root_records, *records.values())}
        late_table = partitions.late_partition(hot, dataset) if dataset.parent else ""
        has_waiting_rows = bool(late_table) and partitions.has_rows(hot, late_table)

        ranges = []
        for begin in sorted(ends if begins is None else ends.keys() & begins):
            unit = Unit(name, begin, ends[begin])
            counts = []
            for table in filter(None, (late_table if has_waiting_rows else "", sealed.get(begin))):
                count = sql.SQL("SELECT count(*) FROM {}").format(_rows_in(table, dataset, unit))
                counts.append((table, fetch_value(hot, count)))
            record = records.get(begin)
            ranges.append(
                _MovedRange(
                    replace(recorder, unit=unit, version=versions.get(begin, "")),
                    record if record and record.tier is not Tier.EXPIRED else None,
                    tuple(counts),
                    tuple(key_sets.get(begin, ())),
                )
            )
    return ranges


def _rows_in(table: str, dataset: Dataset, unit: Unit) -> sql.Composed:
    condition = partitions.unit_condition(unit, dataset)
    return sql.SQL("(SELECT * FROM {} WHERE {}) AS held").format(identifier(table), condition)


def _rebuild(
    stores: Stores, dataset: Dataset, moved: _MovedRange, result: RebuiltKeys, finds_orphans: bool = False
) -> bool:
    """Replace the key sets of a time range with a new one. Return False if the range has changed meanwhile."""
    recorder = moved.recorder
    unit = recorder.unit
    draft_id = 0
    if moved.row_count:
        with stores.hot.transaction("index the keys of", unit.name) as connection:
            relations = _open_rows(stores, connection, dataset, moved)
            draft_id = index.create_draft(connection, recorder)
            for rows in relations:
                result.row_count += recorder.add(connection, draft_id, rows)
            if finds_orphans:
                result.orphan_counts += _count_orphans(connection, dataset, recorder, relations)
            if partitions.has_unit_partitions(connection, dataset):
                late_guard.change_moved_ranges(connection, gate_name(dataset), "+", [(unit.begin, unit.end)])
    # Rows that went from one place to another while they were read may have been missed.
    is_unchanged = False
    for present in _read_ranges(stores, dataset, [unit.begin]):
        other_sets = tuple(key_set for key_set in present.key_sets if key_set.id != draft_id)
        is_unchanged = replace(present, key_sets=other_sets) == moved
    with stores.hot.transaction("index the keys of", unit.name) as connection:
        if is_unchanged and index.replace_sets(connection, dataset.name, moved.key_sets, draft_id, moved.row_count):
            return True
        index.drop_sets(connection, dataset.name, [draft_id])
    return False


def _open_rows(stores: Stores, connection: Connection, dataset: Dataset, moved: _MovedRange) -> list[sql.Composable]:
    """Return relations with the guarded columns of a time range's moved rows. They last until the transaction ends."""
    from tiering.lifecycle.tables.stored_unit import open_stored_unit  # imports Arrow

    unit = moved.recorder.unit
    layout = read_layout(stores, dataset)
    live_columns = [column for column in layout.live if column.name in moved.recorder.columns]
    columns = tuple(column for column in layout.stored[: len(layout.live)] if column.name in moved.recorder.columns)
    align = column_aligner(connection, partitions.sealed_parent(dataset.name), live_columns)
    relations = [align(_rows_in(table, dataset, unit)) for table, _ in moved.holding_tables]
    if moved.record and moved.record.row_count:
        create = "CREATE TEMP TABLE {} ON COMMIT DROP AS SELECT {} FROM {} WITH NO DATA"
        execute_format(connection, create, _LOADED, column_list([column.name for column in columns]), dataset.hot_table)
        # Until `tiering convert` has run, the moved values of a retyped column count as PostgreSQL would cast them.
        retyped = [pair for pair in zip(columns, live_columns, strict=True) if pair[0].pg_type != pair[1].pg_type]
        for stored, _ in retyped:
            retype = "ALTER TABLE {} ALTER {} TYPE {} USING NULL"
            execute_format(connection, retype, _LOADED, sql.Identifier(stored.name), sql.SQL(stored.pg_type))
        with open_stored_unit(stores, dataset, moved.record, columns, lock_parent=True) as copy:
            copy.load_part(connection, _LOADED)
        for _, live in retyped:
            cast = "ALTER TABLE {0} ALTER {1} TYPE {2} USING {1}::{2}"
            execute_format(connection, cast, _LOADED, sql.Identifier(live.name), sql.SQL(live.pg_type))
        relations.append(identifier(_LOADED))
    return relations


def _count_orphans(
    connection: Connection, dataset: Dataset, recorder: KeyRecorder, relations: Sequence[sql.Composable]
) -> Counter[str]:
    family_tables = {member.hot_table for member in dataset.root.family}
    counts = Counter[str]()
    for key in outgoing_keys(connection, dataset.hot_table):
        if key.target in family_tables or not recorder.columns.issuperset(key.columns):
            continue
        for rows in relations:
            statement = sql.SQL("SELECT count(*) FROM (SELECT * FROM {}) moved WHERE {}")
            counts[key.name] += fetch_value(connection, statement.format(rows, key.orphan_condition("moved")))
    return counts
