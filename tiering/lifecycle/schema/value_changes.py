"""Detect migrations that changed a hot table's values, from its catalog entries and a sample of its rows.

Until such a change is resolved, no row is moved out of or back into the table, so all moved rows need the same
conversion (maintenance/convert.py). The detection rules are in plan/value_changes.py.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.plan.value_changes import (
    BULK_ROWS_MIN,
    Successors,
    TableComparison,
    find_predecessor,
    find_text_change,
    spans_days,
)
from tiering.lifecycle.schema.columns import ColumnLayout, column_aligner, read_layout, record_layout, warm_columns
from tiering.lifecycle.schema.dropped_tables import find_lost_columns
from tiering.lifecycle.schema.guards import guard_truncation
from tiering.model import Column, Dataset, State, Tier
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.migration import (
    LOST,
    REKEYED,
    REPLACED,
    TRUNCATED,
    ChangeKind,
    MigrationState,
    SampledRow,
    TableFacts,
    ValueChange,
)
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.stores.ledger import table_evidence as ledger
from tiering.stores.ledger.columns import identify_columns, relabel_initial_default, table_identity, without_timeline
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, table_facts
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute_format, fetch, identifier
from tiering.stores.postgres.rows.catalog import count_pages
from tiering.stores.postgres.rows.children import with_inherited_columns
from tiering.stores.postgres.time_survey import SMALL_PAGES_MAX

log = logging.getLogger(__name__)

GUIDE = "See docs/reference/changes.md#migrations."


@dataclass(frozen=True, slots=True)
class TableEvidence:
    """A table's recorded state and sample rows, from which migrations are detected. `version` detects concurrent
    updates.
    """

    version: int
    state: MigrationState
    sample: list[SampledRow]
    recorded_state: MigrationState
    """The state that the ledger has, from which `state` was derived."""
    is_blind: bool = False
    """Whether the role may not read the sample, so that every rewritten column counts as changed."""


def read_change_state(stores: Stores, dataset: Dataset) -> MigrationState:
    """Return what Tiering last recorded about a table's migrations, including changes not yet applied to the moved
    rows.
    """
    with stores.warm.transaction("read evidence of", dataset.name, read_only=True) as connection:
        return ledger.read_state(connection, dataset.name)[1]


def is_altered(stores: Stores, dataset: Dataset, state: MigrationState) -> bool:
    """Return whether the catalog has changed since a state was recorded. It reads no row of the table."""
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        return table_facts.read_signature(connection, dataset) != state.facts.signature


def is_sample_rewritten(stores: Stores, dataset: Dataset, lock_timeout_ms: int | None = None) -> bool:
    """Return whether so many of the sampled rows have been written that an UPDATE may have been a migration.

    This fetches at most 100 rows by their addresses.
    """
    if not dataset.table:
        return False
    with stores.warm.transaction("read evidence of", dataset.name, read_only=True) as connection:
        sample = ledger.read_sample(connection, dataset.name) or []
    if len(sample) < BULK_ROWS_MIN:
        return False
    with stores.hot.transaction("sample", dataset.name, read_only=True, lock_timeout_ms=lock_timeout_ms) as connection:
        return table_facts.count_written_rows(connection, dataset, sample) >= BULK_ROWS_MIN


def inspect_table(
    stores: Stores, dataset: Dataset, layout: ColumnLayout, lock_timeout_ms: int | None = None
) -> TableEvidence:
    """Compare the hot table with its recorded state and sample, and return their updated versions. Read-only.

    Raises:
        CommitConflict: the table is locked, or no longer has this layout.
    """
    with stores.warm.transaction("read evidence of", dataset.name, read_only=True) as connection:
        version, state = ledger.read_state(connection, dataset.name)
        recorded_state = state
        sample = ledger.read_sample(connection, dataset.name) if version else []
        has_policy_columns = {c.name for c in layout.live}.issuperset(dataset.key)
        is_blind = sample is None
        sample = sample or []
        if layout.is_dropped or not state.conversion.is_finished or not has_policy_columns:
            return TableEvidence(version, state, sample, recorded_state)
        horizon = ledger.read_horizon(connection, dataset.root.name)
        tiers = ledger.list_stored_tiers(connection, dataset.name)

    with stores.hot.transaction("sample", dataset.name, read_only=True, lock_timeout_ms=lock_timeout_ms) as connection:
        # The lock keeps a migration from altering the table between the catalog reads and the sample.
        execute_format(connection, "LOCK TABLE ONLY {} IN ACCESS SHARE MODE", dataset.hot_table)
        own_columns, identity = identify_columns(connection, dataset.hot_table)
        present_columns = with_inherited_columns(connection, dataset, own_columns)
        if [column[1:3] for column in present_columns] != [(c.name, c.pg_type) for c in layout.live]:
            raise errors.CommitConflict(
                "sample",
                dataset.hot_table,
                "the table was altered while Tiering was reading a sample of its rows",
                RUN_AGAIN_HINT,
            )
        identity = without_timeline(identity)
        facts = table_facts.read_facts(connection, dataset, identity, layout.stored)
        if state.lost or state.facts.identity not in ("", identity) or state.facts.signature != facts.signature:
            state = _with_lost_columns(stores, connection, dataset, layout, state)
        sealed_identity = without_timeline(table_identity(connection, partitions.sealed_parent(dataset.name)))
        facts = replace(facts, sealed_identity=sealed_identity)
        columns = [column for column in layout.live if column.field_id in facts.columns]
        was_retyped = any(change.kind is ChangeKind.TYPE for change in state.changes)
        uses_time = all(column.name != dataset.time_column for column in layout.retyped)
        sampler = table_facts.RowSampler(connection, dataset, columns, uses_time)
        has_moved_rows = bool(tiers or list_waiting_tables(connection, dataset))

        new_sample = []
        pairs = []
        if is_blind or not sampler.is_allowed():
            sample = []
        elif horizon or has_moved_rows:
            # Every run comes here. Unless it was altered, a large table keeps its sample, and is not searched for
            # written rows that are too few to be evidence.
            is_unaltered = (facts.signature, identity) == (state.facts.signature, state.facts.identity)
            is_routine = is_unaltered and count_pages(connection, dataset.hot_table) > SMALL_PAGES_MAX
            if has_moved_rows or is_routine:
                finder = replace(sampler, uses_time=uses_time and not was_retyped)
                pairs = finder.find(sample, BULK_ROWS_MIN if is_routine else 1)
            new_sample = [row for _, row in pairs]
            if not (is_routine and horizon == state.horizon and _is_representative(dataset, new_sample)):
                new_sample = sampler.draw(horizon)

        # Without moved rows there is nothing to convert, so the present table becomes the baseline.
        if not has_moved_rows:
            discarded = frozenset(column.field_id for column in layout.retired)
            state = replace(state, facts=facts, horizon=horizon, changes=(), discarded=discarded)
            return TableEvidence(version, state, new_sample, recorded_state)

        new_columns = [column for column in columns if sample and column.field_id not in state.facts.columns]
        watches_updates = bool(dataset.table) and spans_days(dataset.root, sample)
        are_rows_gone = watches_updates and uses_time and not was_retyped and len(pairs) <= len(sample) / 10
        comparison = TableComparison(
            state,
            facts,
            layout.stored,
            retyped={column.field_id for column in layout.retyped},
            key=dataset.key,
            sample_size=len(sample),
            pairs=pairs,
            default_hashes={c.field_id: table_facts.hash_initial_default(connection, c) for c in new_columns},
            watches_updates=watches_updates,
            referring_columns=table_facts.read_referring_columns(connection, dataset),
            is_blind=is_blind,
            successors=_read_successors(sampler, state, facts, sample) if are_rows_gone else None,
        )
    state = _next_state(stores, dataset, comparison, has_lake_files=Tier.COLD in tiers)
    return TableEvidence(version, replace(state, horizon=horizon), new_sample, recorded_state, is_blind)


def _read_successors(
    sampler: table_facts.RowSampler, state: MigrationState, facts: TableFacts, sample: Sequence[SampledRow]
) -> Successors | None:
    """Sample a table whose sampled rows are gone. Return None if that can be no evidence of a migration."""
    dataset = sampler.dataset
    key_ids = {column.field_id for column in sampler.columns if column.name in dataset.key}
    if len(sample) < BULK_ROWS_MIN or key_ids & state.ignored:
        return None
    # After a rewrite or a replacement, missing rows have other explanations.
    if (facts.file_number, facts.identity) != (state.facts.file_number, state.facts.identity):
        return None
    # New times can be before the horizon.
    return Successors(dataset.root, sample, sampler.draw(None))


def _with_lost_columns(
    stores: Stores, hot: Connection, dataset: Dataset, layout: ColumnLayout, state: MigrationState
) -> MigrationState:
    """Add a change for each of the table's columns whose moved values were dropped together with their type."""
    field_ids = [column.field_id for column in layout.live if column.field_id in state.facts.columns]
    lost_ids = state.lost | _find_lost_columns(stores, hot, dataset, field_ids)
    changes = [ValueChange(ChangeKind.VALUES, field_id, LOST) for field_id in sorted(lost_ids)]
    return replace(state, changes=(*state.changes, *changes), lost=frozenset())


