"""The first step of a move from an unpartitioned table: transfer the time range's rows to a holding ("sealed") table.

Queries include the holding table from the start, so they always find each row, and an interrupted step continues where
it stopped. A row that stays locked, or that is inserted after its batch has run, is left for the next merge.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.key_recording import merge_keys, read_recorder
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.moves import passes_warm_tier
from tiering.lifecycle.planning.row_survey import movable_rows_condition
from tiering.lifecycle.rows.batches import BatchConnection, open_batches
from tiering.lifecycle.schema.table_layout import require_batches_movable
from tiering.model import State, Transition
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.text import plural
from tiering.stores.ledger.move_details import DirectExportDetails
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.takeover import mark_undone
from tiering.stores.postgres import owner_partitions, partitions, times
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, fetch, fetch_value, identifier
from tiering.stores.postgres.rows import catalog, links, sealed, transfer
from tiering.stores.postgres.rows.move_when import condition_settings
from tiering.stores.postgres.value_sizes import has_toast_data

log = logging.getLogger(__name__)

LINKED_PAIRS_MAX = 1_000_000
"""The maximum number of foreign key references within a time range, because linked rows are grouped in memory.

Each reference counts once in each direction.
"""

UNINDEXED_ROWS_MAX = 5_000_000
"""Above this row count, the holding table's primary key is created before the table is filled.

Building the index afterwards could not be throttled.
"""

BATCHES_PER_MERGE = 32
"""Each batch adds a run to the index of moved keys, and the application's inserts may have to probe every run."""

PASSES = 3
"""The maximum number of passes over a time range, to pick up rows that were locked or updated when their batch ran."""


def seal_rows(
    context: MoveContext, on_fenced: Callable[[MoveContext, Connection, str], None] = lambda *_: None
) -> MoveRecord:
    """Move a time range's rows from the application's table into a holding table, and make that table read-only.

    If there are no rows, the move is cancelled. `on_fenced` is called with the holding table's name, in the transaction
    that makes it read-only.

    Raises:
        SchemaMismatch: The table has gained a foreign key, trigger or other obstacle. No further row was moved.
        CommitConflict: The table, or all rows of the time range, stayed locked.
    """
    table = _open_sealed_table(context)
    with open_batches(context.stores, context.dataset, table, context.record.row_count) as batches:
        # The check follows `open_batches`, whose schema signature fails a batch if the table is altered afterwards.
        with batches.transaction() as connection:
            require_batches_movable(connection, context.dataset)
            if not context.dataset.parent:  # a child's keys were recorded when its rows left with their parents
                batches.members = tuple(_with_recorder(context, connection, member) for member in batches.members)
        is_complete, linked_rows = _fill_sealed_table(context, batches)
        with batches.transaction() as connection:
            is_empty = sealed.drop_if_empty(connection, context.dataset, table)
            if not is_empty:
                # If the rows violate the key, the checkpoint reports them.
                sealed.add_primary_key(connection, table, context.dataset)
                partitions.block_writes(connection, table)
                on_fenced(context, connection, table)
            size = partitions.size_bytes(connection, table)
            child_rows = _count_waiting_children(context, connection)

    # With `move_when`, rows that are linked to a waiting row wait with it, which is normal.
    if linked_rows.tied and not context.dataset.move_when:
        _report_tied_rows(context, linked_rows, is_whole_unit=is_empty and is_complete)
    if not is_empty:
        details = DirectExportDetails(is_batched=True, child_rows=child_rows)
        return context.advance_and_commit(State.SEALED, source=table, bytes_before=size, details=details)
    if not is_complete:
        cause = (
            f"the rows of this time range in {context.dataset.table} are locked by a long transaction, or a trigger "
            "prevents their deletion"
        )
        raise errors.CommitConflict(
            "seal", str(context.unit), cause, "Look for the transaction in pg_stat_activity. The move will be retried."
        )

    # No movable row is left of those that were planned. The move is cancelled, so that it creates no empty unit,
    # and the unit keeps the generation that it had before.
    with context.commit() as connection:
        context.advance(connection, State.PLANNED, row_count=0, bytes_before=0)
        mark_undone(connection, [context.record.move_id], max(1, context.unit.generation - 1))
        context.audit(connection, "cancel", transition=context.record.transition, reason="no rows were left")
    return context.stores.ledger.read_move(context.record.move_id)


def _with_recorder(
    context: MoveContext, connection: Connection, member: transfer.TransferTable
) -> transfer.TransferTable:
    recorder = read_recorder(context.stores, connection, member.dataset, context.unit)
    has_xmin = not (recorder and owner_partitions.is_hypertable(connection, member.table))
    return replace(member, recorder=recorder, has_xmin=has_xmin)


