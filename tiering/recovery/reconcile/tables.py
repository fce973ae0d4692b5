"""Correct Tiering's metadata about a PostgreSQL table after a restore or a failover, for `tiering reconcile`.

The application writes to the hot database, so that database's state is taken as the truth. If the hot and warm tiers
share a database, the metadata is at the same point in time, and only the files on S3 can differ. With two databases,
the hot database may be newer or older than the metadata.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from functools import partial
from typing import IO

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle import MoveContext, install_dataset, kind_of
from tiering.lifecycle.plan import HOT_POSTGRES, NEW_LEDGER, UndoPlan, find_overlaps, has_updated_rows
from tiering.lifecycle.schema import (
    initial_defaults,
    is_dropped,
    read_layout,
    read_table_layout,
    table_layout_of,
)
from tiering.lifecycle.tables import copy_rows, find_lost_units
from tiering.model import Column, Dataset, LakeColumn, Tier, Unit
from tiering.model.text import plural
from tiering.model.versions import Cause, Change
from tiering.policy.spans import EARLIEST, LATEST, unit_bounds
from tiering.recovery.plan.range_facts import RangePlan, Step
from tiering.recovery.plan.reconcile import LakeObject, find_renumbered_column, parse_hot_trash
from tiering.recovery.reconcile import files, missing, reopened, steps
from tiering.recovery.reconcile.run import LOCK_WAIT_MS, RETURNED_ROWS_ACTION, ReconcileRun, SavedRows
from tiering.recovery.reconcile.survey import RangeSurvey
from tiering.recovery.stores.postgres import count_rows, trash_tables
from tiering.stores.arrow.types import read_file_fields
from tiering.stores.ledger.columns import column_history, known_columns, put_columns
from tiering.stores.ledger.records import MoveRecord, TrashStore, UnitRecord
from tiering.stores.ledger.takeover import forget_open_move
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import map_errors
from tiering.stores.postgres.late_rows import return_rows
from tiering.stores.postgres.rows.children import count_child_rows
from tiering.upgrade.readers.released_history import select_late_ranges


class TableReconcileRun(ReconcileRun):
    """Corrects Tiering's metadata about one PostgreSQL table after a restore, and recovers misplaced rows."""

    hot_store = HOT_POSTGRES

    @staticmethod
    def exists(stores: Stores, dataset: Dataset) -> bool:
        """Return whether a dataset's PostgreSQL table exists, or Tiering has recorded that the table was dropped.

        Raise NotFound if the table is missing without such a record, although the dataset has Parquet files on S3.
        """
        if is_dropped(stores, dataset):
            return True
        table = partitions.hot_parent(dataset)
        with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
            has_table = partitions.relation_exists(connection, table)
        if not has_table and any(stores.objects.list(f"lake/{dataset.name}/")):
            hint = "Create the table and run `tiering install`, then reconcile again."
            raise errors.NotFound(
                "reconcile", dataset.name, f"the dataset has moved rows on S3, but {table} does not exist", hint
            )
        return has_table

    def repair(self, survey: RangeSurvey) -> dict[datetime, RangePlan]:
        """Apply the plan of each time range, and return the plans."""
        objects = survey.objects
        plans = {begin: survey.plan(begin) for begin in survey.unsettled}
        changed = [begin for begin, plan in plans.items() if plan.step is not Step.KEEP]
        # A new ledger must have the files' field ids before the warm tables are created and the files are read.
        if not self.dry_run and any(divergence.token == NEW_LEDGER.token for divergence in self.found):
            files.seed_columns(self, [file for begin in plans for file in objects.unknown_objects(begin)])
        for begin in changed:
            if plans[begin].step is Step.REVERT_UNTIER:
                steps.revert_untier(survey, begin, plans[begin])
            elif plans[begin].step is Step.DROP:
                _drop_copy(survey, begin, plans[begin])
        retired = _retired_tables(self, plans.values())
        if (retired or changed) and not self.dry_run:
            install_dataset(self.stores, self.dataset)

        # A hot database that was restored has partitions again for units that the ledger has as warm or cold.
        _convert_to_late_rows(self, set(self.units) - set(self.moving))
        _resolve_overlaps(self)
        for begin in changed:
            if plans[begin].step not in (Step.REVERT_UNTIER, Step.DROP):
                plans[begin] = _replace_copy(survey, begin)
        for begin, plan in plans.items():
            steps.report_doubt(survey, survey.unit(begin), plan)
        for record in find_lost_units(self.stores, self.units.values()):
            text = f"{record.location} was dropped or emptied; restore it from a backup under this name"
            self.report_loss(record.unit, record.row_count, text)

        row_count = sum(record.row_count for record in self.units.values() if not objects.is_missing(record))
        if self.is_ahead(HOT_POSTGRES):
            # The abandoned history may have committed these rows' moves without retiring their sealed tables.
            row_count += _count_rows(self, partitions.sealed_parent(self.dataset.name))
        _return_retired_rows(self, retired, plans)
        for plan in plans.values():
            reopened.restore_removed_versions(self, plan, partial(reopened.insert_missing_rows, self))
        _keep_delete_trash(self)
        missing.compare_row_counts(survey, row_count + self.given_back)

        if self.found:
            # An update records its trash before it has a row for it, and its undo needs the record in either case.
            waiting_items = self.stores.ledger.trash(self.dataset.name)
            of_updates = {item.location for item in waiting_items if has_updated_rows(item.location)}
            for store, database in ((TrashStore.HOT, self.stores.hot), (TrashStore.WARM, self.stores.warm)):
                with database.transaction("list", "trashed tables", read_only=True) as connection:
                    self.correct_trash(store, trash_tables(connection).__contains__, of_updates)
        if changed and not self.dry_run:
            install_dataset(self.stores, self.dataset)  # an object may have brought a column
        if not self.dry_run and not is_dropped(self.stores, self.dataset):
            has_unseen_rows = bool(changed) or not self.stores.is_one_database
            layout = read_table_layout(self.stores, self.dataset)
            layout.reconcile_late_guard(self.stores, has_unseen_rows=has_unseen_rows)
        return plans

    def list_unknown_saved_rows(self) -> dict[datetime, SavedRows]:
        """Find the tables in the hot database that unrecorded moves, deletes and updates kept for undo."""
        saved: dict[datetime, SavedRows] = defaultdict(SavedRows)
        for name in _list_trash_tables(self):
            if (TrashStore.HOT, name) in self.trashed:
                continue
            if origin := parse_hot_trash(self.dataset, name):
                saved[origin[1].begin].move_ids.add(origin[0])
            elif origin := _parse_correction_trash(self.dataset, name):
                saved[origin[1].begin].correction_ids.add(origin[0])
        return saved

    def count_unmoved_rows(self, unit: Unit) -> int:
        """Count a time range's rows in the hot table and in the tables that wait to be moved."""
        parents = partitions.hot_parent(self.dataset), partitions.sealed_parent(self.dataset.name)
        return sum(_count_rows(self, parent, unit) for parent in parents)

    def reserve_columns(self, lake_object: LakeObject, file: IO[bytes]) -> None:
        """Record a Parquet file's unknown columns as dropped, so that new columns cannot reuse their field IDs."""
        ids = {column.name: column.field_id for column in self.stored_columns()}
        with self.stores.warm.transaction("read columns of", self.dataset.name, read_only=True) as connection:
            history = column_history(connection, self.dataset.name)
        # A file keeps the name from before a rename, which a later column may have.
        unrecorded_names = {}
        for number, field in read_file_fields(file).items():
            if not any(number == field_id and text.startswith(f"{field.name} ") for field_id, text in history):
                unrecorded_names[number] = field.name
        if renumbered := find_renumbered_column(unrecorded_names, ids):
            raise errors.SchemaMismatch(
                "read",
                lake_object.location,
                f"the table has column {renumbered} under another field id (internal column number) than this Parquet "
                "file",
                "Check that the hot table has the columns that it had when this file was written, in the same order.",
            )

        added = []
        for number, name, pg_type in lake_object.columns:
            if number not in ids.values():
                # The name is shortened so that it fits PostgreSQL's limit for identifiers together with the suffix.
                unique_name = f"{name[:50]}_f{number}" if name in ids else name
                added.append(LakeColumn(number, unique_name, pg_type, 0, is_live=False))
        if not added:
            return
        with self.transaction() as connection:
            put_columns(connection, self.dataset.name, known_columns(connection, self.dataset.name)[0], added)

    def set_aside_warm(self, connection: Connection, unit: Unit, old: UnitRecord) -> None:
        """Detach a time range's table from the warm tier, and keep it until the cleanup job deletes it."""
        table = self.stores.warm_tables.take(connection, self.dataset, old, self.trash_name(connection, unit))
        self.put_in_trash(connection, unit, TrashStore.WARM, table, partitions.size_bytes(connection, table))

    def take_back_warm(self, untier: MoveRecord, change: Change) -> bool:
        """Reattach the warm table that `tiering untier` had set aside; return False if that table no longer exists."""
        stores = self.stores
        unit = untier.unit
        table = next((item for item in stores.ledger.trash(unit.dataset) if item.move_id == untier.move_id), None)
        if table and self.report_repair(unit, "is warm again, as it was before it was untiered"):
            with self.transaction() as connection:
                forget_open_move(connection, unit)
                context = MoveContext(stores, self.dataset, untier, self.now, self.actor)
                plan = UndoPlan(
                    UnitRecord(unit, Tier.HOT, "", is_compressed=False, row_count=0, size_bytes=0), copy=table
                )
                record = kind_of(self.dataset).undo.reinstate(context, connection, plan, unit)
                stores.ledger.put_unit(connection, record, change)
            self.reload_unit(unit)
        return table is not None