def _find_lost_columns(stores: Stores, hot: Connection, dataset: Dataset, field_ids: Collection[int]) -> set[int]:
    lost_ids = find_lost_columns(hot, dataset, field_ids)
    if not stores.is_one_database:
        with stores.warm.transaction("inspect", dataset.name, read_only=True) as warm:
            lost_ids |= find_lost_columns(warm, dataset, field_ids)
    return lost_ids


def record_lost_columns(stores: Stores, dataset: Dataset) -> None:
    """Record which columns of the moved rows were lost when the application dropped the table and its types.

    Call this before the columns are added again, which would hide the loss.
    """
    field_ids = read_change_state(stores, dataset).facts.columns
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        lost_ids = _find_lost_columns(stores, connection, dataset, field_ids)
    # `put_state` is a compare-and-swap, which fails if another process has recorded a state meanwhile.
    while lost_ids:
        with stores.warm.transaction("record evidence of", dataset.name) as connection:
            version, state = ledger.read_state(connection, dataset.name)
            sample = ledger.read_sample(connection, dataset.name) or []
            if ledger.put_state(connection, dataset.name, version, replace(state, lost=state.lost | lost_ids), sample):
                return


def _is_representative(dataset: Dataset, sample: Sequence[SampledRow]) -> bool:
    return len(sample) > table_facts.SAMPLE_ROWS * 3 / 4 and spans_days(dataset.root, sample)


