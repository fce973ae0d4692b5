"""Read the row-level security settings and policies of the application's table.

Tiering needs these because PostgreSQL does not apply a table's policies to direct reads of its partitions, or to rows
that were moved out of the table.

Source: https://www.postgresql.org/docs/current/ddl-rowsecurity.html
"""

from __future__ import annotations

from dataclasses import dataclass

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch, fetch_value


@dataclass(frozen=True, slots=True)
class RowSecurityPolicy:
    """A PostgreSQL row-level security policy that applies to SELECT.

    Attributes:
        roles: The roles to which the policy applies. Empty means PUBLIC.
        condition: The USING expression, which refers to the table by its own name.
        parse_tree: The same expression in the catalog's internal format.
        columns: The columns that the condition uses, or None if it uses the whole row.
    """

    name: str
    is_permissive: bool
    roles: tuple[str, ...]
    condition: str
    parse_tree: str
    columns: tuple[str, ...] | None

    @property
    def reads_tables(self) -> bool:
        """Whether the condition has a subquery on a table."""
        return ":rtekind 0 " in self.parse_tree


@dataclass(frozen=True, slots=True)
class RowSecurity:
    """A table's row-level security settings and policies.

    Attributes:
        binds_owner: Whether the policies also restrict the table's owner, because they are forced and the owner cannot
            bypass them.
        digest: A hash of the policies from `live.check_policies`, with which a view detects that they have changed.
    """

    is_enabled: bool = False
    is_forced: bool = False
    binds_owner: bool = False
    digest: str = ""
    policies: tuple[RowSecurityPolicy, ...] = ()


_FLAGS = """SELECT relforcerowsecurity, rolsuper OR rolbypassrls, current_setting('search_path')
            FROM pg_class c JOIN pg_roles r ON r.oid = c.relowner WHERE c.oid = to_regclass(%s)"""
_POLICIES = """
    SELECT polname, polpermissive, ARRAY(SELECT rolname::text FROM pg_roles WHERE oid = ANY(polroles) ORDER BY 1),
           pg_get_expr(polqual, polrelid), polqual::text, polqual::text ~ ':varattno 0 ',
           ARRAY(SELECT DISTINCT attname::text FROM pg_depend JOIN pg_attribute ON attrelid = refobjid
                   AND attnum = refobjsubid
                 WHERE classid = 'pg_policy'::regclass AND objid = p.oid AND refobjid = polrelid ORDER BY 1)
    FROM pg_policy p WHERE polrelid = to_regclass(%s) AND polcmd IN ('r', '*') AND polqual IS NOT NULL
    ORDER BY polname"""

# Roles that the policies apply to, and that may read a table of the dataset which the policies do not cover.
_DIRECT_READERS = """
    SELECT c.oid::regclass::text, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace,
         LATERAL (SELECT (aclexplode(c.relacl)).* UNION ALL
                  SELECT (aclexplode(attacl)).* FROM pg_attribute WHERE attrelid = c.oid AND attacl IS NOT NULL) a
    WHERE n.nspname IN ('hot', 'warm', 'tiering_stage', 'tier_trash') AND c.relkind IN ('r', 'p')
      AND c.relname ~ ('^' || %(dataset)s || '(_late|_sealed|_packed|_[0-9]{4}.*)?$')
      AND (n.nspname, c.relname) <> ('hot', %(dataset)s) AND NOT c.relrowsecurity
      AND a.privilege_type = 'SELECT' AND a.grantee <> c.relowner
      AND NOT EXISTS (SELECT FROM pg_roles WHERE oid = a.grantee AND (rolsuper OR rolbypassrls))
    GROUP BY 1, 2 ORDER BY 2, 1"""


def read_row_security(connection: Connection, dataset: Dataset) -> RowSecurity:
    """Read the row-level security of a dataset's hot table."""
    table = partitions.regclass(partitions.hot_parent(dataset))
    if not fetch_value(connection, "SELECT relrowsecurity FROM pg_class WHERE oid = to_regclass(%s)", (table,)):
        return RowSecurity()
    # The digest first: if the policies change meanwhile, the view refuses queries instead of applying the old ones.
    digest = ""
    if fetch_value(connection, "SELECT to_regproc('live.check_policies') IS NOT NULL"):
        digest = fetch_value(connection, "SELECT live.check_policies(to_regclass(%s), NULL)", (table,))
    [(is_forced, owner_bypasses, path)] = fetch(connection, _FLAGS, (table,))
    execute(connection, "SET LOCAL search_path = pg_catalog")  # so that the conditions have qualified names
    rows = fetch(connection, _POLICIES, (table,))
    execute(connection, "SELECT set_config('search_path', %s, true)", (path,))
    policies = tuple(
        RowSecurityPolicy(name, is_permissive, tuple(roles), condition, tree, None if uses_row else tuple(columns))
        for name, is_permissive, roles, condition, tree, uses_row, columns in rows
    )
    return RowSecurity(True, is_forced, is_forced and not owner_bypasses, digest, policies)


def require_every_row(connection: Connection, dataset: Dataset) -> None:
    """Raise AccessDenied if row-level security on the hot table applies to the session's role.

    This is for readers that cannot evaluate the policies.
    """
    table = partitions.hot_parent(dataset)
    if fetch_value(connection, "SELECT row_security_active(to_regclass(%s)::oid)", (partitions.regclass(table),)):
        cause = (
            f"row-level security on {table} applies to this role, and cannot be applied to the lake (the rows "
            "that were moved to S3)"
        )
        hint = (
            f"Read the view live.{dataset.name} in PostgreSQL instead. To include cold rows in that view, first "
            f"run `tiering rehydrate {dataset.name} --from TIME --to TIME`. Alternatively, use a role with "
            "BYPASSRLS."
        )
        raise errors.AccessDenied("query", dataset.name, cause, hint)


def direct_readers(connection: Connection, dataset: str) -> dict[str, list[str]]:
    """Find roles that can bypass a table's row-level security by reading Tiering's underlying tables directly.

    Return the readable partitions, warm tables and old copies for each role.
    """
    readers: dict[str, list[str]] = {}
    for table, role in fetch(connection, _DIRECT_READERS, {"dataset": dataset}):
        readers.setdefault(role, []).append(table)
    return readers
