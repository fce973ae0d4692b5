"""Implement `tiering convert`, which repeats an application's data migration on the rows in the warm and cold tiers.

The user supplies the SQL expressions, because PostgreSQL's catalog does not show what a `USING` clause or a bulk UPDATE
did. schema/value_changes.py detects such migrations from hashes of sample rows. It deliberately misses some changes, so
that ordinary updates do not stop moves.

Once a migration is detected, no rows are moved until it is resolved. All moved rows therefore need the same expression,
and queries need no conversion code. The conversion is recorded first, and then each moved time range is rebuilt exactly
once. A column whose type cannot be widened gets a new Iceberg field ID, because Iceberg cannot change its type.

Rejected alternatives:

- The expression cannot be applied on every read, because DuckDB evaluates it differently than PostgreSQL, and Iceberg
  readers would not apply it.
- Event triggers need a superuser, and do not see `UPDATE`.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cache, partial

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.correction import CorrectionRequest
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.definitions.pin import drop_companions
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.install import follow_columns, install_dataset
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import readable
from tiering.lifecycle.maintenance.convert_unit import convert_unit, preview_unit
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.plan.value_changes import find_repeated_expressions
from tiering.lifecycle.retries import retry_while_moving
from tiering.lifecycle.schema import value_changes
from tiering.lifecycle.schema.columns import ColumnLayout, read_layout, record_layout
from tiering.lifecycle.schema.table_layout import read_table_layout
from tiering.lifecycle.schema.value_changes import TableEvidence, describe_changes, record_changes
from tiering.model import Column, Dataset, Kind, LakeColumn, State, Tier
from tiering.model.hints import LIFT_HOLD_HINT, RUN_AGAIN_HINT
from tiering.model.migration import REPLACED, TRUNCATED, Conversion, MigrationState
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import table_evidence, takeover
from tiering.stores.ledger.columns import known_columns, put_columns
from tiering.stores.ledger.move_details import Remedy
from tiering.stores.ledger.records import OPEN_STATES, UnitRecord
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, take_advisory_lock
from tiering.stores.postgres.conversion import ConvertedValue, RowConverter
from tiering.stores.postgres.moved_keys.cascades import list_awaited_columns
from tiering.stores.postgres.rows.children import hot_columns
from tiering.stores.postgres.time_settings import fetch_database_times

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ConvertRequest:
    """The options of `tiering convert`: the user's decision for each changed column, by name.

    `discards_rows` is None unless the table was truncated or replaced.
    """

    expressions: Mapping[str, str] = field(default_factory=dict)
    kept: Collection[str] = ()
    discarded: Collection[str] = ()
    ignored: Collection[str] = ()
    discards_rows: bool | None = None


def require_convertible(stores: Stores, dataset: Dataset) -> None:
    """Raise unless the dataset is a tiered table whose definition is unchanged since its rows were moved."""
    if not dataset.is_tiered_table:
        raise errors.BadArgument(
            "convert",
            dataset.name,
            "this dataset is not a tiered table",
            "Specify a PostgreSQL dataset whose rows Tiering moves.",
        )
    require_definition(stores, dataset)


def convert_dataset(
    stores: Stores,
    dataset: Dataset,
    request: ConvertRequest,
    now: datetime,
    actor: str,
    progress: Callable[[str, int], None] = lambda unit, total: None,
) -> list[UnitRecord]:
    """Apply a migration to a table's moved rows as the user requested, and return the time ranges that were rebuilt.

    Changes that need no decision from the user are applied too. This is safe to interrupt and repeat.

    Raises:
        BadArgument: The user's decision for a change is missing or invalid. Nothing was converted.
        HeldError, ObjectLocked, InDeepArchive: A time range cannot be rebuilt now. Nothing was converted.
    """
    require_convertible(stores, dataset)
    with begin_operation(stores, Operation.CONVERT, actor, [dataset]):
        _retire_missing_columns(stores, dataset, request.discarded)
        value_changes.require_no_open_update(stores, dataset, "convert")
        _require_no_cascade(stores, dataset, request)
        lifecycle.finish_interrupted_moves(stores, dataset, now, actor)
        evidence: TableEvidence = retry_while_moving(_record_request, stores, dataset, request, now, actor)
        layout = record_layout(stores, dataset, actor)
        state = evidence.state
        units = []
        follow_columns(stores, dataset, layout)

        if not state.conversion.is_finished:
            converter = _build_converter(_read_columns(stores, dataset)[1], state)
            _convert_waiting_rows(stores, dataset, converter)
            read_table_layout(stores, dataset).reconcile_late_guard(stores, has_unseen_rows=True)
            units = _list_pending_units(stores, dataset, converter)
            for record in units:
                read_columns = cache(partial(record_layout, stores, actor=actor))
                correction = CorrectionRequest(stores, dataset, state.conversion.number, now, actor, "", read_columns)
                read_columns(dataset)  # this may need locks, so it must precede the transactions of the rewrite
                retry_while_moving(convert_unit, correction, record.unit, converter)
                progress(record.unit.name, len(units))
            # This comes last. Until it commits, moves stay stopped, and a repeated call continues the conversion.
            state = replace(state, changes=(), conversion=replace(state.conversion, is_finished=True))
            with stores.warm.transaction("convert", dataset.name) as connection:
                table_evidence.put_state(connection, dataset.name, evidence.version, state, evidence.sample)
                append_audit(connection, actor, "convert-done", dataset.name, None, {"number": state.conversion.number})

        layout, _ = record_changes(stores, dataset)
        follow_columns(stores, dataset, layout)  # the views refuse queries during a conversion
        if request.discards_rows is not None:
            install_dataset(stores, dataset)  # a new table gets its triggers only now
        for name in {dataset.name, dataset.root.name}:  # a child's change also stops the topmost table
            for move in stores.ledger.moves(name, [State.QUARANTINED]):
                if move.awaits(Remedy.CONVERT):
                    lifecycle.release_unit(stores, move.unit, actor)
        return units


def describe_open_changes(stores: Stores, dataset: Dataset) -> str:
    """Describe the migrations of a table that have not been applied to its moved rows yet, or return "" if there are
    none.
    """
    changes = value_changes.read_change_state(stores, dataset).changes
    return ". ".join(describe_changes(dataset, read_layout(stores, dataset), changes)) if changes else ""


def preview_conversion(
    stores: Stores, dataset: Dataset, request: ConvertRequest, now: datetime
) -> tuple[list[UnitRecord], list[ConvertedValue], TimeSettings]:
    """Preview `tiering convert`: return the time ranges to rebuild, some converted values, and the time zone and date
    style.

    The errors are those of `convert_dataset`. Like any run, this updates Tiering's tables to the hot table's current
    columns. The user's decisions are not recorded.
    """
    require_convertible(stores, dataset)
    marks.require_reconciled(stores, "convert", marks.stores_of(stores, dataset))
    layout, evidence = record_changes(stores, dataset, warns=False)
    follow_columns(stores, dataset, layout)
    state, conversion, _ = _apply_answers(dataset, layout, evidence.state, request, fetch_database_times(stores.hot))
    casts = {
        column.field_id: partitions.quote_name(column.name)
        for column in layout.retyped
        if column.name not in layout.identifying
    }
    conversion = replace(conversion, expressions=casts | conversion.expressions)
    converter = _build_converter(_read_columns(stores, dataset)[1], replace(state, conversion=conversion))
    units = _list_pending_units(stores, dataset, converter) if converter.has_work else []
    if not units or conversion.discards_rows:
        return units, [], conversion.times
    newest = max(units, key=lambda record: record.unit.begin)
    if newest.tier is Tier.COLD:
        readable.require_all_readable(stores, [newest], now)
    return units, preview_unit(stores, dataset, newest, converter, layout.live), conversion.times


def prepare_return(stores: Stores, dataset: Dataset, now: datetime, actor: str) -> None:
    """Before moved rows return to the application's table, apply the pending conversions that need no decision from the
    user.

    Raise IncompatibleColumns if any change does need a decision.
    """
    layout, evidence = record_changes(stores, dataset, warns=False)
    state = evidence.state
    if not state.conversion.is_finished:
        raise errors.IncompatibleColumns("untier", dataset.name, *value_changes.describe_unfinished(dataset))
    if not all(change.is_certain for change in state.changes):
        raise errors.IncompatibleColumns("untier", dataset.name, *describe_changes(dataset, layout, state.changes))
    if _has_moved_rows(stores, dataset):
        for cause, remedy in value_changes.list_return_obstacles(dataset, layout, state):
            raise errors.IncompatibleColumns("untier", dataset.name, cause, remedy)
    if state.changes:
        convert_dataset(stores, dataset, ConvertRequest(), now, actor)


def _require_no_cascade(stores: Stores, dataset: Dataset, request: ConvertRequest) -> None:
    """Refuse to change the values by which the moved rows of a deleted row have yet to be found."""
    layout = read_layout(stores, dataset)
    columns = [*layout.retyped, *(column for column in layout.stored if column.name in request.expressions)]
    with stores.hot.transaction("convert", dataset.name, read_only=True) as connection:
        names = list_awaited_columns(connection, dataset, columns)
    if names:
        cause = f"moved rows that refer to a deleted row by {names[0]} have yet to be deleted"
        hint = (
            f"Revert the migration of that column. Run `tiering convert {dataset.name} --keep {shlex.quote(names[0])}` "
            f"and `tiering run --dataset {dataset.name}`, and then repeat the migration."
        )
        raise errors.UnfinishedChange("convert", dataset.name, cause, hint)


def _read_columns(stores: Stores, dataset: Dataset) -> tuple[str, list[LakeColumn]]:
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        return known_columns(connection, dataset.name)


def _has_moved_rows(stores: Stores, dataset: Dataset) -> bool:
    with stores.warm.transaction("inspect", dataset.name, read_only=True) as connection:
        if table_evidence.list_stored_tiers(connection, dataset.name):
            return True
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        return bool(value_changes.list_waiting_tables(connection, dataset))


def _retire_missing_columns(stores: Stores, dataset: Dataset, names: Collection[str]) -> None:
    """Record that the columns which a recreated table lacks were dropped, and not renamed."""
    try:
        record_layout(stores, dataset)
    except errors.SchemaMismatch:
        with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
            missing = set(names) - {name for _, name, _, _ in hot_columns(connection, dataset)} - set(dataset.key)
        source, columns = _read_columns(stores, dataset)
        with stores.warm.transaction("record columns of", dataset.name) as connection:
            retired = [replace(column, is_live=False) for column in columns if column.name in missing]
            put_columns(connection, dataset.name, source, retired)


def _find_ids(dataset: Dataset, names: Iterable[str], columns: Sequence[Column], noun: str) -> list[int]:
    ids = {column.name: column.field_id for column in columns if column.name not in dataset.inherited}
    for name in set(names) - ids.keys():
        raise errors.BadArgument(
            "convert",
            dataset.name,
            f"the table has no {noun} {name}",
            f"Check the name. The table's {noun}s are: {', '.join(ids) or 'none'}.",
        )
    return [ids[name] for name in names]


def _reject_inherited_columns(dataset: Dataset, names: Collection[str]) -> None:
    """Refuse to convert a parent table's time column or person ID column.

    The moved child rows contain copies of these columns. They would keep the old values, so `tiering untier` or an
    erasure would miss them.
    """
    for name in (dataset.time_column, dataset.subject):
        if name in names and dataset.children and not dataset.parent:
            cause = (
                f"the moved rows of this table's children contain a copy of {name}, which a conversion cannot change"
            )
            raise errors.BadArgument("convert", dataset.name, cause, _describe_migration_after_untier(dataset, name))


def _describe_migration_after_untier(dataset: Dataset, column: str) -> str:
    """Return advice for a migration that cannot be applied to moved rows: bring the rows back first, and then migrate.

    The migration must be reverted beforehand, because the returned rows could not be told apart from the rows that it
    has already changed.
    """
    return (
        f"If a migration has already changed {column} in the table, revert that migration. "
        f"Run `tiering convert {dataset.name} --keep {shlex.quote(column)}` and `tiering untier {dataset.root.name}`. "
        "When every row is back in the table, run the migration, so that it changes each row once. "
        f"Then run `tiering convert {dataset.name}` and `tiering untier {dataset.root.name} --resume-tiering`."
    )


def _apply_answers(
    dataset: Dataset, layout: ColumnLayout, state: MigrationState, request: ConvertRequest, times: TimeSettings
) -> tuple[MigrationState, Conversion, set[int]]:
    """Validate the options of `tiering convert`.

    Return the updated migration state, the conversion to run, and the field IDs of the columns that the user has
    decided on.
    """
    _reject_inherited_columns(dataset, request.expressions)
    ids = _find_ids(dataset, request.expressions, layout.stored, "column")
    expressions = dict(zip(ids, request.expressions.values(), strict=True))
    ignored = _find_ids(dataset, request.ignored, layout.live, "column")
    settled = {*ids, *ignored, *_find_ids(dataset, request.kept, layout.stored, "column")}
    discarded = set(_find_ids(dataset, request.discarded, layout.retired, "dropped column"))

    # An expression that only names a dropped column copies its values, so discarding that column loses nothing.
    ids_by_sql = {}
    for column in layout.stored:
        ids_by_sql[column.name] = column.field_id
        ids_by_sql[partitions.quote_name(column.name)] = column.field_id
    copied_from = {field_id: ids_by_sql[text] for field_id, text in expressions.items() if text in ids_by_sql}
    discarded |= {column.field_id for column in layout.retired if column.field_id in copied_from.values()}
    state = replace(
        state,
        discarded=state.discarded | discarded,
        copied_from=state.copied_from | copied_from,
        ignored=state.ignored.union(ignored),
    )

    last = state.conversion
    # An interrupted conversion cannot take on more columns, because its finished units are not rebuilt again.
    if not last.is_finished:
        allowed_ids = {*last.expressions, *last.retyped, *(change.field_id for change in state.changes)}
        if not expressions.keys() <= allowed_ids:
            raise errors.BadArgument("convert", dataset.name, *value_changes.describe_unfinished(dataset))
        answered = [column for column in layout.stored if column.field_id in settled.intersection(last.expressions)]
        unchanged = {column.field_id: partitions.quote_name(column.name) for column in answered}
        return state, replace(last, expressions=last.expressions | unchanged | expressions), settled

    if request.discards_rows and all(change.cause not in (TRUNCATED, REPLACED) for change in state.changes):
        hint = f"To delete rows in every tier, run `tiering delete {dataset.name} --where CONDITION`."
        raise errors.BadArgument(
            "convert",
            dataset.name,
            "--discard-rows applies only after the table was truncated or replaced, and no truncation or replacement "
            "is waiting for your decision",
            hint,
        )
    if request.discards_rows is not None:
        # A truncation or replacement is recorded as a change of field id 0.
        settled.add(0)
    is_unanswered = any(not change.is_certain and change.field_id not in settled for change in state.changes)
    if is_unanswered and not request.discards_rows:
        raise errors.BadArgument("convert", dataset.name, *describe_changes(dataset, layout, state.changes))

    for column in layout.retyped:
        if column.name in layout.identifying and column.field_id in expressions:
            cause = f"the column {column.name} identifies the moved rows, so its type and its values cannot both change"
            hint = _describe_migration_after_untier(dataset, column.name)
            raise errors.BadArgument("convert", dataset.name, cause, hint)
    # Repeating a finished command must not apply an expression such as `amount * 100` a second time.
    if repeated_ids := find_repeated_expressions(state, expressions):
        if repeated_ids != expressions.keys():
            names = ", ".join(column.name for column in layout.stored if column.field_id in repeated_ids)
            cause = f"the last conversion has already applied that expression to {names}"
            hint = "Remove that --set option. To apply an expression a second time, put it in parentheses."
            raise errors.BadArgument("convert", dataset.name, cause, hint)
        log.warning("the last conversion of %s had the same expressions, so it is not repeated", dataset.name)
        expressions = {}
    times = _choose_times(dataset, layout, settled, times)
    return state, Conversion(0, expressions, {}, bool(request.discards_rows), is_finished=False, times=times), settled


def _choose_times(dataset: Dataset, layout: ColumnLayout, settled: Set[int], times: TimeSettings) -> TimeSettings:
    """Choose the time zone and date style in which moved rows are converted.

    This is normally `times`. It is UTC if the conversion repeats a cast that, judging by the sample rows, the migration
    made in UTC.
    """
    old_columns = {column.field_id: column for column in layout.stored}
    for column in layout.retyped:
        kinds = {column.kind, old_columns[column.field_id].kind}
        has_zone_cast = Kind.TIMESTAMPTZ in kinds and len(kinds) > 1 and column.name not in layout.identifying
        if times.is_utc or not has_zone_cast or column.field_id in settled:
            continue
        if not settled:
            return TIERING_TIMES
        cause = (
            f"the migration has cast {column.name} in UTC, but your options are evaluated in {times.time_zone}, "
            "so moved rows could get different values than the rows in your table"
        )
        old_value = partitions.quote_name(column.name)
        if old_columns[column.field_id].kind is Kind.DATE:
            old_value += "::timestamp"
        option = shlex.quote(f"{column.name} = {old_value} AT TIME ZONE 'UTC'")
        raise errors.BadArgument("convert", dataset.name, cause, f"Add `--set {option}` to the command.")
    return times


def _retype_columns(
    columns: Sequence[LakeColumn], retyped: Sequence[Column]
) -> tuple[list[LakeColumn], dict[int, int]]:
    """Replace each retyped column with a new one. Return all columns, and a map from old to new field id."""
    by_id = {column.field_id: column for column in columns}
    new_ids = {}
    for new_id, column in enumerate(retyped, max(by_id) + 1):
        old = by_id[column.field_id]
        new_ids[column.field_id] = new_id
        by_id[new_id] = replace(old, field_id=new_id, pg_type=column.pg_type, initial_default=None)
        by_id[old.field_id] = replace(old, name=f"{old.name[:50]}_f{old.field_id}", is_live=False)
    return list(by_id.values()), new_ids


def _renumber[Value](values: Mapping[int, Value], new_ids: Mapping[int, int]) -> dict[int, Value]:
    return {new_ids.get(field_id, field_id): value for field_id, value in values.items()}


def _record_request(
    stores: Stores, dataset: Dataset, request: ConvertRequest, now: datetime, actor: str
) -> TableEvidence:
    """Validate the options of `tiering convert`, and save them in one transaction together with any new columns."""
    layout, evidence = record_changes(stores, dataset, warns=False)
    state, conversion, settled = _apply_answers(
        dataset, layout, evidence.state, request, fetch_database_times(stores.hot)
    )
    source, old_columns = _read_columns(stores, dataset)
    has_moved_rows = _has_moved_rows(stores, dataset)

    # A conversion that has a number is being resumed, and its columns already have their new field ids.
    retyped: list[Column] = []
    if not conversion.number:
        retyped = [column for column in layout.retyped if not (has_moved_rows and column.name in layout.identifying)]
    answered_columns = [
        replace(column, unknown_until=None) if column.field_id in settled else column for column in old_columns
    ]
    columns, new_ids = _retype_columns(answered_columns, retyped)
    conversion = replace(
        conversion,
        expressions=_renumber(conversion.expressions, new_ids),
        retyped=conversion.retyped | {new: old for old, new in new_ids.items()},
    )
    sample = [replace(row, hashes=_renumber(row.hashes, new_ids)) for row in evidence.sample]
    converter = _build_converter(columns, replace(state, conversion=conversion))
    types = {number: facts for number, facts in state.facts.types.items() if number not in converter.text_changes}
    facts = replace(state.facts, signature="", columns=_renumber(state.facts.columns, new_ids), types=types)
    state = replace(state, facts=facts, discarded=state.discarded.union(new_ids))

    if rebuilds := converter.has_work and bool(has_moved_rows or conversion.number):
        _require_rebuildable(stores, dataset, converter, now)
    with stores.warm.transaction("convert", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        take_advisory_lock(connection, Lock.COLUMNS.format(dataset.name))
        if rebuilds:
            number = conversion.number or takeover.new_move_id(connection)
            state = replace(state, conversion=replace(conversion, number=number))
            if conversion.discards_rows:
                state = replace(state, discard_number=number)
            # The copies that open moves have made still have the old values.
            for move in stores.ledger.moves(dataset.name, OPEN_STATES):
                takeover.take_leases(connection, move.unit, [move.move_id], "convert")
                takeover.reset_move(connection, move.move_id)
        else:
            state = replace(state, changes=())

        # The columns and the state were read before the lock was taken, so both are compared again.
        is_current = known_columns(connection, dataset.name)[1] == old_columns
        if not is_current or not table_evidence.put_state(connection, dataset.name, evidence.version, state, sample):
            raise errors.CommitConflict(
                "convert", dataset.name, "another run of Tiering inspected the table at the same time", RUN_AGAIN_HINT
            )
        if any(column.name in layout.identifying for column in retyped):
            drop_companions(stores, connection, dataset, is_child=bool(dataset.parent))
        put_columns(connection, dataset.name, source, columns)
        names = {
            "set": request.expressions,
            "keep": request.kept,
            "discard": request.discarded,
            "ignore": request.ignored,
        }
        details = {option: list(values) for option, values in names.items()} | {"discard_rows": request.discards_rows}
        append_audit(connection, actor, "convert", dataset.name, None, details)
    return TableEvidence(evidence.version + 1, state, sample, state)


def _build_converter(columns: Sequence[LakeColumn], state: MigrationState) -> RowConverter:
    """Build the object that converts moved rows. Dropped columns keep their defaults, because an expression may read
    them.
    """
    planned = plan_columns([(c.name, c.pg_type, False) for c in columns], {c.name: c.field_id for c in columns})
    stored = [replace(new, initial_default=old.initial_default) for new, old in zip(planned, columns, strict=True)]
    return RowConverter(stored, state.conversion, state.changes)


def _list_pending_units(stores: Stores, dataset: Dataset, converter: RowConverter) -> list[UnitRecord]:
    number = converter.conversion.number
    # The commit that replaces a unit's copy has the conversion's number, so no unit is converted twice.
    done = {
        move.unit.begin
        for move in stores.ledger.moves(dataset.name, [State.COMMITTED, State.RECLAIMED])
        if number and move.correction.number == number and move.details.superseded
    }
    changes_warm = converter.targets or converter.segment_text_ids or converter.conversion.discards_rows
    tiers = (Tier.WARM, Tier.COLD) if changes_warm else (Tier.COLD,)
    records = stores.ledger.units(dataset.name, fingerprints=False)
    return [record for record in records if record.tier in tiers and record.row_count and record.unit.begin not in done]


def _require_rebuildable(stores: Stores, dataset: Dataset, converter: RowConverter, now: datetime) -> None:
    with stores.warm.transaction("convert", dataset.name) as connection:
        converter.validate(connection, dataset.name)
    for hold in read_holds(stores, dataset).holds:
        raise errors.HeldError("convert", dataset.name, f"rows are under legal hold: {hold.reason}", LIFT_HOLD_HINT)
    cold = [record for record in _list_pending_units(stores, dataset, converter) if record.tier is Tier.COLD]
    if not converter.conversion.discards_rows:
        readable.require_all_readable(stores, cold, now)
    elif stores.objects.is_lockable():
        for record in cold:
            if (until := stores.objects.locked_until(stores.key(record.location))) and until > now:
                cause = f"the S3 file of {record.unit.name} is under object lock, so its rows cannot be deleted"
                raise errors.ObjectLocked(
                    "convert",
                    dataset.name,
                    cause,
                    "--discard-rows would delete the rows that were moved to S3, but S3 Object Lock forbids that. To "
                    "keep those rows, run the command with --keep-rows instead.",
                    until=until,
                )


def _convert_waiting_rows(stores: Stores, dataset: Dataset, converter: RowConverter) -> None:
    """Convert the rows that were taken from the application's table but are still in the hot database."""
    with stores.hot.transaction("convert", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        for parent in value_changes.list_waiting_tables(connection, dataset):
            for table in partitions.child_tables(connection, parent) or [parent]:
                converter.update_once(connection, table)