def _next_state(
    stores: Stores, dataset: Dataset, comparison: TableComparison, *, has_lake_files: bool
) -> MigrationState:
    changes = list(comparison.find_changes())
    types = dict(comparison.facts.types)
    doubted_ids = {change.field_id for change in changes if change.kind is ChangeKind.VALUES}
    for column in comparison.list_newly_required():
        if column.field_id not in doubted_ids and _has_moved_nulls(stores, dataset, column):
            changes.append(ValueChange(ChangeKind.VALUES, column.field_id, "had its NULLs filled and is NOT NULL"))
    for field_id, old in comparison.state.facts.types.items():
        has_text = has_lake_files or old.is_array  # compressed units store arrays as text
        if has_text and field_id in types and (change := find_text_change(field_id, old, types[field_id])):
            changes.append(change)
            # The state keeps the type that the stored text has, so that a second change is compared with that too.
            types[field_id] = old
    return replace(comparison.state, facts=replace(comparison.facts, types=types), changes=tuple(changes))


def list_waiting_tables(connection: Connection, dataset: Dataset) -> list[str]:
    """List the non-empty tables in the hot database that hold rows which are in the middle of a move."""
    tables = [partitions.sealed_parent(dataset.name)]
    if dataset.parent:
        tables.append(partitions.late_partition(connection, dataset))
    return [t for t in partitions.existing_relations(connection, tables) if partitions.has_rows(connection, t)]


