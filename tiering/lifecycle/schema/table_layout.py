"""Describe the three layouts of a hot table: partitioned by Tiering, partitioned by the application, or neither.

Each layout defines the table's requirements, Tiering's helper tables for it, and the locks to take. tables/seal.py
implements how rows are taken out of each layout.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.schema import late_writes
from tiering.model import Column, Dataset, Form, Reason
from tiering.model.buckets import describe_location, is_s3
from tiering.model.text import plural
from tiering.policy.inventory import TablePart
from tiering.policy.kinds import list_s3_needs
from tiering.policy.obstacles import Obstacle, reject_blocking
from tiering.policy.spans import unit_bounds
from tiering.stores.advisory_locks import Lock
from tiering.stores.hints import NEEDS_S3_HINT
from tiering.stores.opening import Stores
from tiering.stores.postgres import inventory, owner_partitions, partitions
from tiering.stores.postgres.catalog_cache import cache_catalog
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    execute_format,
    fetch_value,
    identifier,
    take_advisory_lock,
)
from tiering.stores.postgres.footprint import default_partition_problems
from tiering.stores.postgres.hypertables import chunks as hypertable
from tiering.stores.postgres.locks import lock_briefly, lock_exclusively
from tiering.stores.postgres.moved_keys.constraints import find_guard_obstacles
from tiering.stores.postgres.rows.catalog import moves_by_rows, read_primary_key, referencing_keys
from tiering.stores.postgres.rows.links import drop_constraints_hint
from tiering.stores.postgres.rows.move_when import find_condition_obstacles
from tiering.stores.postgres.rows.obstacles import find_key_obstacles
from tiering.stores.postgres.rows.sealed import create_companions

TableProblem = tuple[str, str]
"""A reason why a table cannot be tiered, as a pair of a message and advice on how to fix it."""

COUNTED_MAX = 20_000
"""The number of rows up to which a report counts a partition exactly. Larger partitions get PostgreSQL's estimate."""

AT_ONCE_BYTES_MAX = 256 << 10
"""The largest default partition whose rows are moved in one statement, unseen by triggers and subscribers."""


def table_layout_of(connection: Connection, dataset: Dataset) -> TableLayout:
    """Detect whether a table is partitioned by Tiering, by the application, or not at all, and return that layout.

    The result is not cached, because the application may partition the table at any time.
    """
    if moves_by_rows(connection, dataset):
        return OrdinaryRows(dataset)
    return OwnerPartitions(dataset) if dataset.table else ManagedPartitions(dataset)


def read_table_layout(stores: Stores, dataset: Dataset) -> TableLayout:
    """Detect how a dataset's table is partitioned, opening a transaction in the hot database if necessary."""
    if not dataset.table:
        return ManagedPartitions(dataset)
    with stores.hot.transaction("inspect", dataset.table) as connection:
        return table_layout_of(connection, dataset)


