"""One transaction of a repair in production: check the rows, write them, and read them back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model.repair import RowState
from tiering.repair.plan import TableShape, TriggerChoice, describe_triggers
from tiering.repair.stores.rows import SelectedRow, batch_relation, find_rows
from tiering.repair.stores.triggers import count_writes, suppress_triggers
from tiering.stores.postgres.connection import column_list, execute, execute_format, identifier
from tiering.stores.postgres.hypertables.compressed_writes import has_compressed_chunks, prepare_write
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.stores.postgres.liveness import limit_blocking
from tiering.stores.postgres.rows.children import columns_equal
from tiering.stores.postgres.sequences import advance_sequences
from tiering.stores.postgres.time_settings import database_times

_REFUSALS = (
    psycopg2.IntegrityError,
    psycopg2.errors.RaiseException,
    psycopg2.errors.ObjectNotInPrerequisiteState,
)


class KeysTaken(errors.AlreadyExists):
    """Another session has inserted a row with the key of a missing row since the repair compared the table."""


class WrongOutcome(errors.VerificationError):
    """The repair must stop, because further writes would produce wrong data.

    The error's `cause` consists of whole sentences, and includes the remedy.
    """


@dataclass(frozen=True, slots=True)
class RowBatch:
    """Rows to write to one table. They are either all missing from production, or all changed there."""

    shape: TableShape
    rows: Sequence[SelectedRow]

    @property
    def is_update(self) -> bool:
        """Whether the rows exist in production and need an UPDATE, rather than an INSERT."""
        return self.rows[0].today is not None


@dataclass(frozen=True, slots=True)
class WritePlan:
    """The rows that a repair writes to production in one transaction, and the checks on that transaction.

    Attributes:
        steps: The batches of rows, grouped into steps that are written in order. The missing rows of one step may refer
            to each other.
        watched_tables: The tables to which no trigger may write.
        is_whole: Whether the transaction contains all rows of the repair. Triggers may then update a watched table,
            because all rows are read back and checked.
        parents: The rows that the written rows refer to. A parent's value that equals the backup's must not change,
            because such a total already includes the restored rows.
    """

    steps: Sequence[Sequence[RowBatch]]
    triggers: TriggerChoice = field(default_factory=TriggerChoice)
    watched_tables: Sequence[str] = ()
    is_whole: bool = False
    parents: Sequence[RowBatch] = ()

    @property
    def batches(self) -> list[RowBatch]:
        """The batches of all steps, in order."""
        return [batch for step in self.steps for batch in step]

    @property
    def subject(self) -> str:
        """The name of the first table that is written, for use in error messages."""
        return self.batches[0].shape.name

    def side_effect_error(self, effect: str) -> WrongOutcome:
        """Build the error which says that the fired triggers had the unwanted `effect`."""
        names = describe_triggers(self.triggers.fired) or "a trigger"
        cause = f"Firing {names} {effect}, so that transaction was rolled back. Use `--suppress`, or `--into`."
        return WrongOutcome("repair", self.subject, cause)


def write_rows_back(connection: Connection, plan: WritePlan) -> list[dict[int, RowState]]:
    """Write the rows that are unchanged in production since the comparison. Return each batch's new row states.

    A row to update that is no longer in the table is left out of the result. After an error, the caller must roll back.

    Raises:
        RowsRefused: A row violates a constraint, or a trigger rejects it.
        KeysTaken: A row that was missing has been inserted by another session.
        WrongOutcome: A trigger has changed a written row, changed a parent's value that matched the backup, or written
            to one of the plan's `watched_tables`.
    """
    tables = {batch.shape.name for batch in plan.batches}
    disabled = [trigger for trigger in plan.triggers.disabled if trigger.table in tables]
    execute(connection, "SET CONSTRAINTS ALL DEFERRED")
    if not plan.triggers.fired:
        execute(connection, "SET LOCAL tiering.moving = 'on'")
    try:
        with suppress_triggers(connection, disabled):
            # All rows are checked before any is written, or the work of our triggers would pass for somebody else's.
            results, due_steps = _claim_rows(connection, plan)
            counts = {table: count_writes(connection, table) for table in plan.watched_tables}
            intact_values = [_find_intact_values(connection, batch) for batch in plan.parents]
            written: list[RowBatch] = []
            for step in due_steps:
                _write_step(connection, step)
                written += step
                _require_only_own_writes(connection, plan, counts, written)  # before a default row causes a conflict
    except _REFUSALS as exc:
        # The detail quotes values, and a trigger's message may. They would reach logs that no erasure follows.
        is_trigger = isinstance(exc, psycopg2.errors.RaiseException)
        cause = "a trigger raises an error" if is_trigger else str(exc.diag.message_primary)
        raise errors.RowsRefused(
            "repair", plan.subject, cause, "PostgreSQL's log contains the trigger's error message."
        ) from None
    _require_only_own_writes(connection, plan, counts, written)  # the deferred triggers have run by now
    for batch in written:
        _require_stored(connection, plan, batch)
    for batch, values in zip(plan.parents, intact_values, strict=True):
        if names := sorted({name for _, name in values - _find_intact_values(connection, batch)}):
            raise plan.side_effect_error(f"changes {', '.join(names)} of {batch.shape.name} from its earlier value")
    for batch in written:  # last, because a rollback does not undo it
        if not batch.is_update:
            keys = batch_relation(batch.shape.columns, batch.rows, batch.shape.key)
            is_inserted = sql.SQL("({0}) IN (SELECT {0} FROM {1})").format(column_list(batch.shape.key), keys)
            advance_sequences(connection, batch.shape.name, batch.shape.name, is_inserted)
    # The caller asks the ledger's server before the commit. If that hangs, this server releases the locks.
    limit_blocking(connection, may_wait=False)
    return results


def _claim_rows(connection: Connection, plan: WritePlan) -> tuple[list[dict[int, RowState]], list[list[RowBatch]]]:
    """Lock the rows that a repair will update, and check that nobody has changed them since the comparison.

    Return the state that each row will have after the write, and the plan's steps without the rows that have changed.
    """
    results = []
    due_steps = []
    for step in plan.steps:
        due_batches = []
        for batch in step:
            shape = batch.shape
            relation = _lockable_relation(connection, batch) if batch.is_update else identifier(shape.name)
            found_rows = find_rows(connection, shape, relation, batch.rows, locks=batch.is_update)
            if found_rows and not batch.is_update:
                raise KeysTaken(
                    "repair", shape.name, "another session inserted one of the missing rows during the repair"
                )
            present = {number: digests for number, digests, _ in found_rows}
            due_rows = [row for row in batch.rows if present.get(row.number) == row.today]
            states = dict.fromkeys(present, RowState.OVERTAKEN)
            results.append(states | {row.number: RowState.WRITTEN for row in due_rows})
            if due_rows:
                due_batches.append(RowBatch(shape, due_rows))
        due_steps.append(due_batches)
    return results, due_steps


def _segment_conditions(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow]) -> list[sql.Composable]:
    is_selected = sql.SQL("EXISTS (SELECT FROM {} WHERE {})").format(
        batch_relation(shape.columns, rows, shape.key), columns_equal("t", shape.key, "b")
    )
    return prepare_write(connection, shape.name, "t", is_selected, shape.key)


def _lockable_relation(connection: Connection, batch: RowBatch) -> sql.Composable:
    """Decompress a batch's rows if necessary, and return a relation in which they can be locked.

    TimescaleDB cannot lock compressed rows.
    """
    shape = batch.shape
    if not has_compressed_chunks(connection, shape.name):
        return identifier(shape.name)
    conditions = _segment_conditions(connection, shape, batch.rows)
    for segments in conditions:
        # This changes no row, but the planner cannot know that, so the segments are decompressed.
        template = "UPDATE {0} t SET {1} = {1} WHERE {2} AND random() < 0"
        execute_format(connection, template, shape.name, sql.Identifier(shape.compared[0]), segments)
    is_decompressed = sql.SQL(" OR ").join([sql.SQL("false"), *conditions])
    return sql.SQL("{} t WHERE {}").format(identifier(shape.name), is_decompressed)


def _write_step(connection: Connection, batches: Sequence[RowBatch]) -> None:
    inserts = []
    for batch in batches:
        if batch.is_update:
            _update_rows(connection, batch.shape, batch.rows)
        else:
            inserts.append(_insert_statement(batch.shape, batch.rows))
    if not inserts:
        return
    # Foreign keys are checked at the end of a statement, so a cycle passes even if they are not deferrable.
    statement = inserts.pop()
    if parts := [sql.SQL(f"part_{number} AS ({{}})").format(insert) for number, insert in enumerate(inserts)]:
        statement = sql.SQL("WITH {} {}").format(sql.SQL(", ").join(parts), statement)
    bypass_guard(connection)  # it cannot search the lake, where the comparison has found no row with these keys
    with database_times(connection):
        execute(connection, statement)


def _insert_statement(shape: TableShape, rows: Sequence[SelectedRow]) -> sql.Composed:
    names = [column.name for column in shape.columns if not column.is_generated]
    insert = sql.SQL("INSERT INTO {0} ({1}) OVERRIDING SYSTEM VALUE SELECT {1} FROM {2}")
    return insert.format(identifier(shape.name), column_list(names), batch_relation(shape.columns, rows, names))


def _update_rows(connection: Connection, shape: TableShape, rows: Sequence[SelectedRow]) -> None:
    update = sql.SQL("UPDATE {} t SET ({}) = ROW({}) FROM {} WHERE {}").format(
        identifier(shape.name),
        column_list(shape.compared),
        column_list(shape.compared, "b"),
        batch_relation(shape.columns, rows, [*shape.key, *shape.compared]),
        columns_equal("t", shape.key, "b"),
    )
    for segments in _segment_conditions(connection, shape, rows):
        with database_times(connection):
            execute_format(connection, "{} AND {}", update, segments)


def _require_only_own_writes(
    connection: Connection, plan: WritePlan, before: Mapping[str, tuple[int, int]], written: Sequence[RowBatch]
) -> None:
    inserted = Counter[str]()
    replaced = Counter[str]()
    for batch in written:
        own_counts = replaced if batch.is_update else inserted
        own_counts[batch.shape.name] += len(batch.rows)
    for table, (added_before, changed_before) in before.items():
        added, changed = count_writes(connection, table)
        if added - added_before > inserted[table]:
            raise plan.side_effect_error(f"adds rows to {table}, beside those that return")
        if changed - changed_before > replaced[table] and not plan.is_whole:
            raise plan.side_effect_error(f"changes rows of {table}, which is being repaired")


def _find_intact_values(connection: Connection, batch: RowBatch) -> set[tuple[int, str]]:
    """Return (row number, column name) for each value in production that equals the backup's value."""
    shape = batch.shape
    earlier_digests = {row.number: row.digests for row in batch.rows}
    intact_values = set()
    for number, digests, _ in find_rows(connection, shape, identifier(shape.name), batch.rows):
        values = zip(shape.compared, earlier_digests[number], digests, strict=True)
        intact_values |= {(number, name) for name, earlier, today in values if earlier == today}
    return intact_values


def _require_stored(connection: Connection, plan: WritePlan, batch: RowBatch) -> None:
    shape = batch.shape
    found_rows = find_rows(connection, shape, identifier(shape.name), batch.rows)
    stored = {number: digests for number, digests, _ in found_rows}
    for row in batch.rows:
        if row.number not in stored:
            raise plan.side_effect_error(f"skips rows of {shape.name}")
        values = zip(shape.compared, row.digests, stored[row.number], strict=True)
        if names := [name for name, earlier, today in values if earlier != today]:
            raise plan.side_effect_error(f"changes {', '.join(names)} of {shape.name}")