def _has_moved_nulls(stores: Stores, dataset: Dataset, column: Column) -> bool:
    """Return whether any moved row may have NULL in a column. For Parquet files, only their recorded value counts are
    used.
    """

    def has_nulls(connection: Connection, parent: str, relation: sql.Composable) -> bool:
        rows = column_aligner(connection, parent, [column])(relation)
        statement = sql.SQL("SELECT FROM {} WHERE num_nulls({}) = 1 LIMIT 1").format(rows, sql.Identifier(column.name))
        return bool(fetch(connection, statement))

    for record in stores.ledger.units(dataset.name):
        if record.tier is Tier.COLD:
            counts = {c.name: c.value_count for c in record.fingerprint.columns} if record.fingerprint else {}
            # A file without the column is read with the initial default in every row.
            if counts.get(column.name, 0 if column.initial_default is None else record.row_count) < record.row_count:
                return True
        elif record.tier is Tier.WARM:
            with stores.warm.transaction("inspect", str(record.unit), read_only=True) as warm:
                relation = stores.warm_tables.relation(warm, dataset, record, warm_columns(warm, dataset.name))
                if has_nulls(warm, partitions.warm_parent(dataset.name), relation):
                    return True
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as hot:
        return any(has_nulls(hot, table, identifier(table)) for table in list_waiting_tables(hot, dataset))


def record_changes(
    stores: Stores, dataset: Dataset, lock_timeout_ms: int | None = None, *, warns: bool = True
) -> tuple[ColumnLayout, TableEvidence]:
    """Check a table for migrations, and save its current columns, the changes found, and a new sample of rows."""
    while True:
        layout = record_layout(stores, dataset)
        evidence = inspect_table(stores, dataset, layout, lock_timeout_ms)
        old_state = evidence.recorded_state
        if not evidence.state.conversion.is_finished:
            return layout, evidence
        with stores.warm.transaction("record evidence of", dataset.name) as connection:
            # If another process has recorded evidence meanwhile, this comparison is outdated and is repeated.
            if not ledger.put_state(connection, dataset.name, evidence.version, evidence.state, evidence.sample):
                continue

            # An initial default is stored as text, so it does not follow a renamed enum label by itself.
            is_relabelled = False
            for field_id in old_state.facts.types:
                old = _present_labels(old_state, field_id)
                new = _present_labels(evidence.state, field_id)
                if renamed := {label: new[oid] for oid, label in old.items() if new.get(oid, label) != label}:
                    is_relabelled |= relabel_initial_default(connection, dataset.name, field_id, renamed)
        if warns and any(change not in old_state.changes for change in evidence.state.changes):
            log.warning("%s. %s", *describe_changes(dataset, layout, evidence.state.changes))
        if is_relabelled:
            layout = read_layout(stores, dataset)
        return layout, replace(evidence, version=evidence.version + 1)


def _present_labels(state: MigrationState, field_id: int) -> dict[str, str]:
    labels = state.facts.types[field_id].labels if field_id in state.facts.types else {}
    renamed = next((c.renamed_labels for c in state.changes if c.field_id == field_id and c.renamed_labels), {})
    return {oid: renamed.get(label, label) for oid, label in labels.items()}


