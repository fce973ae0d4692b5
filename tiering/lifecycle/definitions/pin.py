"""Save a dataset's table, key and time settings in the metadata database, so that later edits can be detected.

After a harmless edit of these settings, the empty tables that were created for the old settings are dropped first.
"""

from __future__ import annotations

from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.definitions.check import DefinitionCheck, count_dependent_units, require_harmless_edits
from tiering.lifecycle.plan.columns import is_compatible_type, plan_columns
from tiering.lifecycle.schema.hot_table import require_tierable
from tiering.lifecycle.schema.live_view import release_tables
from tiering.model import Dataset
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.columns import known_columns, put_columns
from tiering.stores.ledger.definitions import block_new_moves, put_definition
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, take_advisory_lock
from tiering.stores.postgres.rows.children import hot_columns
from tiering.stores.postgres.views import drop_marker


def apply_table_edits(stores: Stores, dataset: Dataset, check: DefinitionCheck) -> None:
    """Apply a harmless policy edit to a table dataset. Raise SchemaMismatch, and change nothing, if the table does not
    fit.
    """
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        columns = [column[1:] for column in hot_columns(connection, dataset)]
    if columns:  # otherwise the installation goes on to report the missing table
        require_tierable(stores, dataset, plan_columns(columns))
        apply_edits(stores, dataset, check, {name: pg_type for name, pg_type, _ in columns})


def apply_edits(stores: Stores, dataset: Dataset, check: DefinitionCheck, column_types: dict[str, str]) -> None:
    """Apply a change of a dataset's table, key or time settings on which no moved data depends, and save the new
    settings.

    It is safe to interrupt and repeat this function.

    Raises:
        PolicyError: A move has begun since the edit was checked.
    """
    keys = {edit.key for edit in check.edits}
    with stores.warm.transaction("redefine", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        block_new_moves(connection)
        # The check is repeated under the lock, because a move may have begun since the caller's check.
        require_harmless_edits(stores, dataset, check.recorded, check.edits)
        if check.recorded.hot == "postgresql" and keys != {"time_zone"}:
            if check.recorded.source != check.present.source:
                _release_table(stores, dataset, check.recorded.source)
            drop_companions(stores, connection, dataset, is_child=bool(check.recorded.parent))
            if column_types and (keys & {"table", "parent"} or dataset.parent):
                _retire_other_columns(connection, dataset, column_types)
        # The definition commits after the hot database's changes, so a killed run finds the same edits again.
        put_definition(connection, dataset.name, check.present)
        details = {edit.key: [edit.recorded, edit.present] for edit in check.edits}
        append_audit(connection, "tiering", "redefine", dataset.name, None, details)


def pin_definition(stores: Stores, dataset: Dataset, check: DefinitionCheck) -> None:
    """Save a dataset's table, key and time settings, or update them after a rename. Do nothing if the policy changed
    them.
    """
    definition = check.present
    dropped_fields = check.recorded.fields[len(definition.fields) :]
    if dropped_fields and count_dependent_units(stores, dataset.name, in_lake=True):
        # Lake files number the fields by position, so these positions must not be given to other fields.
        definition = replace(definition, fields=definition.fields + dropped_fields)
    if not check.edits and definition != check.pinned:
        with stores.warm.transaction("record the definition of", dataset.name) as connection:
            put_definition(connection, dataset.name, definition)


def drop_companions(stores: Stores, ledger: Connection, dataset: Dataset, *, is_child: bool) -> None:
    """Disable a dataset's views and drop the empty tables that Tiering created for it. The next install recreates them.

    The dataset must have no moved rows.
    """
    late_tables = [f"hot.{dataset.name}_late"] if is_child else []
    with stores.hot.transaction("redefine", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        _drop_empty_companions(connection, dataset, partitions.sealed_parent(dataset.name), *late_tables)
    _drop_empty_companions(
        ledger, dataset, partitions.warm_parent(dataset.name), partitions.compressed_parent(dataset.name)
    )
    drop_marker(ledger, dataset.name)


def _release_table(stores: Stores, dataset: Dataset, table: str) -> None:
    """Remove Tiering's triggers for late-arriving rows from a partitioned table that the dataset no longer uses."""
    with stores.hot.transaction("redefine", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if default := partitions.default_partition(connection, table):
            late_guard.drop_triggers(connection, default)
            if default == f"hot.{dataset.name}_late":  # the new table may need the name
                partitions.rename_table(connection, default, f"{table}_default")


def _drop_empty_companions(connection: Connection, dataset: Dataset, *companions: str) -> None:
    take_advisory_lock(connection, Lock.DEFINITION.format(dataset.name))
    release_tables(connection, dataset)
    for table in partitions.existing_relations(connection, companions):
        # The lock comes first, so that no row can arrive between the check and the drop.
        partitions.lock_table(connection, table, "ACCESS EXCLUSIVE")
        if not partitions.has_rows(connection, table):
            partitions.drop(connection, table)


def _retire_other_columns(connection: Connection, dataset: Dataset, types: dict[str, str]) -> None:
    """Mark the columns that the new table lacks as dropped. The remaining columns will be matched by name."""
    columns = [
        replace(column, is_live=column.is_live and is_compatible_type(column.pg_type, types.get(column.name, "")))
        for column in known_columns(connection, dataset.name)[1]
    ]
    put_columns(connection, dataset.name, "", columns)