def _count_waiting_children(context: MoveContext, connection: Connection) -> dict[str, int]:
    """Count the child rows that have left their tables. If they are lost before they move, `reconcile` reports that."""
    counts = {}
    for child in () if context.dataset.parent else context.dataset.family[1:]:
        holding_table = identifier(partitions.late_partition(connection, child))
        where = times.unit_condition(context.unit, child)
        count_query = sql.SQL("SELECT count(*) FROM {} WHERE {}").format(holding_table, where)
        counts[child.name] = fetch_value(connection, count_query)
    return counts


def _report_tied_rows(context: MoveContext, rows: links.LinkedRows, *, is_whole_unit: bool) -> None:
    """Warn about rows that cannot be moved because of foreign keys. Raise SchemaMismatch if no row of the range can
    move.
    """
    names = ", ".join(key.name for key in rows.tying_keys)
    cause = (
        f"moving these rows would break references, because foreign keys connect {plural(len(rows.tied), 'row')} "
        f"with rows outside this time range: {names}"
    )
    hint = (
        f"The connected rows stay in {context.dataset.table} until you run "
        f"{links.drop_constraints_hint(rows.tying_keys)}."
    )
    if is_whole_unit and context.record.transition is Transition.HOT_TO_WARM:
        raise errors.SchemaMismatch("seal", str(context.unit), cause, hint)
    log.warning("Some rows of %s were not moved, because %s. %s", context.unit, cause, hint)