@dataclass(frozen=True)
class TableLayout:
    """The checks, helper tables and locks that depend on how a hot table is partitioned.

    The default implementations suit a table with one partition per time range.
    """

    dataset: Dataset

    def find_problems(self, connection: Connection, time_problems: Iterable[TableProblem]) -> Iterator[TableProblem]:
        """Yield the reasons why the table does not match its policy, including `time_problems`, starting with the most
        basic.
        """
        parent = partitions.hot_parent(self.dataset)
        late = partitions.late_partition(connection, self.dataset)
        if partitions.partition_column(connection, parent) != self.dataset.time_column:
            cause = f"{parent} is not partitioned by range of {self.dataset.time_column}"
            yield cause, "Create the table with PARTITION BY RANGE on the dataset's time column."
        yield from time_problems
        default = partitions.default_partition(connection, parent)
        if default and default != late:
            remedy = f"Write `table: {parent}` in the policy, or name the partition {late} (RENAME TO, SET SCHEMA)."
            yield f"{parent} has a default partition named {default}, but Tiering expects the name {late}", remedy

    def find_obstacles(self, connection: Connection) -> list[Obstacle]:
        """List what makes it unsafe to move any rows of this table. The cost hardly depends on the number of
        partitions.
        """
        obstacles = inventory.find_table_obstacles(connection, self.dataset, TablePart.PARENT)
        obstacles += find_guard_obstacles(connection, self.dataset)
        return [*obstacles, *find_condition_obstacles(connection, self.dataset)]

    def find_batch_obstacles(self, connection: Connection) -> list[Obstacle]:
        """List what makes it unsafe to delete rows from this table in batches in order to move them, such as a DELETE
        trigger.
        """
        obstacles = inventory.find_table_obstacles(connection, self.dataset, TablePart.ROWS)
        obstacles += find_condition_obstacles(connection, self.dataset)
        return [*obstacles, *find_key_obstacles(connection, self.dataset)]

    def find_stuck_partitions(self, connection: Connection) -> list[Obstacle]:
        """List the obstacles that keep individual partitions from moving."""
        obstacles = inventory.find_partition_obstacles(connection, self.dataset)
        return [*obstacles, *_unbounded_partitions(connection, self.dataset)]

    def take_inventory(self, connection: Connection) -> list[Obstacle]:
        """List everything that hinders moving this table's rows or partitions, including other jobs that remove rows,
        for a report.
        """
        obstacles = [*self.find_obstacles(connection), *self.find_stuck_partitions(connection)]
        for cause, remedy in owner_partitions.conflicting_jobs(connection, self.dataset.hot_table):
            obstacles.append(Obstacle(cause, remedy, is_blocking=False))
        return obstacles

    def explain_unmovable(self, connection: Connection) -> tuple[Reason, ...]:
        """Return the reasons why some or all rows of this table can never be moved, for display in a plan."""
        reasons = []
        for obstacle in self.take_inventory(connection):
            if obstacle.partition:
                reasons.append(Reason("unbounded", f"{obstacle.cause}. {obstacle.remedy}"))
            elif obstacle.is_blocking:
                reasons.append(Reason("obstacle", f"no row moves: {obstacle.cause}. {obstacle.remedy}"))
        return tuple(reasons)

    def prepare_table(self, stores: Stores) -> None:
        """Make any necessary change to the hot table itself, before Tiering's own tables are created."""

    def create_companions(self, connection: Connection, columns: tuple[Column, ...]) -> list[str]:
        """Create Tiering's own tables in the hot database. Return the tables that do not inherit column changes."""
        return create_companions(connection, self.dataset, columns)

    def install_late_guard(self, stores: Stores, columns: Sequence[Column]) -> None:
        """Create the triggers that check writes to time ranges that were already moved."""
        late_writes.install_guard(stores, self.dataset, columns)

    def reconcile_late_guard(self, stores: Stores, *, has_unseen_rows: bool) -> None:
        """After a restore, tell the triggers that check writes to moved time ranges which ranges have been moved."""
        late_writes.guard_ledger_units(stores, self.dataset, has_unseen_rows=has_unseen_rows)

    def block_seals(self, connection: Connection) -> None:
        """Keep moves from taking rows out of the hot table until the transaction ends."""
        parents = [self.dataset.hot_table, partitions.sealed_parent(self.dataset.name)]
        for table in partitions.existing_relations(connection, parents):
            execute_format(connection, "LOCK TABLE ONLY {} IN ACCESS SHARE MODE", table)

    def lock_for_detach(self, connection: Connection, parent: str) -> None:
        """Take the locks that are needed to detach a partition of `parent` and turn its rows into rows that await a
        merge.
        """
        sealed = partitions.sealed_parent(self.dataset.name)
        late = partitions.late_partition(connection, self.dataset)
        lock_exclusively(connection, self.dataset.hot_table, sealed, late)


class ManagedPartitions(TableLayout):
    """The table `hot.<dataset>`, whose partitions Tiering creates and names."""

    def create_companions(self, connection: Connection, columns: tuple[Column, ...]) -> list[str]:
        """Create the default partition `<dataset>_late`, and the table `<dataset>_sealed` that holds partitions being
        moved.
        """
        parent = partitions.hot_parent(self.dataset)
        late = partitions.late_partition(connection, self.dataset)
        sealed = partitions.sealed_parent(self.dataset.name)
        if not partitions.relation_exists(connection, late):
            lock_exclusively(connection, parent)
            execute_format(connection, "CREATE TABLE {} PARTITION OF {} DEFAULT", late, parent)
        create = """CREATE TABLE IF NOT EXISTS {} (LIKE {} INCLUDING ALL EXCLUDING GENERATED EXCLUDING IDENTITY)
                    PARTITION BY RANGE ({})"""
        execute_format(connection, create, sealed, parent, sql.Identifier(self.dataset.time_column))
        return [sealed]


