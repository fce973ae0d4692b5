"""Find the reopened rows of a table, return their child rows to the hot tier, and remove the moved versions.

The child rows return because a waiting row stays with its children. Otherwise a cascading delete would miss them, and
they would expire while their parent waits. The parent's moved version is removed last, so that the run after a crash
finds the reopened row again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from io import BytesIO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.correction import UnitSelection
from tiering.lifecycle.lake import lake_file
from tiering.lifecycle.lake.rewrite import open_rewrite, write_verified_file
from tiering.lifecycle.move_context import MoveContext, fingerprint_relation, require_equal_fingerprints
from tiering.lifecycle.planning.row_survey import movable_rows_condition
from tiering.lifecycle.reopen.removal import OPERATION, RemovalEffects, Reopening
from tiering.lifecycle.schema.columns import record_layout
from tiering.lifecycle.schema.value_changes import require_converted
from tiering.lifecycle.tables import merge
from tiering.lifecycle.tables.cold_matches import find_positions, select_positions
from tiering.lifecycle.tables.hot_to_warm import create_stage
from tiering.lifecycle.tables.stored_rows import rows_by_keys
from tiering.lifecycle.tables.stored_unit import ColdCopy, WarmCopy, open_stored_unit
from tiering.lifecycle.untier.obstacles import find_untier_obstacles
from tiering.model import Column, Dataset, State, Tier, Unit
from tiering.model.migration import ChangeKind
from tiering.policy.obstacles import reject_blocking
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import MoveRecord, UnitRecord, is_same_copy
from tiering.stores.ledger.units import read_unit
from tiering.stores.postgres import inventory, partitions, times
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    column_list,
    execute,
    execute_format,
    fetch_value,
    identifier,
    map_errors,
)
from tiering.stores.postgres.matching import read_row_filter
from tiering.stores.postgres.rows import links
from tiering.stores.postgres.rows.children import columns_equal, foreign_key
from tiering.stores.postgres.rows.move_when import condition_settings, waits_condition
from tiering.stores.postgres.rows.transfer import copy_rows_back, ctid_condition
from tiering.stores.postgres.temp_tables import create_empty_temp_table, create_temp_table

KEYS_MAX = 50_000
"""The most reopened rows of one time range that are handled at once, because their keys are kept in memory."""

_KEYS = "pg_temp.reopened_keys"
_CANDIDATES = "pg_temp.reopened_candidates"

StoredCopy = ColdCopy | WarmCopy
Keys = set[bytes]
"""The keys of some rows, each as a line in PostgreSQL's COPY text format."""