def _open_sealed_table(context: MoveContext) -> str:
    """Create the holding table for a move's rows, or reopen that of an earlier attempt. Fail if the move's lock was
    lost.
    """
    stores = context.stores
    dataset = context.dataset
    unit = context.unit
    with (
        stores.warm.transaction("seal", str(unit)) as ledger,
        stores.hot.transaction("seal", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        stores.ledger.require_lease(ledger, context.record)
        partition = partitions.find_partition(connection, dataset, partitions.sealed_parent(dataset.name), unit)
        if partition is None:
            # If the rows stay in the database after all, `finish_interrupted_moves` reverts this in the next run.
            is_bound_for_lake = passes_warm_tier(dataset, unit, context.now)
            return sealed.create_sealed(connection, dataset, unit, postpones_autovacuum=is_bound_for_lake)
        # With two databases, the previous generation's sealed table stays attached until it is retired.
        if unit.generation > 1 and partition.name != partitions.hot_partition(unit):
            raise errors.CommitConflict(
                "seal",
                str(unit),
                f"an earlier move of this time range has not yet finished, and still uses the table {partition.name}",
                RUN_AGAIN_HINT,
            )
        sealed.allow_writes(connection, partition.name)
        return partition.name


def _fill_sealed_table(context: MoveContext, batches: BatchConnection) -> tuple[bool, links.LinkedRows]:
    """Transfer a time range's rows to its holding table in batches.

    Return whether all movable rows were transferred, and the rows that are linked by foreign keys.
    """
    dataset = context.dataset
    root = batches.members[0]
    sealed_table = root.holding_table
    movable_rows = movable_rows_condition(context.dataset, context.unit)
    with batches.transaction() as connection:
        is_heap = catalog.is_heap(connection, root.table)
        # Without an index, every time range would scan the table, so one scan lists the rows' `ctid`s instead. That
        # does not work with partitions or chunks, across which a `ctid` is not unique.
        is_by_time = not is_heap or catalog.has_index(connection, root.table, [dataset.time_column])
        is_unique = partitions.unique_key_covers(connection, dataset.table, dataset.key)
    batches.may_empty_chunks = not is_heap
    batches.is_by_position = not is_by_time
    batches.has_move_when = bool(dataset.move_when)
    is_large = context.record.row_count > UNINDEXED_ROWS_MAX

    for _ in range(PASSES):
        with batches.transaction() as connection:
            # The application may insert a key again after its row has moved. The new row must then replace the sealed
            # one, which needs a primary key. An empty table fills faster without that index.
            needs_key = is_large or partitions.has_rows(connection, sealed_table)
            replaces = is_unique and needs_key and sealed.add_primary_key(connection, sealed_table, dataset)
            with condition_settings(connection, dataset):
                linked_rows = links.find_linked_rows(connection, dataset, movable_rows, pairs_max=LINKED_PAIRS_MAX)
        for groups in batches.pack_groups(linked_rows.groups):
            group_rows = transfer.ctid_condition(list(chain.from_iterable(groups)))
            _move_batch(batches, sql.SQL("{} AND {}").format(group_rows, movable_rows), is_heap, replaces)

        # An UPDATE gives a row a new `ctid`, so a pass by position can miss rows without noticing.
        is_complete = is_by_time
        if is_by_time:
            conditions = _time_conditions(context, batches, is_heap)
        else:
            conditions = _position_conditions(batches, movable_rows)
        for number, condition in enumerate(conditions, 1):
            if number % BATCHES_PER_MERGE == 0:
                for member in (member for member in batches.members if member.recorder):
                    merge_keys(context.stores, member.dataset.name)
            if not _move_batch(batches, sql.SQL("{} AND {}").format(condition, movable_rows), is_heap, replaces):
                is_complete = False
        with batches.transaction() as connection, condition_settings(connection, dataset):
            # Because of the LIMIT, the planner would prefer a sequential scan to a BRIN index.
            execute(connection, "SET LOCAL enable_seqscan = off")
            # The OFFSET discounts the rows that foreign keys tie to other units, which are expected to stay.
            leftover_query = sql.SQL("SELECT FROM {} WHERE {} OFFSET {} LIMIT 1").format(
                identifier(root.table), movable_rows, sql.Literal(len(linked_rows.tied))
            )
            if is_complete or not fetch(connection, leftover_query):
                return True, linked_rows
    return False, linked_rows


def _position_conditions(batches: BatchConnection, where: sql.Composable) -> Iterator[sql.Composable]:
    return map(transfer.ctid_condition, batches.iter_positions(batches.members[0].table, where))


def _time_conditions(context: MoveContext, batches: BatchConnection, is_heap: bool) -> Iterator[sql.Composable]:
    """Yield SQL conditions for consecutive time ranges of one batch each.

    This keeps a batch from scanning the dead index entries that earlier batches left.
    """
    table = batches.members[0].table
    time = sql.Identifier(context.dataset.time_column)
    begin, end = (times.bound_literal(context.dataset, at) for at in (context.unit.begin, context.unit.end))
    lower_bound = sql.SQL("{} >= {}").format(time, begin)
    previous_boundary = None
    nth_time_query = sql.SQL(
        "SELECT at::text FROM (SELECT {0} FROM {1} WHERE {2} ORDER BY 1 OFFSET {3} LIMIT 1) n (at)"
    )
    with batches.transaction() as connection:
        is_wide = is_heap and has_toast_data(connection, table)
    while True:
        in_unit = sql.SQL("{} AND {} < {}").format(lower_bound, time, end)
        count = batches.count_fitting_rows(table, in_unit) if is_wide else batches.size
        with batches.transaction() as connection:
            query = nth_time_query.format(time, identifier(table), in_unit, sql.Literal(count))
            boundary = fetch_value(connection, query)
        if boundary is None:
            yield lower_bound
            return
        before, equal, since, after = (
            sql.SQL("{} {} {}").format(time, sql.SQL(sign), sql.Literal(boundary)) for sign in ("<", "=", ">=", ">")
        )
        # If the boundary has not advanced, more rows share this time than fit into a batch.
        if boundary == previous_boundary:
            yield from _position_conditions(batches, equal) if is_heap else [equal]
            lower_bound = after
        else:
            yield sql.SQL("{} AND {}").format(lower_bound, before)
            lower_bound = since
        previous_boundary = boundary


def _move_batch(batches: BatchConnection, where: sql.Composable, is_heap: bool, replaces: bool) -> bool:
    """Transfer one batch of rows to the holding table, and return whether it is certain that no row was skipped.

    The result is always False for a table with child tables or linked rows, whose batches always skip locked rows.
    """
    members = batches.members

    def take_unlocked_rows(connection: Connection) -> int:
        # Skipping locked rows needs unique `ctid`s. Without them, the whole batch is left to the next pass.
        unlocked_rows = transfer.lock_free_rows(connection, members, where) if is_heap else sql.SQL("false")
        # The links are read after the rows are locked, because the locks block new references to them.
        if batches.has_links:
            tied_rows = links.find_linked_rows(connection, batches.dataset, unlocked_rows).tied
            unlocked_rows = sql.SQL("{} AND NOT {}").format(unlocked_rows, transfer.ctid_condition(tied_rows))
        return transfer.move_rows_out(connection, members, unlocked_rows, replaces=replaces)

    # Old rows are rarely locked, so first try a single statement without SKIP LOCKED.
    if len(members) == 1 and not batches.has_links:
        with suppress(errors.CommitConflict):
            batches.run(lambda connection: transfer.move_rows_out(connection, members, where, replaces=replaces))
            return True
    # If the conflict was with a table lock or a migration, and not a row lock, this raises it again.
    batches.run(take_unlocked_rows)
    return False
