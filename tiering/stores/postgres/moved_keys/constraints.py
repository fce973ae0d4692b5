"""Find the unique indexes and foreign keys of a table that need a guard. This works before anything is installed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.policy.obstacles import Obstacle
from tiering.stores.postgres.catalog_cache import fetch_catalog
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES
from tiering.stores.postgres.connection import fetch_value
from tiering.stores.postgres.partitions import regclass

UNIQUE = "u"
FOREIGN = "f"

_CONSTRAINTS = f"""
    SELECT kind, name, columns, nspname || '.' || relname, outlives OR relkind = 'p',
           has_table_privilege(c.oid, 'TRIGGER')
    FROM (SELECT 'u', relname, {COLUMN_NAMES.format("indkey[:indnkeyatts - 1]", "indrelid")}, indrelid, false
          FROM pg_index JOIN pg_class i ON i.oid = indexrelid
          WHERE indrelid = to_regclass(%(table)s) AND indisunique AND indisvalid
          UNION ALL
          SELECT 'f', conname, {COLUMN_NAMES.format("conkey", "conrelid")}, confrelid, confdeltype IN ('n', 'd')
          FROM pg_constraint k WHERE conrelid = to_regclass(%(table)s) AND contype = 'f' AND conparentid = 0
             AND to_jsonb(k) ->> 'conenforced' IS DISTINCT FROM 'false') found (kind, name, columns, checked, outlives)
    JOIN pg_class c ON c.oid = checked JOIN pg_namespace n ON n.oid = relnamespace ORDER BY 1 DESC, 2"""


@dataclass(frozen=True, slots=True)
class Constraint:
    """A unique index or a foreign key of a tiered table.

    Attributes:
        checked_table: The table whose writes must be checked: the tiered table itself, or the referenced one.
        outlives: Whether a row may have to be kept after a DELETE of the row that it refers to. That is so for SET NULL
            and SET DEFAULT, and if an UPDATE can fire DELETE triggers by moving that row to another partition.
        can_guard: Whether the role may create a trigger on `checked_table`.
    """

    kind: str
    name: str
    columns: list[str]
    checked_table: str
    outlives: bool
    can_guard: bool

    def cascades_in(self, dataset: Dataset) -> bool:
        """Return whether the policy lets a delete of the referenced row include the moved rows."""
        return self.kind == FOREIGN and not self.outlives and not set(dataset.cascade).isdisjoint(self.columns)


def list_constraints(connection: Connection, dataset: Dataset) -> list[Constraint]:
    """List the constraints that a write could violate through a moved row of the dataset."""
    if not dataset.guard_constraints:
        return []
    family_tables = {member.hot_table for member in dataset.root.family}
    constraints = []
    for row in fetch_catalog(connection, _CONSTRAINTS, {"table": regclass(dataset.hot_table)}):
        constraint = Constraint(*row)
        if constraint.kind == FOREIGN:
            # Rows of one family that refer to each other move together.
            is_needed = constraint.checked_table not in family_tables and constraint.name not in dataset.acknowledge
        else:
            # A duplicate with the same time replaces the moved row, and a child row has no time to tell that by.
            may_replace = bool(dataset.parent) or dataset.time_column in constraint.columns
            is_needed = dataset.late == "refuse" or not may_replace
        if is_needed:
            constraints.append(constraint)
    return constraints


def find_guard_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    """Yield the constraints that cannot be guarded, and the columns under `cascade` that have no such foreign key."""
    constraints = list_constraints(connection, dataset)
    for constraint in (constraint for constraint in constraints if not constraint.can_guard):
        role = fetch_value(connection, "SELECT quote_ident(current_user)")
        table = constraint.checked_table
        cause = f"the role {role} cannot create a trigger on {table}, so {constraint.name} would not cover moved rows"
        remedy = f"Run `GRANT TRIGGER ON {regclass(table)} TO {role}`. If that protection is not needed, add "
        if constraint.kind == FOREIGN:
            remedy += f"`acknowledge: [{constraint.name}]` to the dataset {dataset.name}."
        else:
            remedy += f"`guard_constraints: false` to the dataset {dataset.root.name}."
        yield Obstacle(cause, remedy, name=constraint.name if constraint.kind == FOREIGN else "", is_of_role=True)
    cascading_columns = {name for key in constraints if key.cascades_in(dataset) for name in key.columns}
    for name in sorted(set(dataset.cascade) - cascading_columns):
        cause = (
            f"`cascade` names {name}, but {dataset.hot_table} has no foreign key on that column whose rows go with "
            "the row that they refer to"
        )
        yield Obstacle(cause, "Correct `cascade` in the policy file.", is_blocking=False)


def describe_refused_deletes(connection: Connection, dataset: Dataset) -> Iterator[str]:
    """Yield a text for each foreign key that will refuse the application's deletes, with the key that allows them."""
    for key in list_constraints(connection, dataset):
        if key.kind != FOREIGN or key.cascades_in(dataset):
            continue
        text = f"Deleting a row of {key.checked_table} will fail while moved rows of {dataset.hot_table} refer to it."
        if not (dataset.parent or key.outlives):
            text += f" To delete those rows with it, add `cascade: [{key.columns[0]}]` to the dataset {dataset.name}."
        elif dataset.parent:
            text += " The error names the time ranges to bring back first."
        yield text
