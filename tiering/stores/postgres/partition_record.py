"""Record a partition's definition before it is moved, so that `partition_rebuild.py` can recreate it.

The goal is that `pg_dump --schema-only` prints the same before the move and after the partition has been moved back.

Rejected alternatives:

- Running pg_dump: workers may not have it, and it does not distinguish a partition's own objects from inherited ones.
- Keeping the emptied table: that would stop the application from dropping the functions, types and roles that the table
  uses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model.partition_definition import PartitionDefinition, RebuildPhase
from tiering.stores.postgres.connection import execute, fetch, qualified_names
from tiering.stores.postgres.partitions import regclass

FORMAT_VERSION = 1

INDEX_METHOD = """substring(pg_get_indexdef(indexrelid) FROM '^(?:[^"(]|"[^"]*")* (USING .*)')"""
"""SQL that extracts the `USING …` part of an index's definition, even if a quoted name contains "USING"."""

STORAGE = "CASE attstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END"
COMPRESSION = "CASE attcompression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' ELSE 'DEFAULT' END"

POLICY_CLAUSES = """concat(
    CASE WHEN NOT polpermissive THEN 'AS RESTRICTIVE ' END, 'FOR ',
    CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE' WHEN 'd' THEN 'DELETE'
                ELSE 'ALL' END,
    ' TO ' || (SELECT string_agg(id::regrole::text, ', ') FROM unnest(polroles) id WHERE id <> 0),
    ' USING (' || pg_get_expr(polqual, polrelid) || ')',
    ' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')')"""
"""SQL that builds the part of a CREATE POLICY statement after the table's name, from a `pg_policy` row."""


def _set_options(options: str, prefix: str = "") -> str:
    return f"""(SELECT 'SET (' || string_agg(format('{prefix}%I = %L', option_name, option_value), ', ') || ')'
                FROM pg_options_to_table({options}))"""


def _comment(target: str, row: str, column: str = "0") -> str:
    return f"""(SELECT format('COMMENT ON %s IS %L', {target}, description) FROM pg_description
                WHERE (objoid, classoid, objsubid) = ({row}.oid, {row}.tableoid, {column}))"""


# Each query below yields phases and statements. A statement is NULL where the partition has nothing of its own.
_PARTITION = """
    WITH t AS (SELECT c.tableoid, c.*, inhparent AS parent, c.oid::regclass::text AS name,
                      format('tiering_stage.%I', relname) AS staged,
                      format('ALTER TABLE %s ', c.oid::regclass) AS alter_table,
                      format('ALTER TABLE tiering_stage.%I ', relname) AS alter_staged
               FROM pg_class c JOIN pg_inherits ON inhrelid = c.oid WHERE c.oid = {table}::regclass)"""

_TABLE = f"""
    SELECT s.* FROM t, LATERAL (VALUES
        ('empty', CASE relpersistence WHEN 'u' THEN alter_staged || 'SET UNLOGGED' END),
        ('empty', (SELECT alter_staged || format('SET ACCESS METHOD %I', amname) FROM pg_am
                   WHERE oid = relam AND amname <> 'heap')),
        ('empty', (SELECT alter_staged || format('SET TABLESPACE %I', spcname) FROM pg_tablespace
                   WHERE oid = reltablespace)),
        ('empty', alter_staged || {_set_options("reloptions")}),
        ('empty', (SELECT alter_staged || {_set_options("reloptions", "toast.")} FROM pg_class
                   WHERE oid = t.reltoastrelid)),
        ('filled', {_comment("'TABLE ' || name", "t")}),
        ('filled', alter_table || 'REPLICA IDENTITY '
                   || CASE relreplident WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' END),
        ('filled', (SELECT alter_table || 'OWNER TO ' || t.relowner::regrole FROM pg_class
                    WHERE oid = parent AND relowner <> t.relowner))) s"""

