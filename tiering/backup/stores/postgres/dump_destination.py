"""Check that the destination of a logical restore is empty, allowing for preinstalled objects.

A hosting provider or an extension may already have created objects, such as Supabase's schema `auth`. These keep their
definitions and rows. If a provider's table is empty, it is filled from the dump, because the user's tables may refer to
its rows.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.backup.plan.dumps import TIMESCALE, DumpedDatabase
from tiering.backup.stores.postgres.dump_snapshot import OWN_SCHEMAS, list_relations
from tiering.model.text import plural
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.restore_settings import UNFINISHED_SCHEMA

_NEW_DATABASE = (
    "The restore of a logical backup never overwrites data. Create a new database, and restore into that. See "
    "docs/runbooks/managed-postgresql.md."
)
_SERVICE_STATE = re.compile(r".*\.(schema_)?migrations|realtime\..*")
"""Matches the tables in which a hosting provider keeps its own state, which a restore must not overwrite.

These hold the provider's applied migrations, and Supabase's open channels.
"""

# Whoever has a superuser has no provider: the schemas of other roles are then those of applications.
_PROVIDER_SCHEMAS = """
    SELECT nspname, has_schema_privilege(n.oid, 'CREATE'),
           ARRAY(SELECT oid::bigint FROM pg_class WHERE relnamespace = n.oid AND relowner NOT IN (r.oid, datdba))
    FROM pg_namespace n, pg_roles r, pg_database
    WHERE rolname = current_user AND datname = current_database() AND NOT rolsuper AND nspowner NOT IN (r.oid, datdba)
      AND nspname !~ '^pg_' AND nspname NOT IN ('public', 'information_schema') AND nspname <> ALL (%s)"""
_IS_WRITABLE = """(has_schema_privilege(n.oid, 'USAGE') AND NOT row_security_active(c.oid)
                   AND has_table_privilege(c.oid, CASE c.relkind WHEN 'S' THEN 'UPDATE' ELSE 'INSERT' END))"""
# The dumped tables that the restore does not create: they exist, or their schema is closed to our role.
_PROVIDER_TABLES = f"""
    SELECT name, array_to_string(parts, ' '), {_IS_WRITABLE} AND has_table_privilege(c.oid, 'SELECT'), c.relhastriggers
    FROM unnest(%s::text[]) name CROSS JOIN parse_ident(name) parts JOIN pg_namespace n ON n.nspname = parts[1]
    LEFT JOIN pg_class c ON (c.relnamespace, c.relname) = (n.oid, parts[2])
    WHERE c.oid IS NOT NULL OR n.nspname = ANY (%s) ORDER BY 1"""
_UNWRITABLE_CONFIGURATION = f"""
    SELECT format('%%I.%%I', n.nspname, c.relname), n.nspname || ' ' || c.relname
    FROM pg_extension e JOIN pg_class c ON c.oid = ANY (e.extconfig) JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE e.extname = ANY (%s) AND NOT {_IS_WRITABLE} ORDER BY 1"""


@dataclass(slots=True)
class ProviderSchemas:
    """The schemas that a hosting provider has created in a restore's target database, and how to treat their tables.

    A schema counts as the provider's if neither Tiering's role nor the database's owner owns it.

    Attributes:
        closed_names: The provider's schemas in which Tiering's role cannot create objects.
        filled_tables: The quoted names of the provider's empty tables that receive rows from the dump.
        has_triggers: Whether one of the filled tables has a trigger or a foreign key.
        kept_tables: The provider's tables that are in the dump but are not restored. Maps the quoted name to `schema
            name`.
    """

    names: list[str] = field(default_factory=list)
    closed_names: list[str] = field(default_factory=list)
    filled_tables: list[str] = field(default_factory=list)
    has_triggers: bool = False
    kept_tables: dict[str, str] = field(default_factory=dict)


def require_new_database(connection: Connection, dumped: DumpedDatabase) -> ProviderSchemas:
    """Check that a database is empty except for its hosting provider's objects, and describe those objects.

    The provider's tables must be able to accept the dump's rows.

    Raises:
        AlreadyExists: the database has other tables or views, or rows in a table of the dump.
        AccessDenied: Tiering's role cannot fill one of the provider's tables.
    """
    database = connection.info.dbname
    provider = ProviderSchemas()
    relations = list_relations(connection)
    for schema, may_create, oids in fetch(connection, _PROVIDER_SCHEMAS, (list(OWN_SCHEMAS),)):
        provider.names.append(schema)
        if not may_create:
            provider.closed_names.append(schema)
        relations = [relation for relation in relations if relation.oid not in oids]
    if relations:
        cause = f"the database already has {plural(len(relations), 'relation')}, such as {relations[0].name}"
        if fetch_value(connection, "SELECT to_regnamespace(%s)", (UNFINISHED_SCHEMA,)):
            cause += ", from a restore that did not finish"
        raise errors.AlreadyExists("restore into", database, cause, _NEW_DATABASE)

    tables = fetch(connection, _PROVIDER_TABLES, (list(dumped.tables), provider.closed_names))
    for table, listed_name, is_writable, has_triggers in tables:
        row_count, _ = dumped.tables[table]
        if _SERVICE_STATE.fullmatch(table) or not (row_count or is_writable):
            provider.kept_tables[table] = listed_name
            continue
        if not is_writable:
            cause = f"the backup has rows of {table}, which Tiering's role can neither create nor fill"
            hint = (
                "Grant the role CREATE on the schema. If the table exists, grant SELECT and INSERT on all its rows "
                "instead."
            )
            raise errors.AccessDenied("restore into", database, cause, hint)
        if fetch(connection, f"SELECT FROM ONLY {table} LIMIT 1"):  # parse_ident has accepted the name
            raise errors.AlreadyExists("restore into", database, f"the table {table} has rows already", _NEW_DATABASE)
        provider.filled_tables.append(table)
        if row_count and has_triggers:
            provider.has_triggers = True
    return provider


def find_unwritable_configuration(connection: Connection, dumped: DumpedDatabase) -> dict[str, str]:
    """Find the extensions' configuration tables and sequences that Tiering's role cannot write.

    The result maps each quoted name to `schema name`, like `ProviderSchemas.kept_tables`.
    """
    # TimescaleDB's catalog is not a mere configuration: without it, the restore has to fail.
    extensions = [extension.name for extension in dumped.extensions if extension.name != TIMESCALE]
    rows = fetch(connection, _UNWRITABLE_CONFIGURATION, (extensions,))
    return {name: listed_name for name, listed_name in rows if name not in dumped.omitted}