def require_converted(
    stores: Stores,
    dataset: Dataset,
    kinds: Collection[ChangeKind] = (ChangeKind.VALUES, ChangeKind.ROWS),
    operation: str = "move rows of",
) -> None:
    """Raise IncompatibleColumns if the moved rows still need `tiering convert`.

    The rows need a conversion if a migration of one of these `kinds` is unresolved, if a column's values were lost, or
    if a conversion is unfinished. The table's rows are read only if its catalog entries have changed, or if the rows
    that are sampled to detect migrations are about to be moved.
    """
    with stores.warm.transaction("read evidence of", dataset.name, read_only=True) as connection:
        state = ledger.read_state(connection, dataset.name)[1]
        horizon = ledger.read_horizon(connection, dataset.root.name)
    if horizon != state.horizon and not stores.is_one_database:
        guard_truncation(stores, dataset)
    if horizon != state.horizon or is_altered(stores, dataset, state):
        state = record_changes(stores, dataset, LOCK_TIMEOUT_MS)[1].state
    if not state.conversion.is_finished:
        raise errors.IncompatibleColumns(operation, dataset.name, *describe_unfinished(dataset))
    if any(change.kind in kinds or change.cause == LOST for change in state.changes):
        cause, remedy = describe_changes(dataset, read_layout(stores, dataset), state.changes)
        raise errors.IncompatibleColumns(operation, dataset.name, cause, remedy)


def require_not_replaced(stores: Stores, dataset: Dataset, operation: str) -> None:
    """Raise IncompatibleColumns if the table was replaced, and the user has not yet decided to keep or discard its
    moved rows.
    """
    state = read_change_state(stores, dataset)
    if state.is_replaced:
        cause, remedy = describe_changes(dataset, read_layout(stores, dataset), state.changes)
        raise errors.IncompatibleColumns(operation, dataset.name, cause, remedy)


def require_no_open_update(stores: Stores, dataset: Dataset, operation: str) -> None:
    """Raise AlreadyExists if an update is unfinished, because the operation could keep it from ever being finished.

    While a migration awaits its conversion, the update can be neither finished nor undone, so only warn then. Also
    only warn if the update has failed in its first time range, for example on a constraint.
    """
    update = read_change_state(stores, dataset).open_update
    if update is None:
        return
    moves = stores.ledger.moves(dataset.name, [State.COMMITTED, State.RECLAIMED])
    own_moves = [move for move in moves if move.correction.number == update.number]
    has_changes = any(not (move.correction.is_undone or move.details.undone_generation) for move in own_moves)
    work = UnfinishedWork(WorkKind.UPDATE if update.digest else WorkKind.UNDO_UPDATE, dataset.name, update.number)
    state = record_changes(stores, dataset, warns=False)[1].state
    if not has_changes or state.changes or not state.conversion.is_finished:
        log.warning("Note that %s. Afterwards, see `tiering status`.", work.cause)
        return
    raise errors.AlreadyExists(operation, dataset.name, f"update {update.number} has not finished", work.remedy)


def warn_of_unconverted_trash(stores: Stores, dataset: Dataset, move_id: int) -> None:
    """Log a warning if the old rows that an undo brings back may predate a migration."""
    state = read_change_state(stores, dataset)
    if state.changes or move_id <= state.conversion.number:
        log.warning("The restored rows of %s have their values from before a migration. %s", dataset.name, GUIDE)


def _column_sql(column: Column) -> str:
    is_plain = column.name.isidentifier() and column.name.islower()
    return column.name if is_plain else partitions.quote_name(column.name)


def describe_unfinished(dataset: Dataset) -> tuple[str, str]:
    """Return the cause and the remedy for a conversion that is running or was interrupted."""
    work = UnfinishedWork(WorkKind.CONVERSION, dataset.name)
    return work.cause, work.remedy