_COLUMNS = f"""
    SELECT s.* FROM t JOIN pg_attribute a ON attrelid = t.oid AND attnum > 0 AND NOT attisdropped
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum),
    LATERAL (SELECT attnotnull, attstorage, attcompression, pg_get_expr(adbin, adrelid)
             FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
             WHERE (attrelid, attname) = (parent, a.attname)) p (is_not_null, storage, compression, expression),
    format('%sALTER %I ', alter_staged, attname) alter_column,
    LATERAL (VALUES
        ('empty', CASE WHEN attgenerated = '' AND pg_get_expr(adbin, adrelid) IS DISTINCT FROM p.expression
                  THEN alter_column || coalesce('SET DEFAULT ' || pg_get_expr(adbin, adrelid), 'DROP DEFAULT') END),
        ('empty', CASE WHEN attnotnull AND NOT p.is_not_null  -- from PostgreSQL 18 on, it is a constraint
                        AND current_setting('server_version_num')::integer < 180000
                  THEN alter_column || 'SET NOT NULL' END),
        ('empty', CASE WHEN attstorage <> p.storage THEN alter_column || 'SET STORAGE ' || {STORAGE} END),
        ('empty', CASE WHEN attcompression <> p.compression
                  THEN alter_column || 'SET COMPRESSION ' || {COMPRESSION} END),
        ('empty', alter_column || 'SET STATISTICS ' || nullif(attstattarget, -1)),
        ('empty', alter_column || {_set_options("attoptions")}),
        ('empty', {_comment("format('COLUMN %s.%I', staged, attname)", "t", "attnum")})) s"""

# The partition's constraints `k`, each with the parent's `p` that it inherits.
_CONSTRAINT_PAIRS = """
    t JOIN pg_constraint k ON conrelid = t.oid AND conname <> 'tiering_bounds'
      AND conparentid NOT IN (SELECT oid FROM pg_constraint WHERE conrelid = t.oid)
    LEFT JOIN pg_constraint p ON (p.conrelid, p.contype) = (parent, k.contype) AND CASE k.contype
        WHEN 'c' THEN (p.conname, p.convalidated) = (k.conname, k.convalidated)
        WHEN 'n' THEN pg_get_constraintdef(p.oid) = pg_get_constraintdef(k.oid)
        ELSE p.oid = k.conparentid END"""

_CONSTRAINTS = f"""
    SELECT s.* FROM {_CONSTRAINT_PAIRS},
    LATERAL (SELECT CASE WHEN p.oid IS NULL AND k.contype <> 't'
                    THEN format('ADD CONSTRAINT %I %s', k.conname, pg_get_constraintdef(k.oid)) END) own (addition),
    LATERAL (VALUES
        ('empty', CASE WHEN k.convalidated AND k.contype <> 'f' THEN alter_staged || addition END),
        ('foreign_keys', CASE WHEN k.convalidated AND k.contype = 'f'
                         THEN alter_staged || addition || ' NOT VALID' END),
        ('filled', CASE WHEN NOT k.convalidated THEN alter_table || addition END),
        ('attached', {_comment("format('CONSTRAINT %I ON %s', k.conname, name)", "k")})) s
    ORDER BY k.contype  -- NOT NULL before a primary key, which would add it under another name"""

# The partition's indexes `i`, each with its constraint `k` and the parent's index `p`.
_INDEX_PAIRS = """
    t JOIN pg_index ON indrelid = t.oid AND indisvalid JOIN pg_class i ON i.oid = indexrelid
    LEFT JOIN pg_constraint k ON (conrelid, conindid) = (t.oid, i.oid) AND contype <> 'f'
    LEFT JOIN pg_inherits ON inhrelid = i.oid LEFT JOIN pg_class p ON p.oid = inhparent"""

