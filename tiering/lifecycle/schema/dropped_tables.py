"""Detect that the application has dropped a table whose rows Tiering has moved. This module only reads.

Nothing is recorded or deleted, because the table may be about to be restored from a dump. Moves stop for the table and
its parent and child tables, and the moved rows keep their last recorded columns. maintenance/discard.py deletes those
rows on request.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.context import select_families
from tiering.context.schemas import is_shipped_table
from tiering.model import Dataset, Form
from tiering.stores.ledger.columns import find_table_by_identity, has_dropped_column, known_columns, tagged_columns
from tiering.stores.ledger.definitions import read_definitions
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions

DROPPED_TABLE_GUIDE = "See docs/runbooks/dropped-tables.md."


def find_dropped(stores: Stores, datasets: Iterable[Dataset]) -> Dataset | None:
    """Return the first dataset whose table was dropped, ignoring tables that `tiering install` can recreate."""
    by_table = {dataset.hot_table: dataset for dataset in datasets if _is_created_by_owner(dataset)}
    if not by_table:
        return None
    with stores.hot.transaction("inspect", "hot tables", read_only=True) as connection:
        existing_tables = partitions.existing_relations(connection, list(by_table))
    for table, dataset in by_table.items():
        if table not in existing_tables and _was_dropped(stores, dataset):
            return dataset
    return None


def find_dropped_relative(stores: Stores, dataset: Dataset) -> Dataset | None:
    """Return the first dataset with a dropped table in this dataset's family of parents and children, if any."""
    return find_dropped(stores, select_families(stores.policies, [dataset.name]))


def find_dropped_source(stores: Stores, dataset: Dataset) -> Dataset | None:
    """Return the dataset or its nearest ancestor whose table was dropped. Child rows get their time from ancestors."""
    if find_dropped(stores, [dataset]):
        return dataset
    return find_dropped_source(stores, dataset.parent) if dataset.parent else None


def is_dropped(stores: Stores, dataset: Dataset) -> bool:
    """Return whether a dataset's table was dropped, or that of an ancestor."""
    return find_dropped_source(stores, dataset) is not None


def _is_created_by_owner(dataset: Dataset) -> bool:
    if dataset.form is not Form.TABLE or dataset.schema:
        return False
    return bool(dataset.table) or not is_shipped_table(dataset)


def _was_dropped(stores: Stores, dataset: Dataset) -> bool:
    """Return whether a missing table was dropped.

    It may instead be renamed, misspelled in the policy, not installed, or in another database.
    """
    with stores.warm.transaction("read the definition of", dataset.name, read_only=True) as connection:
        definitions, unpinned = read_definitions(connection)
        definition = definitions.get(dataset.name)
        if dataset.name not in unpinned and (definition is None or definition.source != dataset.hot_table):
            return False
        identity, _ = known_columns(connection, dataset.name)
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        # The sealed parent shows that this is the right database. A renamed table keeps its identity.
        is_installed_here = partitions.relation_exists(connection, partitions.sealed_parent(dataset.name))
        return is_installed_here and not find_table_by_identity(connection, identity)


def find_lost_columns(hot: Connection, dataset: Dataset, field_ids: Collection[int]) -> set[int]:
    """Return the field IDs of the columns that Tiering's own tables lost, with their values, when their type was
    dropped.
    """
    name = dataset.name
    tables = [partitions.sealed_parent(name), partitions.warm_parent(name), partitions.compressed_parent(name)]
    if dataset.parent:
        tables.append(partitions.late_partition(hot, dataset))
    lost_ids: set[int] = set()
    for table in tables:
        if has_dropped_column(hot, table) and partitions.has_rows(hot, table):
            lost_ids |= set(field_ids) - tagged_columns(hot, table).keys()
    return lost_ids


def describe_drop(dataset: Dataset) -> tuple[str, str]:
    """Return the error message and the advice for a dataset whose table was dropped."""
    names = ", ".join(member.name for member in dataset.family)
    cause = f"{dataset.hot_table} was dropped, so only the moved rows of {names} are left"
    return (
        cause,
        (
            f"Restore the table, or delete its remaining moved rows with `tiering discard {dataset.name}`. "
            f"{DROPPED_TABLE_GUIDE}"
        ),
    )


def require_no_drop(stores: Stores, dataset: Dataset, operation: str) -> None:
    """Raise NotFound if the dataset's table, or one of its parent or child tables, was dropped."""
    if dropped := find_dropped_relative(stores, dataset):
        raise errors.NotFound(operation, dataset.name, *describe_drop(dropped))


def require_table_for_return(hot: Connection, dataset: Dataset) -> None:
    """Raise NotFound if rows cannot be put back because the application's table does not exist."""
    if not partitions.relation_exists(hot, dataset.hot_table):
        hint = f"Restore or create the table first. {DROPPED_TABLE_GUIDE}"
        raise errors.NotFound("return rows of", dataset.name, f"{dataset.hot_table} does not exist", hint)
