"""The obstacles of a dataset that moves by rows. They are checked at installation, and again before rows are taken."""

from __future__ import annotations

from collections.abc import Iterator

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.rows.obstacles import TableObstacle, find_obstacles


def obstacles_of(connection: Connection, dataset: Dataset) -> Iterator[TableObstacle]:
    """Yield the obstacles of a dataset's own table."""
    if not partitions.exists(connection, dataset.table):
        yield TableObstacle(
            f"there is no table {dataset.table}", f"Correct the dataset {dataset.name} in the policy file."
        )
        return
    if dataset.late != "replace" and moves_by_rows(connection, dataset):
        cause = f"`late: {dataset.late}` needs triggers, and none is created on {dataset.table}"
        yield TableObstacle(cause, "Remove the key from the dataset.")
    key, time = [n for n in dataset.key if n not in dataset.inherited], "" if dataset.parent else dataset.time_column
    children = [child.table for child in dataset.children]
    yield from find_obstacles(connection, dataset.table, time, key, children, dataset.acknowledge)


def require_movable(connection: Connection, dataset: Dataset) -> None:
    """Raise SchemaMismatch, naming everything that keeps rows from leaving a dataset's table and its children."""
    family = () if dataset.parent else dataset.family  # a child's own moves do not touch the owner's table
    if found := [one for member in family for one in obstacles_of(connection, member) if one.is_blocking]:
        causes, remedies = "; ".join(one.cause for one in found), " ".join(dict.fromkeys(one.remedy for one in found))
        raise errors.SchemaMismatch("move rows of", dataset.name, causes, remedies)