_INDEXES = f"""
    SELECT 'empty', statement FROM {_INDEX_PAIRS}, format('INDEX tiering_stage.%I ', i.relname) target, unnest(ARRAY[
        CASE WHEN p.oid IS NULL AND k.oid IS NULL THEN format(
            'CREATE %sINDEX %I ON %s %s', CASE WHEN indisunique THEN 'UNIQUE ' END, i.relname, staged, {INDEX_METHOD})
        END,
        (SELECT 'ALTER ' || target || 'RESET (' || string_agg(quote_ident(option_name), ', ') || ')'
         FROM pg_options_to_table(p.reloptions)),
        'ALTER ' || target || {_set_options("i.reloptions")},
        CASE WHEN i.reloptions IS DISTINCT FROM p.reloptions THEN 'REINDEX ' || target END,
        (SELECT format('ALTER %sSET TABLESPACE %I', target, spcname) FROM pg_tablespace s, pg_database
         WHERE datname = current_database() AND s.oid = coalesce(nullif(i.reltablespace, 0), dattablespace)
           AND i.reltablespace <> coalesce(p.reltablespace, 0)),
        (SELECT 'ALTER ' || target || string_agg(format('ALTER %s SET STATISTICS %s', attnum, attstattarget), ', ')
         FROM pg_attribute WHERE attrelid = i.oid AND attstattarget >= 0),
        CASE WHEN indisclustered THEN alter_staged || format('CLUSTER ON %I', i.relname) END,
        CASE WHEN indisreplident THEN alter_staged || format('REPLICA IDENTITY USING INDEX %I', i.relname) END,
        {_comment("target", "i")}]) WITH ORDINALITY s (statement, place)
    ORDER BY i.oid, place"""

_STATISTICS = f"""
    SELECT 'empty', statement FROM t JOIN pg_statistic_ext x ON stxrelid = t.oid,
    format('STATISTICS %s.%I', stxnamespace::regnamespace, stxname) target, concat_ws('; ',
        left(pg_get_statisticsobjdef(x.oid), -length(name)) || staged,
        'ALTER ' || target || ' SET STATISTICS ' || nullif(stxstattarget, -1),
        {_comment("target", "x")},
        'ALTER ' || target || ' OWNER TO ' || stxowner::regrole) statement"""

_TRIGGERS = f"""
    SELECT s.* FROM t JOIN pg_trigger g ON tgrelid = t.oid LEFT JOIN pg_trigger p ON p.oid = g.tgparentid,
    LATERAL (VALUES
        ('filled', CASE WHEN p.oid IS NULL THEN pg_get_triggerdef(g.oid) END),
        ('attached', CASE WHEN g.tgenabled <> coalesce(p.tgenabled, 'O') THEN alter_table || format('%s TRIGGER %I',
            CASE g.tgenabled WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'A' THEN 'ENABLE ALWAYS'
                             ELSE 'ENABLE' END, g.tgname) END),
        ('attached', {_comment("format('TRIGGER %I ON %s', g.tgname, name)", "g")})) s
    WHERE NOT coalesce(p.tgisinternal, g.tgisinternal)  -- PostgreSQL 14 marks inherited ones as internal"""

# The policies are one statement: without a restrictive one, the others would show too much.
# A partition that is open beside protected ones is recorded as such, or it would get their protection.
_ROW_SECURITY = f"""
    SELECT s.* FROM t, LATERAL (VALUES
        ('row_security', CASE WHEN relrowsecurity THEN alter_table || 'ENABLE ROW LEVEL SECURITY'
            WHEN (SELECT bool_or(relrowsecurity) FROM pg_inherits JOIN pg_class ON oid = inhrelid
                  WHERE inhparent = parent)
            THEN alter_table || 'DISABLE ROW LEVEL SECURITY' END),
        ('filled', CASE WHEN relforcerowsecurity THEN alter_table || 'FORCE ROW LEVEL SECURITY' END),
        ('row_security', (
            SELECT string_agg(concat_ws('; ', format('CREATE %s %s', target, {POLICY_CLAUSES}),
                                        {_comment("target", "p")}), '; ')
            FROM pg_policy p, format('POLICY %I ON %s', polname, name) target WHERE polrelid = t.oid))) s"""