def _resolve_overlaps(run: ReconcileRun) -> None:
    """Resolve overlapping time ranges, by queueing the newer range's rows to be merged into the older range.

    A hot database that is restored to a time before an edit of the policy's `unit` has partitions with other bounds
    than the moved ranges.
    """
    name = run.dataset.name
    with run.stores.hot.transaction("survey", name, read_only=True) as connection:
        parts = {
            (part.begin, part.end)
            for part in partitions.list_hot_and_sealed(connection, run.dataset)
            if part.begin and part.end
        }
    units = {(record.unit.begin, record.unit.end): record for record in run.units.values()}
    strays = {bounds for pair in find_overlaps([*parts, *units]) for bounds in pair} - units.keys()
    for bounds in strays:
        run.forget_open_move(Unit(name, *bounds))
    _convert_to_late_rows(run, {begin for begin, _ in strays})

    for bounds in select_late_ranges(find_overlaps(units), lambda at: unit_bounds(at, run.dataset.unit)):
        record = units[bounds]
        if record.tier is not Tier.EXPIRED and not run.dry_run:
            columns = read_layout(run.stores, run.dataset).live
            with closing(run.stores.hot.connect("reconcile")) as hot, map_errors("reconcile", record.unit.name):
                _return_rows(run, hot, copy_rows(run.stores, hot, run.dataset, record, run.now), columns)
                hot.commit()
        # The hot database commits first. After a crash in between, the rows are in both places and none is lost.
        run.replace_unit(
            record.unit,
            None,
            "its rows became late rows (rows that wait to be merged with the moved rows), because it "
            "overlapped an older time range",
            Change(Cause.REPLACE),
        )