def describe_changes(dataset: Dataset, layout: ColumnLayout, changes: Sequence[ValueChange]) -> tuple[str, str]:
    """Describe unresolved migration changes, and return that text with the `tiering convert` command to run."""
    columns = {column.field_id: column for column in layout.stored}
    causes = []
    command = [f"tiering convert {dataset.name}"]
    instruction = "Run"
    notes = []
    for change in changes:
        column = columns.get(change.field_id)
        if column is None:
            causes.append(f"{dataset.hot_table} {change.cause}")
            command.append("--keep-rows")
            if change.cause == REPLACED:
                instruction = (
                    "Decide whether the moved rows of the former table belong to the new table. They do not if it is "
                    "for a new tenant, for example. Only if they do, run"
                )
            if change.cause == REKEYED:
                instruction = "If the moved rows are right as they are, run"
                notes.append(_describe_update_after_untier(dataset))
            else:
                notes.append("To delete the moved rows too, give --discard-rows instead.")
            if change.cause == TRUNCATED:
                notes.append(
                    "An UPDATE of every key or time looks the same after VACUUM FULL. In that case, first revert the "
                    "UPDATE, and do not discard the rows."
                )
            continue
        causes.append(f"column {column.name} of {dataset.name} {change.cause}")
        if change.kind is ChangeKind.TYPE and column.name in layout.identifying:
            notes.append(f"The type of {column.name} can change only after `tiering untier {dataset.root.name}`.")
        if change.cause == LOST:
            command.append(f"--keep {shlex.quote(column.name)}")
            notes.append(
                "That command accepts the loss. Only a backup of the whole database still contains the values."
            )
        elif not change.is_certain:
            predecessor = find_predecessor(column, layout.stored)
            expression = "EXPRESSION"
            if predecessor and change.cause.endswith(predecessor.name):
                expression = _column_sql(predecessor)
            command.append(f"--set {shlex.quote(f'{column.name} = {expression}')}")
            if expression == "EXPRESSION":
                notes.append(
                    "EXPRESSION replaces every moved value; to fill only NULLs, write coalesce(COLUMN, VALUE)."
                )
            notes.append("For a column whose moved values are right, give --keep COLUMN instead.")
    remedy = " ".join([f"{instruction} `{' '.join(dict.fromkeys(command))}`.", *dict.fromkeys(notes), GUIDE])
    if any(change.cause == LOST for change in changes):
        return "; ".join(causes), remedy
    return f"{'; '.join(causes)}, but the rows that had moved are unchanged", remedy


def _describe_update_after_untier(dataset: Dataset) -> str:
    root = dataset.root.name
    return (
        f"If they need the change too, revert it in your table, and then run that command and `tiering untier {root}`. "
        f"When every row is back, repeat the change, and run `tiering untier {root} --resume-tiering`."
    )


def list_return_obstacles(dataset: Dataset, layout: ColumnLayout, state: MigrationState) -> list[tuple[str, str]]:
    """Return a message and advice for each column whose moved values `tiering untier` would discard or leave NULL."""
    obstacles = []
    command = f"tiering convert {dataset.name}"
    if names := [column.name for column in layout.retired if column.field_id not in state.discarded]:
        options = " ".join(f"--discard {shlex.quote(name)}" for name in names)
        cause = (
            f"the moved rows hold the only remaining values of columns that were dropped from {dataset.hot_table}: "
            f"{', '.join(names)}"
        )
        obstacles.append((cause, f"To let `tiering untier` discard those values, run `{command} {options}`. {GUIDE}"))
    for column in layout.live:
        facts = state.facts.columns.get(column.field_id)
        if column.unknown_until and facts and not (facts.is_generated or (facts.is_not_null and facts.has_default)):
            assignment = shlex.quote(f"{column.name} = coalesce({_column_sql(column)}, EXPRESSION)")
            remedy = (
                f"To fill the column, run `{command} --set {assignment}`. To leave it NULL, give --keep "
                f"{shlex.quote(column.name)} instead. {GUIDE}"
            )
            obstacles.append(
                (
                    (
                        f"the value of column {column.name} of {dataset.name} is unknown in rows moved before "
                        "the column was added"
                    ),
                    remedy,
                )
            )
    return obstacles