_GRANTS = """
    SELECT 'filled', format('GRANT %s ON %s TO %s%s', string_agg(privilege_type || columns, ', '), name,
                            coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
                            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
    FROM t, LATERAL (SELECT '', relacl UNION ALL SELECT format(' (%I)', attname), attacl FROM pg_attribute
                     WHERE attrelid = t.oid AND NOT attisdropped) lists (columns, acl), aclexplode(acl) WITH ORDINALITY
    WHERE grantee <> relowner OR columns <> '' OR is_grantable
    GROUP BY name, columns, grantee, is_grantable ORDER BY columns, min(ordinality)"""

_OWNER_REVOCATIONS = """
    SELECT 'attached', format('REVOKE %s ON %s FROM %s', privilege_type, name, relowner::regrole)
    FROM t, aclexplode(acldefault('r', relowner))
    WHERE NOT relacl @> makeaclitem(relowner, relowner, privilege_type, false)"""

_STATEMENTS = (
    _TABLE, _COLUMNS, _CONSTRAINTS, _INDEXES, _STATISTICS, _TRIGGERS, _ROW_SECURITY, _GRANTS, _OWNER_REVOCATIONS,
)  # fmt: skip

_COLUMN_NAMES = """SELECT attname FROM t JOIN pg_attribute ON attrelid = t.oid
                   WHERE attnum > 0 AND NOT attisdropped ORDER BY attnum"""
_INDEX_NAMES = f"""
    SELECT p.relname, CASE WHEN contype IS NOT DISTINCT FROM (
                          SELECT contype FROM pg_constraint WHERE oid = k.conparentid) THEN i.relname ELSE '' END
    FROM {_INDEX_PAIRS} WHERE p.oid IS NOT NULL"""
_CONSTRAINT_NAMES = f"""SELECT p.conname, k.conname FROM {_CONSTRAINT_PAIRS}
                        WHERE k.contype IN ('f', 'n') AND p.conname <> k.conname"""


def read_definition(connection: Connection, partition: str, field_ids: Mapping[str, int]) -> PartitionDefinition:
    """Read everything needed to recreate an attached partition, such as its indexes, constraints, triggers and grants.

    `field_ids` maps the partition's column names to their permanent field IDs.
    """

    def select(query: str) -> list[tuple[Any, ...]]:
        return fetch_about(connection, partition, _PARTITION + query)

    statements: list[tuple[RebuildPhase, str]] = []
    with qualified_names(connection):
        for query in _STATEMENTS:
            statements += [(RebuildPhase(phase), statement) for phase, statement in select(query) if statement]
    return PartitionDefinition(
        FORMAT_VERSION,
        columns=tuple((name, field_ids.get(name, 0)) for (name,) in select(_COLUMN_NAMES)),
        index_names=dict(select(_INDEX_NAMES)),
        constraint_names=dict(select(_CONSTRAINT_NAMES)),
        statements=tuple(statements),
    )


def fetch_about(connection: Connection, table: str, query: str) -> list[tuple[Any, ...]]:
    """Run a catalog query about a table, replacing `{table}` with the table's name as a literal.

    No parameters are passed, so the query can use `%` in calls to SQL's format().
    """
    return fetch(connection, sql.SQL(query).format(table=sql.Literal(regclass(table))))


def drop_statistics(connection: Connection, table: str) -> None:
    """Drop a detached partition's extended statistics objects.

    They would otherwise remain in their schema, and their names could not be reused.
    """
    query = """SELECT format('DROP STATISTICS %s.%I', stxnamespace::regnamespace, stxname) FROM pg_statistic_ext
               WHERE stxrelid = {table}::regclass AND pg_has_role(stxowner, 'USAGE')"""
    for (statement,) in fetch_about(connection, table, query):
        execute(connection, statement)