def _drop_copy(survey: RangeSurvey, begin: datetime, plan: RangePlan) -> None:
    unit = survey.unit(begin)
    steps.report_doubt(survey, unit, plan)
    if begin in survey.run.units:
        survey.run.replace_unit(unit, None, "has no moved rows any more", Change(Cause.REPLACE))


def _replace_copy(survey: RangeSurvey, begin: datetime) -> RangePlan:
    """Put the copy that a time range's plan names into use, or else what is left of its rows. Return the plan."""
    run = survey.run
    plan = steps.switch_copy(survey, begin)
    record = run.units.get(begin)
    if plan.step is Step.DROP:
        _drop_copy(survey, begin, plan)
    elif plan.step is Step.FALL_BACK and record:
        # Hot rows are the unit's own only if the database is from before its move. Otherwise they are late rows.
        row_count = _count_rows(run, partitions.hot_parent(run.dataset), record.unit) if plan.was_hot else 0
        make_hot = partial(run.replace_unit, record.unit, None, "is hot again")
        missing.handle_lost_object(run, survey.objects, record, row_count, make_hot)
    return plan


def _count_rows(run: ReconcileRun, table: str, unit: Unit | None = None) -> int:
    """Count the rows of a table in the hot database, optionally within one time range; 0 if the table is missing."""
    with run.stores.hot.transaction("count", table, read_only=True) as connection:
        where = partitions.unit_condition(unit, run.dataset) if unit else None
        if run.dataset.parent and table == run.dataset.table:
            if is_dropped(run.stores, run.dataset):
                return count_rows(connection, partitions.late_partition(connection, run.dataset), where)
            return count_child_rows(connection, run.dataset, where)
        return count_rows(connection, table, where) if partitions.relation_exists(connection, table) else 0


def _convert_to_late_rows(run: ReconcileRun, begins: set[datetime]) -> None:
    """Queue the rows of these time ranges' hot partitions to be merged with the rows that were already moved.

    The rows go to the partition for late rows, whose contents take precedence over moved copies. `begins` has the start
    of each time range.
    """
    name = run.dataset.name
    with run.stores.hot.transaction("survey", name, read_only=True) as connection:
        parts = [part for part in partitions.list_hot_and_sealed(connection, run.dataset) if part.begin in begins]
    for part in parts:
        unit = Unit(name, part.begin or EARLIEST, part.end or LATEST)
        if not run.report_repair(unit, f"the rows of {part.name} became late rows"):
            continue
        # The name is recorded before the table gets it, so a crash cannot leave trash that the ledger does not know.
        with run.transaction() as connection:
            trash = run.trash_name(connection, unit)
            run.put_in_trash(connection, unit, TrashStore.HOT, trash)
        columns = read_layout(run.stores, run.dataset).live
        with run.stores.hot.transaction("reconcile", unit.name, lock_timeout_ms=LOCK_WAIT_MS) as hot:
            parent = partitions.parent_table(hot, part.name) or ""
            table_layout_of(hot, run.dataset).lock_for_detach(hot, parent)
            partitions.detach(hot, parent, part.name)
            partitions.drop_foreign_keys(hot, part.name)
            _return_rows(run, hot, part.name, columns)
            partitions.rename_table(hot, part.name, trash)


