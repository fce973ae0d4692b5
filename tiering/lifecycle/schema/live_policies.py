"""Apply the hot table's row-level security policies to the `live` views, which show hot and moved rows together.

A view reads with its owner's privileges, and PostgreSQL cannot apply a policy to compressed rows. Each view therefore
contains a copy of the policies, and checks on every query that they still match the hot table's (decision 42).

A policy that reads a tiered table would miss that table's moved rows, so the view rejects the roles to which such a
policy applies.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import ColdRows, Column, Dataset
from tiering.stores.opening import Stores
from tiering.stores.postgres import history_views, partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, identifier
from tiering.stores.postgres.policy_reads import find_tiered_read
from tiering.stores.postgres.row_security import RowSecurity, RowSecurityPolicy, read_row_security
from tiering.stores.postgres.rows.children import hot_relation

POLICY_REMEDY = (
    "Change the row-level security policy so that it reads only its own table's columns, or a table that is not "
    "tiered. See docs/reference/queries.md#the-live-views."
)


@dataclass(slots=True)
class ViewFunctions:
    """Collects and creates the SQL helper functions through which a view reads with different privileges.

    The name of each function contains a hash of its definition.
    """

    connection: Connection
    dataset: Dataset
    definitions: dict[str, sql.Composable] = field(default_factory=dict)

    def add(self, definition: sql.Composable, schema: str = "live") -> sql.Identifier:
        """Register a function and return its name. `definition` is the part of CREATE FUNCTION after the name."""
        digest = hashlib.sha256(definition.as_string(self.connection).encode()).hexdigest()[:8]
        name = f"{schema}.{self.dataset.name}_rls_{digest}"
        self.definitions[name] = definition
        return identifier(name)

    def create(self) -> None:
        """Create the SQL functions that were registered with `add`, and let every role execute them."""
        for name, definition in self.definitions.items():
            execute_format(self.connection, "CREATE OR REPLACE FUNCTION {} {}", name, definition)
            execute_format(self.connection, "GRANT EXECUTE ON FUNCTION {} TO PUBLIC", name)

    def drop_outdated(self) -> None:
        """Drop the SQL helper functions that only earlier versions of the view used."""
        listing = """SELECT nspname || '.' || proname FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
                     WHERE nspname IN ('live', 'warm', 'tiering_cold') AND proname ~ %s"""
        for (name,) in fetch(self.connection, listing, (f"^{self.dataset.name}_rls_[0-9a-f]{{8}}$",)):
            if name not in self.definitions:
                execute(self.connection, sql.SQL("DROP FUNCTION {}").format(identifier(name)))


def column_definitions(columns: Sequence[Column]) -> sql.Composed:
    """Return the column list of a function's RETURNS TABLE."""
    return sql.SQL(", ").join(sql.SQL("{} {}").format(sql.Identifier(c.name), sql.SQL(c.pg_type)) for c in columns)


def hot_rows_query(
    helpers: ViewFunctions, columns: Sequence[Column], *, as_reader: bool, check: sql.Composable | None = None
) -> sql.Composable:
    """Return the SELECT with which a view reads the hot table. With `as_reader`, it goes through an inlinable SQL
    function.

    That function runs with the reader's privileges, which is necessary if row-level security restricts the view's
    owner. It also creates no dependency on the table, so the application can still drop columns or change their types.
    The function ignores its argument, `check`, which the planner evaluates before it parses the function's body.
    """
    select_list = column_list([column.name for column in columns])
    select = sql.SQL("SELECT {} FROM {}").format(select_list, hot_relation(helpers.connection, helpers.dataset))
    if not as_reader:
        return select
    body = sql.Literal(select.as_string(helpers.connection))
    definition = sql.SQL("(boolean) RETURNS TABLE ({}) LANGUAGE sql STABLE PARALLEL SAFE AS {}")
    function = helpers.add(definition.format(column_definitions(columns), body))
    if helpers.dataset.table:
        return sql.SQL("SELECT * FROM {}({})").format(function, check or sql.SQL("true"))
    # The unused column makes a reader lock the hot table first, as a move does, or they could deadlock. The move of an
    # owner's table gives way instead (`lock_briefly`).
    template = 'SELECT {} FROM (SELECT *, EXISTS (SELECT FROM {}) AS "tiering lock" FROM {}(true)) hot'
    return sql.SQL(template).format(select_list, identifier(helpers.dataset.hot_table), function)


def hot_regclass(dataset: Dataset) -> sql.Composable:
    """Return a `regclass` expression for the hot table, for use as a function argument in a view."""
    # A regclass constant would be a dependency, and keep the owner from dropping a table that they have swapped.
    cast = "{}::text::regclass" if dataset.table else "{}::regclass"
    return sql.SQL(cast).format(sql.Literal(partitions.regclass(partitions.hot_parent(dataset))))


def privilege_condition(dataset: Dataset) -> sql.Composable:
    """Return a SQL condition that raises an error unless the current role may read the hot table."""
    # The first call runs when the query is planned. The second runs each time, because another role may reuse a plan.
    table = sql.Literal(partitions.regclass(dataset.hot_table))
    return sql.SQL("live.check_privilege({0}) AND live.check_privilege((SELECT {0}::text))").format(table)


def find_refused_policies(
    stores: Stores, connection: Connection, dataset: Dataset, security: RowSecurity
) -> dict[RowSecurityPolicy, str]:
    """Return the row-level security policies that the views cannot apply because they read a tiered table, with
    messages.
    """
    tables = [d.hot_table for d in stores.policies.datasets if d.is_tiered_table]
    causes = {}
    for policy in security.policies:
        if read := find_tiered_read(connection, policy.parse_tree, tables):
            causes[policy] = f"the policy {policy.name} on {dataset.hot_table} {read}, and would miss its moved rows"
    return causes