class TableReopening(Reopening):
    """Removes the moved versions of a table's reopened rows."""

    def hash_waiting_keys(self, unit: Unit) -> str:
        """Return a text that changes if a row of this time range starts or stops waiting."""
        statement = sql.SQL("SELECT concat(count(*), '/', sum(hashtextextended(ROW({})::text COLLATE \"C\", 0))) {}")
        with (
            self.stores.hot.transaction("search", unit.name, read_only=True) as connection,
            condition_settings(connection, self.dataset),
        ):
            waiting_rows = self._select_waiting(connection, unit)
            return str(fetch_value(connection, statement.format(column_list(self.dataset.key), waiting_rows)))

    def search_and_remove(self, unit: Unit) -> bool:
        """Remove the moved versions of a time range's waiting rows. Return True if there were none."""
        has_none = True
        while (record := self._read_record(self.dataset, unit)) and (keys := self._find_reopened_keys(record)):
            has_none = False
            with self.changing(unit):
                if self.dataset.children:
                    keys = self._return_children(unit, keys)
                if keys:
                    self.remove(self.dataset, record, keys, _RowRemoval())
            if len(keys) < KEYS_MAX:
                break
        return has_none

    def _select_waiting(self, connection: Connection, unit: Unit) -> sql.Composable:
        """Return the FROM and WHERE clauses for the rows that fail `move_when`, or that a foreign key holds back."""
        dataset = self.dataset
        waits = waits_condition(dataset)
        if tied_rows := links.find_linked_rows(connection, dataset, movable_rows_condition(dataset, unit)).tied:
            waits = sql.SQL("({} OR {})").format(waits, ctid_condition(tied_rows))
        clauses = sql.SQL("FROM {} WHERE {} AND {}")
        return clauses.format(identifier(dataset.table), times.unit_condition(unit, dataset), waits)

    def _read_record(self, member: Dataset, unit: Unit) -> UnitRecord | None:
        record = self.stores.ledger.unit(member.name, unit.begin)
        self.require_at_rest(member, replace(unit, dataset=member.name))
        return record if record and record.tier is not Tier.EXPIRED else None

    def _live_columns(self, member: Dataset) -> tuple[Column, ...]:
        layout = record_layout(self.stores, member, self.owner)
        live_ids = {column.field_id for column in layout.require_compatible()}
        return tuple(column for column in layout.stored if column.field_id in live_ids)

    def _open_copy(
        self, copies: ExitStack, member: Dataset, record: UnitRecord, columns: tuple[Column, ...]
    ) -> StoredCopy:
        # After a migration that changed values, equal keys need not mean the same row.
        require_converted(self.stores, member, tuple(ChangeKind), OPERATION)
        return copies.enter_context(open_stored_unit(self.stores, member, record, columns))

    def _find_reopened_keys(self, record: UnitRecord) -> Keys:
        dataset = self.dataset
        key_columns = tuple(column for column in self._live_columns(dataset) if column.name in dataset.key)
        with ExitStack() as copies:
            # The file is downloaded first, so that the application's table is not locked meanwhile.
            copy = self._open_copy(copies, dataset, record, key_columns)
            with self.stores.hot.transaction("search", record.unit.name) as connection:
                with condition_settings(connection, dataset):
                    waiting_rows = self._select_waiting(connection, record.unit)
                    waiting_keys = sql.SQL("SELECT {} {}").format(column_list(dataset.key), waiting_rows)
                    create_temp_table(connection, _KEYS, waiting_keys)
                _load_candidates(connection, copy, _KEYS, dataset.key)
                reopened = rows_by_keys(dataset, identifier(_KEYS), _CANDIDATES, are_listed=True)
                return _read_keys(connection, dataset, reopened + sql.SQL(" LIMIT {}").format(sql.Literal(KEYS_MAX)))

    def _return_children(self, unit: Unit, keys: Keys) -> Keys:
        """Move the child rows of reopened rows from the warm and cold tiers to the application's tables.

        A child row that the application has inserted again keeps its values. Return the keys whose row still exists.
        """
        stores = self.stores
        # A subscriber that has kept the moved child rows would stop at their duplicates.
        reject_blocking(OPERATION, unit.name, find_untier_obstacles(stores, self.dataset, [unit]))
        children = self.dataset.family[1:]
        records = {child.name: record for child in children if (record := self._read_child_record(child, unit))}
        # A trigger would take the returning rows for new ones, and might book them a second time.
        with stores.hot.transaction("inspect", unit.name, read_only=True) as connection:
            for child in children:
                reject_blocking(OPERATION, unit.name, inventory.find_insert_triggers(connection, child))
        with ExitStack() as stack:
            copies = {
                child.name: self._open_copy(stack, child, records[child.name], self._live_columns(child))
                for child in children
                if child.name in records
            }
            with stores.warm.transaction(OPERATION, unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as ledger:
                # A merge that committed now would take newer versions of the child rows than those in `copies`.
                for child in children:
                    child_unit = replace(unit, dataset=child.name)
                    is_moving = takeover.block_moves(ledger, child_unit, OPERATION) is not None
                    record = records.get(child.name)
                    if is_moving or (record and not is_same_copy(read_unit(ledger, child_unit), record)):
                        raise errors.LeaseHeld(OPERATION, unit.name, f"a move of {child.name} has begun")
                with stores.hot.transaction(OPERATION, unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                    moved_keys = _insert_children(connection, self.dataset, keys, copies)
        for child in reversed(children):
            if moved_keys.get(child.name):
                self.remove(child, records[child.name], moved_keys[child.name], _RowRemoval())
        return moved_keys[self.dataset.name]

    def _read_child_record(self, child: Dataset, unit: Unit) -> UnitRecord | None:
        for begin, end in self.stores.ledger.unit_bounds(child.name):
            if begin < unit.end and unit.begin < end and (begin, end) != (unit.begin, unit.end):
                cause = f"the rows of {child.name} are grouped into other time ranges than their parent rows"
                hint = f"Run `tiering untier {self.dataset.name}` for that time range."
                raise errors.PermanentError(OPERATION, unit.name, cause, hint)
        return self._read_record(child, unit)


def _insert_children(
    connection: Connection, root: Dataset, keys: Keys, copies: Mapping[str, StoredCopy]
) -> dict[str, Keys]:
    """Insert the moved descendants of the rows with these keys into the application's tables.

    Return, for each child dataset, the keys that its moved copy has for these rows, and for `root` the keys that were
    found in its table.
    """
    _load_keys(connection, root, root.table, keys)
    parents = "pg_temp.reopened_parents"
    listed = sql.SQL("SELECT r.* FROM {} r JOIN {} k ON {} FOR KEY SHARE OF r").format(
        identifier(root.table), identifier(_KEYS), columns_equal("r", root.key, "k")
    )
    create_temp_table(connection, parents, listed)
    moved_keys = {root.name: _read_keys(connection, root, identifier(parents))}

    # The rows pass through the children's late tables, from which `copy_rows_back` takes them with their parents.
    selected: dict[str, sql.Composable] = {root.name: identifier(parents)}
    for child in root.family[1:]:
        assert child.parent is not None
        late_table = partitions.late_partition(connection, child)
        key = foreign_key(connection, child)
        link = columns_equal("c", [*key.columns, child.time_column], "p", [*key.referenced, child.parent.time_column])
        with_parent = sql.SQL("(SELECT * FROM {} c WHERE EXISTS (SELECT FROM {} p WHERE {}))")
        parent_rows = selected[child.parent.name]
        selected[child.name] = with_parent.format(identifier(late_table), parent_rows, link)
        if copy := copies.get(child.name):
            references = sql.SQL("SELECT * FROM (SELECT {} FROM {} p) renamed ({})")
            create_temp_table(
                connection, _KEYS, references.format(column_list(key.referenced), parent_rows, column_list(key.columns))
            )
            _load_candidates(connection, copy, late_table, key.columns)
            moved_rows = with_parent.format(identifier(_CANDIDATES), parent_rows, link) + sql.SQL(" moved")
            names = column_list([column.name for column in copy.columns])
            insert = "INSERT INTO {0} ({1}) SELECT {1} FROM {2} ON CONFLICT DO NOTHING"
            execute_format(connection, insert, late_table, names, moved_rows)
            moved_keys[child.name] = _read_keys(connection, child, moved_rows)
    # The parent rows themselves are skipped, because their table has them.
    sources = {name: name for name, _, _ in partitions.described_columns(connection, parents)}
    copy_rows_back(connection, identifier(parents), root, sources, {})
    return moved_keys


class _RowRemoval(RemovalEffects):
    def rewrite_unit(self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord) -> tuple[MoveRecord, int]:
        stores = context.stores
        dataset = context.dataset
        columns = context.stored_columns()
        context = context.with_record(context.advance_and_commit(State.SEALED, bytes_before=old_copy.size_bytes))
        removed_rows = create_stage(context, partitions.stage_table(context.unit, "late"))
        with open_stored_unit(stores, dataset, old_copy, columns) as copy, removed_rows.transaction() as connection:
            _load_keys(connection, dataset, removed_rows.table, target.keys)
            _load_candidates(connection, copy, removed_rows.table, dataset.key)
            count = execute(
                connection,
                sql.SQL("INSERT INTO {0} ({1}) SELECT {1} FROM {2}").format(
                    identifier(removed_rows.table),
                    column_list([column.name for column in columns]),
                    rows_by_keys(dataset, identifier(_CANDIDATES), _KEYS, are_listed=True),
                ),
            )
        rewrite = _rewrite_file if old_copy.tier is Tier.COLD else _rewrite_table
        return rewrite(context, old_copy, removed_rows.table, count), count

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        merge.retire_table(context, connection, partitions.stage_table(context.unit, "late"), "late")
        return merge.replace_unit_copy(context, connection, old_copy)


def _rewrite_file(context: MoveContext, old_copy: UnitRecord, removed_table: str, _: int) -> MoveRecord:
    subject = str(context.unit)
    columns = context.stored_columns()
    with open_rewrite(context, old_copy, columns) as rewrite:
        all_rows = rewrite.expected
        with closing(context.stores.warm.connect(f"rewrite {subject}")) as connection, map_errors(OPERATION, subject):
            positions = find_positions(connection, rewrite, removed_table)
        record = write_verified_file(context, rewrite, rewrite.without_rows(select_positions(positions)))
    removed = fingerprint_relation(context.stores.warm, identifier(removed_table), context.dataset, columns, subject)
    require_equal_fingerprints(f"{subject} (remaining and removed rows)", all_rows, rewrite.expected + removed)
    return record


def _rewrite_table(context: MoveContext, old_copy: UnitRecord, removed_table: str, removed_count: int) -> MoveRecord:
    subject = str(context.unit)
    columns = context.stored_columns()
    select_kept = partial(rows_by_keys, context.dataset, table=removed_table, are_listed=False)
    stage, row_count = merge.stage_kept_rows(context, old_copy, select_kept)
    if row_count:  # rows that the old copy has lost stay in the count, so that `fsck` still finds the loss
        row_count = max(row_count, old_copy.row_count - removed_count)
    merge.analyze_stage(stage)
    context = context.with_record(context.advance_and_commit(State.COPIED, target=stage.table, row_count=row_count))
    all_rows, kept, removed = (
        fingerprint_relation(context.stores.warm, relation, context.dataset, columns, subject)
        for relation in (lake_file.warm_relation(context, columns), identifier(stage.table), identifier(removed_table))
    )
    require_equal_fingerprints(f"{subject} (remaining and removed rows)", all_rows, kept + removed)
    return context.mark_verified()


def _load_candidates(connection: Connection, copy: StoredCopy, like: str, names: Sequence[str]) -> None:
    """Fill `_CANDIDATES` with the moved rows that may equal a row of `_KEYS` in the columns `names`."""
    create_empty_temp_table(connection, _CANDIDATES, like, [column.name for column in copy.columns])
    narrow = read_row_filter(connection, _KEYS, [column for column in copy.columns if column.name in names])
    copy.load_part(connection, _CANDIDATES, narrow)
    execute_format(connection, "ANALYZE {}", _CANDIDATES)


def _load_keys(connection: Connection, dataset: Dataset, like: str, keys: Set[bytes]) -> None:
    create_empty_temp_table(connection, _KEYS, like, dataset.key)
    lines = BytesIO(b"".join(key + b"\n" for key in keys))
    with connection.cursor() as cursor:
        cursor.copy_expert(sql.SQL("COPY {} FROM STDIN").format(identifier(_KEYS)), lines)
    execute_format(connection, "ANALYZE {}", _KEYS)


def _read_keys(connection: Connection, dataset: Dataset, relation: sql.Composable) -> Keys:
    lines = BytesIO()
    with connection.cursor() as cursor:
        cursor.copy_expert(
            sql.SQL("COPY (SELECT {} FROM {}) TO STDOUT").format(column_list(dataset.key), relation), lines
        )
    return set(lines.getvalue().splitlines())