def _list_trash_tables(run: ReconcileRun) -> list[str]:
    with run.stores.hot.transaction("list", "trashed tables", read_only=True) as connection:
        return sorted(trash_tables(connection))


def _parse_correction_trash(dataset: Dataset, table: str) -> tuple[int, Unit] | None:
    return parse_hot_trash(dataset, table, "deleted") or parse_hot_trash(dataset, table, "updated")


def _returned_move_ids(plans: Iterable[RangePlan]) -> set[int]:
    move_ids: set[int] = set()
    for plan in plans:
        move_ids.update(plan.returned_move_ids, *(version.returned_move_ids for version in plan.repeats))
    return move_ids


def _retired_tables(run: ReconcileRun, plans: Iterable[RangePlan]) -> list[tuple[int, Unit, str]]:
    """List the old tables in the hot database that the ledger does not know or that the plans need, newest first.

    Each item is (move ID, time range, table name).
    """
    needed_ids = _returned_move_ids(plans)
    retired_tables = []
    for name in _list_trash_tables(run):
        origin = parse_hot_trash(run.dataset, name)
        if origin and ((TrashStore.HOT, name) not in run.trashed or origin[0] in needed_ids):
            retired_tables.append((*origin, name))
    return sorted(retired_tables, reverse=True)


def _return_retired_rows(
    run: ReconcileRun, retired: Sequence[tuple[int, Unit, str]], plans: Mapping[datetime, RangePlan]
) -> None:
    """Copy the rows that the plans need from these tables back to the hot table, and schedule the tables' cleanup."""
    needed_ids = _returned_move_ids(plans.values())
    for _, unit, _ in retired:
        # The open move would retire its rows under a name that the abandoned history has already used.
        run.forget_open_move(unit)
    if not run.dry_run:
        # Repeated for the units that were just taken back, and for those whose retired rows are about to return.
        returning_begins = {unit.begin for move_id, unit, _ in retired if move_id in needed_ids}
        _convert_to_late_rows(run, (set(run.units) - set(run.moving)) | returning_begins)
    # The latest table comes first, and keys that are already there are skipped, so a row's newest version wins.
    for move_id, unit, table in retired:
        _restore_retired_rows(run, unit, table, is_needed=move_id in needed_ids)


def _keep_delete_trash(run: ReconcileRun) -> None:
    """Schedule the cleanup of tables that unrecorded deletes and updates kept for undo. Their rows are not restored."""
    for name in _list_trash_tables(run):
        origin = None if (TrashStore.HOT, name) in run.trashed else _parse_correction_trash(run.dataset, name)
        if origin and run.report_repair(origin[1], f"kept {name} for two weeks"):
            with run.transaction() as connection:
                run.put_in_trash(connection, origin[1], TrashStore.HOT, name)


def _restore_retired_rows(run: ReconcileRun, unit: Unit, table: str, *, is_needed: bool) -> None:
    """Schedule the cleanup of a table that a move had set aside, first copying its rows back if `is_needed`."""
    record = run.units.get(unit.begin)
    is_needed = is_needed and not (record and record.tier is Tier.EXPIRED and run.has_expired(unit))
    count = _count_rows(run, table) if is_needed else 0
    run.given_back += count
    text = f"took {plural(count, 'row')} back from {table}" if count else f"kept {table} for two weeks"
    if not run.report_repair(unit, text):
        return
    if count:
        columns = read_layout(run.stores, run.dataset).live
        with run.stores.hot.transaction("reconcile", table, lock_timeout_ms=LOCK_WAIT_MS) as hot:
            _return_rows(run, hot, table, columns)
    # The table is recorded only after its rows are back. Until then, the next run finds it and copies them again.
    with run.transaction() as connection:
        run.put_in_trash(connection, unit, TrashStore.HOT, table)
        append_audit(
            connection, run.actor, RETURNED_ROWS_ACTION, unit.dataset, unit.begin, {"table": table, "row_count": count}
        )


def _return_rows(run: ReconcileRun, hot: Connection, table: str, columns: Sequence[Column]) -> None:
    column_names = {name for name, _, _ in partitions.described_columns(hot, table)}
    sources = {column.name: column.name for column in columns if column.name in column_names}
    return_rows(hot, table, run.dataset, sources, initial_defaults(columns))