class OwnerPartitions(TableLayout):
    """An existing table that the application itself partitions by the dataset's time column."""

    def find_problems(self, connection: Connection, time_problems: Iterable[TableProblem]) -> Iterator[TableProblem]:
        """Yield the reasons why the table cannot be tiered, including publications that a new default partition would
        break.
        """
        yield from super().find_problems(connection, time_problems)
        yield from default_partition_problems(connection, self.dataset.table)

    def find_stuck_partitions(self, connection: Connection) -> list[Obstacle]:
        """List the partitions that cannot be moved, including a large default partition that cannot be emptied in
        batches.
        """
        obstacles = super().find_stuck_partitions(connection)
        default = partitions.late_partition(connection, self.dataset)
        if partitions.size_bytes(connection, default) > AT_ONCE_BYTES_MAX:
            for obstacle in self.find_batch_obstacles(connection):
                if obstacle.is_blocking:
                    cause = f"the rows of {default} cannot move, because {obstacle.cause}"
                    obstacles.append(replace(obstacle, cause=cause, partition=default))
        return obstacles

    def prepare_table(self, stores: Stores) -> None:
        """Create a default partition if there is none. It receives the writes to ranges that were already moved."""
        dataset = self.dataset
        with stores.hot.transaction("install", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            take_advisory_lock(connection, Lock.INSTALL)
            if not partitions.relation_exists(connection, late := partitions.late_partition(connection, dataset)):
                # The new partition inherits the foreign keys, which also locks the tables that they reference.
                lock_briefly(connection, dataset.table, *owner_partitions.referenced_tables(connection, dataset.table))
                owner_partitions.create_default_partition(connection, late, dataset.table)


class OrdinaryRows(TableLayout):
    """An existing table without time partitions that Tiering can detach. Rows are moved in batches."""

    def find_problems(self, connection: Connection, time_problems: Iterable[TableProblem]) -> Iterator[TableProblem]:
        """Yield `time_problems`, and a problem if the table cannot have the dataset's `late` setting."""
        yield from time_problems
        if self.dataset.late == "keep":
            cause = f"`late: keep` needs a table that is partitioned by time, and {self.dataset.table} is not"
            yield cause, "Remove `late` from the dataset in the policy file, and insert with ON CONFLICT DO NOTHING."
        elif self.dataset.late == "refuse" and not self.dataset.guard_constraints:
            cause = f"`late: refuse` needs the guards on {self.dataset.table}"
            yield cause, "Remove either `late` or `guard_constraints` from the dataset in the policy file."

    def find_obstacles(self, connection: Connection) -> list[Obstacle]:
        """List the obstacles to moving rows in batches, which is how all rows of this table are moved."""
        if not partitions.relation_exists(connection, self.dataset.table):
            return []
        return [*self.find_batch_obstacles(connection), *find_guard_obstacles(connection, self.dataset)]

    def find_stuck_partitions(self, connection: Connection) -> list[Obstacle]:
        """Return an empty list, because this table's partitions, if any, are not moved as a whole."""
        return []

    def take_inventory(self, connection: Connection) -> list[Obstacle]:
        """List all obstacles, with a warning about compressed chunks that cannot be moved whole."""
        return [*super().take_inventory(connection), *_decompressed_chunks(connection, self.dataset)]

    def install_late_guard(self, stores: Stores, columns: Sequence[Column]) -> None:
        """Do nothing, because only a partitioned table has these triggers."""

    def reconcile_late_guard(self, stores: Stores, *, has_unseen_rows: bool) -> None:
        """Do nothing, because an unpartitioned table has no triggers that need to know which time ranges were moved."""

    def block_seals(self, connection: Connection) -> None:
        """Keep moves from taking rows out of the table, even in batches, until the transaction ends."""
        super().block_seals(connection)
        if partitions.relation_exists(connection, sealed := partitions.sealed_parent(self.dataset.name)):
            execute_format(connection, "LOCK TABLE ONLY {} IN SHARE MODE", sealed)

    def lock_for_detach(self, connection: Connection, parent: str) -> None:
        """Lock only `parent`, which is one of Tiering's own tables, and not the application's table."""
        lock_exclusively(connection, parent)


def find_family_obstacles(connection: Connection, dataset: Dataset) -> list[Obstacle]:
    """List what makes it unsafe to move rows of a table or its child tables. The list is empty if the table was
    dropped.
    """
    if dataset.form is not Form.TABLE or not partitions.relation_exists(connection, dataset.hot_table):
        return []
    obstacles = table_layout_of(connection, dataset).find_obstacles(connection)
    for child in dataset.children:
        if not partitions.relation_exists(connection, child.table):
            remedy = f"Correct the dataset {child.name} in the policy file, or see docs/runbooks/dropped-tables.md."
            obstacles.append(Obstacle(f"there is no table {child.table}", remedy))
        obstacles += find_family_obstacles(connection, child)
    return obstacles


def require_admissible(stores: Stores, dataset: Dataset) -> None:
    """Raise SchemaMismatch if a dataset is being installed for the first time, and its table is unsafe to move rows
    from.

    An installed dataset is not rejected, so that it can still be read and repaired.
    """
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        if inventory.is_installed(connection, dataset):
            return
        obstacles = [obstacle for obstacle in find_family_obstacles(connection, dataset) if obstacle.is_blocking]
    # After a restore without the companion tables or the ledger, a dataset with moved rows only appears new.
    if obstacles and not stores.ledger.units(dataset.name, fingerprints=False) and not marks.find_divergences(stores):
        reject_blocking("install", dataset.name, obstacles)


def require_movable(stores: Stores, dataset: Dataset) -> None:
    """Raise SchemaMismatch, listing all causes, if it is unsafe to move rows of a table or its child tables.

    Raise Unsupported if the policy has come to need S3 since `tiering install` accepted a lake elsewhere.
    """
    if not is_s3(stores.lake_bucket) and (needs := list_s3_needs(dataset)):
        cause = f"the lake is the {describe_location(stores.lake_bucket)}, but {needs[0]}"
        raise errors.Unsupported("move rows of", dataset.name, cause, NEEDS_S3_HINT)
    if dataset.form is Form.TABLE and not dataset.parent:  # a child's own moves do not touch the owner's table
        with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection, cache_catalog(connection):
            reject_blocking("move rows of", dataset.name, find_family_obstacles(connection, dataset))
            if dataset.cascade and not stores.is_one_database:
                cause = "`cascade` needs the hot and the warm tier in one database"
                raise errors.SchemaMismatch(
                    "move rows of", dataset.name, cause, "Remove `cascade` from the policy file."
                )
            if stores.is_one_database and not dataset.table:
                _require_same_key_order(connection, dataset)


def _require_same_key_order(connection: Connection, dataset: Dataset) -> None:
    """Raise SchemaMismatch if the primary key has the columns of the policy's `key` in another order.

    A partition keeps its primary key when it is attached to the warm table, whose key has the policy's order.
    """
    key = read_primary_key(connection, dataset.hot_table)
    is_reordered = tuple(key) != dataset.key and set(key) == set(dataset.key)
    if is_reordered and partitions.partition_column(connection, partitions.warm_parent(dataset.name)):
        cause = f"the primary key of {dataset.hot_table} has a different column order than `key` in the policy file"
        hint = f"Write `key: [{', '.join(key)}]` in the policy file, and run `tiering install`."
        raise errors.SchemaMismatch("move rows of", dataset.name, cause, hint)


def require_batches_movable(connection: Connection, dataset: Dataset) -> None:
    """Raise SchemaMismatch if it is unsafe to move rows out of a table or its child tables with batched DELETEs."""
    if dataset.parent:
        return
    obstacles: list[Obstacle] = []
    with cache_catalog(connection):
        for member in dataset.family:
            obstacles += table_layout_of(connection, member).find_batch_obstacles(connection)
    reject_blocking("move rows of", dataset.name, obstacles)


def require_detachable(connection: Connection, dataset: Dataset, partition: str = "") -> None:
    """Raise SchemaMismatch if something, such as a foreign key, makes it unsafe to detach `partition`.

    Without a partition, check instead whether newly written rows can be moved out of the table in a single statement.
    """
    obstacles = inventory.find_table_obstacles(connection, dataset, TablePart.PARENT)
    obstacles += find_condition_obstacles(connection, dataset)
    if partition:
        obstacles += inventory.find_partition_obstacles(connection, dataset, partition)
    reject_blocking("move rows of", dataset.name, obstacles)


def require_deletable(stores: Stores, dataset: Dataset) -> None:
    """Raise SchemaMismatch if a DELETE from the hot table might cascade or miss rows.

    Risks that the user can accept in the policy file are not considered. Neither is `move_when`, which a DELETE does
    not evaluate.
    """
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        obstacles = find_family_obstacles(connection, replace(dataset, move_when="", guard_constraints=False))
        reject_blocking("take rows from", dataset.name, (obstacle for obstacle in obstacles if not obstacle.name))
        # A key to a single partition does not pause the dataset, but cascades like any other.
        if not moves_by_rows(connection, dataset) and (keys := referencing_keys(connection, dataset.hot_table)):
            cause = (
                f"foreign keys refer to partitions of {dataset.hot_table}, so removing rows could affect other tables"
            )
            raise errors.SchemaMismatch(
                "take rows from",
                dataset.name,
                cause,
                f"To remove those foreign keys, run {drop_constraints_hint(keys)}.",
            )


def _decompressed_chunks(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    chunks = [chunk for chunk in hypertable.list_chunks(connection, dataset) if chunk.is_compressed]
    if not chunks or not dataset.policy.hot_age:
        return
    remedies = []
    if not dataset.policy.skips_warm:
        remedies.append("Remove `hot_to_warm` from the dataset's class.")
    if any(unit_bounds(chunk.begin, dataset.unit)[1] < chunk.end for chunk in chunks):
        unit = hypertable.find_fitting_unit(chunks)
        remedies.append(
            f"Write `unit: {unit}`."
            if unit not in (None, dataset.unit)
            else "Some chunks span two of the dataset's time ranges."
        )
    if remedies or not hypertable.can_drop_chunks(connection, dataset.table):
        cause = f"compressed chunks of {dataset.table} move by rows, which takes many times their size in disk and WAL"
        yield Obstacle(cause, " ".join([*remedies, "See docs/reference/tables.md#timescaledb."]), is_blocking=False)


def _unbounded_partitions(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    parent = partitions.hot_parent(dataset)
    for part in partitions.list_partitions(connection, dataset, parent):
        if part.begin is None or part.is_bounded:
            continue
        is_large = part.row_estimate > COUNTED_MAX
        count = sql.SQL("SELECT count(*) FROM {}").format(identifier(part.name))
        if rows := part.row_estimate if is_large else fetch_value(connection, count):
            listed = "SELECT string_agg(quote_ident(name), ', ') FROM unnest(%s) AS name"
            stored = [name for name, how in partitions.generated_kinds(connection, parent).items() if not how]
            columns = fetch_value(connection, listed, (stored,))
            table, whole = (
                fetch_value(connection, "SELECT %s::regclass::text", (partitions.regclass(name),))
                for name in (part.name, parent)
            )
            qualifier = "about " if is_large else ""
            yield Obstacle(
                f"{part.name} has {qualifier}{plural(rows, 'row')} that can never move, "
                "because the partition is from MINVALUE or to MAXVALUE",
                f"Run `BEGIN; ALTER TABLE {whole} DETACH PARTITION {table}; INSERT INTO {whole} ({columns}) "
                f"OVERRIDING SYSTEM VALUE SELECT {columns} FROM {table}; COMMIT`, and `tiering install` to divide "
                "the rows into units. See docs/runbooks/stuck-unit.md.",
                is_blocking=False,
                partition=part.name,
            )