def require_applicable_policies(stores: Stores, datasets: Sequence[Dataset]) -> None:
    """Raise SchemaMismatch if a new history view would reject some roles, because it cannot apply their row-level
    security.

    For an existing view, `install_dataset` only warns. Erasures and `tiering untier` must work despite such a policy,
    and containers only start the workers and archivers after `tiering install` has succeeded.
    """
    causes: list[str] = []
    for dataset in datasets:
        if dataset.cold_rows is ColdRows.READ:
            with stores.hot.transaction("read policies of", dataset.name, read_only=True) as connection:
                if history_views.list_views(connection, dataset.name):
                    continue
                security = read_row_security(connection, dataset)
                causes += find_refused_policies(stores, connection, dataset, security).values()
    if causes:
        raise errors.SchemaMismatch("install", "history views", "; ".join(causes), POLICY_REMEDY)


def policy_checks(
    dataset: Dataset, security: RowSecurity, refused: Mapping[RowSecurityPolicy, str]
) -> list[sql.Composable]:
    """Return SQL conditions that fail a query if the view's row-level security is outdated or unusable for the current
    role.
    """
    table = hot_regclass(dataset)
    checks: list[sql.Composable] = [
        sql.SQL("live.check_policies({}, {}) IS NOT NULL").format(table, sql.Literal(security.digest))
    ]
    for policy, cause in refused.items():
        check = sql.SQL("CASE WHEN row_security_active({}) AND {} THEN live.deny({}, {}) ELSE true END")
        checks.append(check.format(table, _role_condition(policy), sql.Literal(cause), sql.Literal(POLICY_REMEDY)))
    return checks


def visibility_condition(
    helpers: ViewFunctions, security: RowSecurity, columns: Sequence[Column], refused: Mapping[RowSecurityPolicy, str]
) -> sql.Composable:
    """Return a SQL condition that applies the hot table's row-level security. The rows must have the table's name as
    their alias.
    """
    if not security.is_enabled:
        return sql.SQL("true")
    # As in PostgreSQL, a row must pass at least one permissive policy and every restrictive one.
    policies = [policy for policy in security.policies if policy not in refused]
    permissive = [_policy_condition(helpers, p, columns) for p in policies if p.is_permissive]
    restrictive = [_policy_condition(helpers, p, columns) for p in policies if not p.is_permissive]
    any_permissive = sql.SQL("({})").format(sql.SQL(" OR ").join(permissive or [sql.SQL("false")]))
    return sql.SQL("CASE WHEN (SELECT row_security_active({})) THEN {} ELSE true END").format(
        hot_regclass(helpers.dataset), sql.SQL(" AND ").join([any_permissive, *restrictive])
    )


def _policy_condition(helpers: ViewFunctions, policy: RowSecurityPolicy, columns: Sequence[Column]) -> sql.Composable:
    condition: sql.Composable = sql.SQL(f"({policy.condition})")  # written by the server itself
    # In the view itself, the policy's subquery would run with the owner's privileges. A function uses the reader's.
    if policy.reads_tables:
        used_columns = [c for c in columns if policy.columns is None or c.name in policy.columns]
        types = sql.SQL(", ").join(sql.SQL(c.pg_type) for c in used_columns)
        row = sql.SQL(", ").join(
            sql.SQL(f"${n} AS {{}}").format(sql.Identifier(c.name)) for n, c in enumerate(used_columns, 1)
        )
        definition = sql.SQL("({}) RETURNS boolean STABLE PARALLEL RESTRICTED RETURN (SELECT {} FROM (SELECT {}) {})")
        name = helpers.add(
            definition.format(types, condition, row, sql.Identifier(helpers.dataset.hot_table.partition(".")[2]))
        )
        condition = sql.SQL("{}({})").format(name, sql.SQL(", ").join(sql.Identifier(c.name) for c in used_columns))
    if not policy.roles:
        return condition
    # For other roles the policy must be neutral: false among those joined by OR, and true among those joined by AND.
    otherwise = sql.Literal(not policy.is_permissive)
    return sql.SQL("CASE WHEN {} THEN {} ELSE {} END").format(_role_condition(policy), condition, otherwise)


def _role_condition(policy: RowSecurityPolicy) -> sql.Composable:
    tests = [sql.SQL("pg_has_role({}, 'USAGE')").format(sql.Literal(role)) for role in policy.roles]
    return sql.SQL("(SELECT {})").format(sql.SQL(" OR ").join(tests or [sql.SQL("true")]))


def bypass_only_condition(dataset: str, security: RowSecurity) -> sql.Composable:
    """Return a SQL condition that rejects roles subject to row-level security, for a separate warm database."""
    if not security.is_enabled:
        return sql.SQL("true")
    return sql.SQL(
        """CASE WHEN (SELECT rolsuper OR rolbypassrls OR ({} AND pg_has_role(relowner, 'USAGE'))
                      FROM pg_catalog.pg_roles, pg_catalog.pg_class c WHERE rolname = current_user
                        AND c.oid = {}::regclass)
                THEN true ELSE live.deny({}, {}) END"""
    ).format(
        sql.Literal(not security.is_forced),
        sql.Literal(partitions.regclass(partitions.warm_parent(dataset))),
        sql.Literal(f"the row-level security of hot.{dataset} cannot be applied in the warm database"),
        sql.Literal("Use a role with BYPASSRLS, or keep both tiers in one database."),
    )
