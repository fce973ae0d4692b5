"""Open the transaction snapshot that pg_dump will use, and describe the database as of that snapshot.

On its own, pg_dump takes its snapshot before it locks the tables. If Tiering renamed, attached or truncated a table
between those two steps while moving data, the table would be dumped wrongly. This module therefore locks the tables
first, and pg_dump imports the snapshot.

Source: https://www.postgresql.org/docs/18/mvcc-caveats.html
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace

import psycopg2
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.backup.plan.dumps import BATCH_PARENT_PREFIX, DumpedDatabase, DumpedExtension
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.survey import read_ledger_state
from tiering.stores.postgres.connection import Postgres, execute, fetch, take_advisory_lock
from tiering.stores.postgres.time_settings import read_database_times

LOCK_WAIT_SECONDS = 60
ATTEMPTS = 10
PAUSE_SECONDS = 0.5
"""How many seconds longer to wait before each new attempt to take a snapshot for pg_dump.

The wait lets Tiering's running data moves finish their current step.
"""
OWN_SCHEMAS = ("hot", "warm", "tiering", "tiering_stage", "tier_trash")

_IS_USER_RELATION = """n.nspname !~ '^pg_' AND n.nspname <> 'information_schema' AND NOT EXISTS (
    SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')"""
_RELATIONS = f"""
    SELECT c.oid, format('%I.%I', n.nspname, c.relname), c.relkind,
           has_schema_privilege(n.oid, 'USAGE') AND (c.relkind NOT IN ('r', 'p', 'S')
               OR has_table_privilege(c.oid, 'SELECT') AND NOT (c.relkind = 'r' AND row_security_active(c.oid)))
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p', 'S', 'v', 'm', 'f') AND {_IS_USER_RELATION} ORDER BY c.oid"""
# pg_dump also reads the rows of the tables and sequences that an extension has marked as its configuration.
_UNREADABLE_CONFIGURATION = """
    SELECT c.oid, format('%I.%I', n.nspname, c.relname), n.nspname = '_timescaledb_catalog'
    FROM pg_extension e JOIN pg_class c ON c.oid = ANY (e.extconfig) JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'S') AND (row_security_active(c.oid)
          OR NOT (has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'))) ORDER BY 2"""
# The partitions, owned sequences and views of these relations, and the tables whose defaults use them.
_WITH_DEPENDENTS = """
    WITH RECURSIVE omitted (oid) AS (
        SELECT unnest(%s::oid[])
        UNION SELECT coalesce(r.ev_class, a.adrelid, d.objid)
        FROM omitted JOIN pg_depend d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = omitted.oid
        LEFT JOIN pg_rewrite r ON (d.classid, d.objid) = (r.tableoid, r.oid)
        LEFT JOIN pg_attrdef a ON (d.classid, d.objid) = (a.tableoid, a.oid)
        WHERE d.classid = ANY ('{pg_class, pg_rewrite, pg_attrdef}'::regclass[]))
    SELECT c.oid, format('%%I.%%I', n.nspname, c.relname),
           n.nspname = ANY (%s) OR concat(root_schema.nspname, '.', root.relname) = ANY (%s)
    FROM omitted JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = c.relnamespace
    JOIN pg_class root ON root.oid = coalesce(pg_partition_root(c.oid), c.oid)
    JOIN pg_namespace root_schema ON root_schema.oid = root.relnamespace
    WHERE c.relkind IN ('r', 'p', 'S', 'v', 'm', 'f') ORDER BY 2"""
# Columns are hashed in the order of their names, because a restore puts inherited columns first. Generated columns are
# skipped, because a restore computes them again.
_COLUMNS = """
    SELECT name, (SELECT coalesce(string_agg(quote_ident(attname), ', ' ORDER BY attname), '') FROM pg_attribute
                  WHERE attrelid = to_regclass(name) AND attnum > 0 AND NOT attisdropped AND attgenerated = '')
    FROM unnest(%s::text[]) name WHERE to_regclass(name) IS NOT NULL"""
_DATABASE = """SELECT datname, pg_encoding_to_char(encoding), datcollate, datctype
               FROM pg_database WHERE datname = current_database()"""
EXTENSIONS = """
    WITH RECURSIVE member (extension, classid, objid) AS (
        SELECT oid, tableoid, oid FROM pg_extension
        UNION SELECT extension, d.classid, d.objid FROM member m JOIN pg_depend d
            ON (d.refclassid, d.refobjid) = (m.classid, m.objid) AND d.deptype IN ('e', 'i', 'a')
    ), used AS (
        SELECT extension, d.classid, d.objid FROM member m JOIN pg_depend d
            ON (d.refclassid, d.refobjid) = (m.classid, m.objid) AND d.deptype = 'n'
        EXCEPT TABLE member)
    SELECT extname, extversion, nspname, e.oid IN (SELECT extension FROM used),
           ARRAY(SELECT s.nspname || ' ' || relname
                 FROM member JOIN pg_class c ON (classid, objid) = (c.tableoid, c.oid)
                 JOIN pg_namespace s ON s.oid = relnamespace WHERE extension = e.oid AND relkind IN ('r', 'S'))
    FROM pg_extension e JOIN pg_namespace n ON n.oid = extnamespace ORDER BY e.oid"""
_THIS_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())"
# The bootstrap superuser has the OID 10, and no rows in pg_shdepend.
_ROLES = f"""SELECT rolname FROM pg_roles WHERE rolname !~ '^pg_'
             AND (oid = 10 OR oid IN (SELECT refobjid FROM pg_shdepend WHERE dbid = {_THIS_DATABASE})) ORDER BY 1"""
_OWNERS = f"""
    SELECT replace(replace(o.type, 'statistics object', 'statistics'), '-', ' '), o.identity, pg_get_userbyid(refobjid)
    FROM pg_shdepend s, pg_identify_object(classid, objid, 0) o
    WHERE dbid = {_THIS_DATABASE} AND deptype = 'o' AND coalesce(o.schema, '') !~ '^pg_'
      AND o.type NOT IN ('extension', 'default acl', 'user mapping', 'subscription', 'publication', 'event trigger')
      AND NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid) = (s.classid, s.objid)
                      AND (d.deptype = 'e' OR o.type = 'sequence' AND d.deptype IN ('a', 'i')))
    ORDER BY o.type <> 'schema', objid"""
_SETTINGS = f"""SELECT coalesce(rolname, ''), unnest(setconfig) FROM pg_db_role_setting
                LEFT JOIN pg_roles r ON r.oid = setrole WHERE setdatabase = {_THIS_DATABASE}"""


@dataclass(frozen=True, slots=True)
class UserRelation:
    """A table, view or sequence that belongs to no extension. Its name is quoted for SQL."""

    oid: int
    name: str
    kind: str
    is_readable: bool


@contextmanager
def hold_snapshots(databases: Sequence[Postgres]) -> Iterator[list[Connection]]:
    """Lock the tables of each database against DDL, and yield a connection with an open snapshot for each.

    With two databases, the one that holds Tiering's metadata must come last. No data move advances between the two
    snapshots, so together they show a state that a crash could have left.

    Raises:
        CommitConflict: Tables kept changing, data kept being moved, or a table stayed locked.
    """
    ledger = databases[-1]
    with ExitStack() as gate:
        for attempt in range(ATTEMPTS):
            # A backlog of moves can rename tables for days. After one lost race, new steps wait at the gate.
            if attempt == 1:
                take_advisory_lock(gate.enter_context(ledger.transaction("back up", ledger.name)), Lock.STEP_GATE)
            time.sleep(attempt * PAUSE_SECONDS)
            with ExitStack() as transactions:
                with ledger.transaction("back up", ledger.name, read_only=True) as connection:
                    ledger_state = read_ledger_state(connection) if len(databases) > 1 else None
                try:
                    connections = [transactions.enter_context(_lock_and_snapshot(database)) for database in databases]
                except errors.NotFound:
                    continue
                if ledger_state is None or ledger_state == read_ledger_state(connections[-1]):
                    # The gate opens before the dump. From here on, the table locks and the snapshots protect it.
                    gate.close()
                    yield connections
                    return
    cause = f"tables were changed or data was moved during each of {ATTEMPTS} attempts to take a consistent snapshot"
    raise errors.CommitConflict(
        "back up",
        databases[0].name,
        cause,
        "Repeat the backup at a time when no migration is running and Tiering moves less data.",
    )


def list_relations(connection: Connection) -> list[UserRelation]:
    """List the relations of a database, in the order of their creation."""
    return [UserRelation(*row) for row in fetch(connection, _RELATIONS)]


def find_omitted(connection: Connection, tiered_tables: Collection[str]) -> dict[int, str]:
    """Return the OID and name of each relation that the connection's role cannot dump.

    Raises:
        AccessDenied: These include a table that Tiering manages, one of Tiering's own tables, or TimescaleDB's catalog.
    """
    unreadable = {relation.oid: relation.name for relation in list_relations(connection) if not relation.is_readable}
    rows = fetch(connection, _WITH_DEPENDENTS, (list(unreadable), list(OWN_SCHEMAS), list(tiered_tables)))
    # What depends on these stays, because CREATE EXTENSION creates them again. Only their rows are missing.
    rows += fetch(connection, _UNREADABLE_CONFIGURATION)
    if needed := [name for _, name, is_needed in rows if is_needed]:
        cause = f"Tiering's role cannot read every row of {needed[0]}, or a sequence that it uses"
        hint = (
            "Grant the role SELECT on the table and its sequences, or pg_read_all_data. If the table uses row-level "
            "security, also give the role BYPASSRLS."
        )
        raise errors.AccessDenied("back up", connection.info.dbname, cause, hint)
    return {oid: name for oid, name, _ in rows}


def describe_database(connection: Connection, tiered_tables: Collection[str]) -> DumpedDatabase:
    """Describe a database's tables, extensions, roles and settings as of the connection's snapshot, for a dump.

    The tables' checksums are left empty. Raise AccessDenied if the role cannot read a table that Tiering needs.
    """
    omitted = find_omitted(connection, tiered_tables)
    relations = [relation for relation in list_relations(connection) if relation.oid not in omitted]
    [(name, encoding, collation, ctype)] = fetch(connection, _DATABASE)
    keys_query = "SELECT tableoid, oid FROM pg_constraint WHERE confrelid = ANY (%s::oid[])"
    omitted_names = set(omitted.values())
    return DumpedDatabase(
        name=name,
        major_version=connection.server_version // 10_000,
        encoding=encoding,
        collation=collation,
        ctype=ctype,
        extensions=[DumpedExtension(*row) for row in fetch(connection, EXTENSIONS)],
        tables={relation.name: (0, "") for relation in relations if relation.kind == "r"},
        omitted=sorted(omitted_names),
        omitted_keys=fetch(connection, keys_query, (list(omitted),)),
        roles=[role for (role,) in fetch(connection, _ROLES)],
        owners=[row for row in fetch(connection, _OWNERS) if row[1] not in omitted_names],
        settings=fetch(connection, _SETTINGS),
        times=read_database_times(connection),
    )


@contextmanager
def hash_in_background(connection: Connection, dumped: DumpedDatabase) -> Iterator[Callable[[], DumpedDatabase]]:
    """Hash a snapshot's tables in a thread while the block runs.

    The yielded function waits for the thread, and returns `dumped` with the hashes filled in.
    """
    stop = threading.Event()
    with ThreadPoolExecutor(1, "hash") as pool:
        hashes = pool.submit(hash_tables, connection, dumped.tables, stop)
        try:
            yield lambda: replace(dumped, tables=hashes.result())
        finally:
            stop.set()
            if not hashes.done():
                with suppress(psycopg2.Error):
                    connection.cancel()


def hash_tables(
    connection: Connection, tables: Collection[str], stop: threading.Event | None = None
) -> dict[str, tuple[int, str]]:
    """Return each table's row count and order-independent hash. Missing tables are skipped."""
    # Rows are hashed as text, which must not depend on the server's search path or currency format.
    execute(connection, "SET search_path = pg_catalog; SET lc_monetary = 'C'; SET statement_timeout = 0")
    if not connection.autocommit:
        execute(connection, "SAVEPOINT hashes")
    hashes = {}
    for table, columns in fetch(connection, _COLUMNS, (list(tables),)):  # the server has quoted both
        if stop and stop.is_set():
            break
        if table.startswith(BATCH_PARENT_PREFIX) and not columns:
            hashes[table] = 0, "0"
            continue
        query = f'SELECT count(*), sum(hashtextextended(ROW({columns})::text COLLATE "C", 0)) FROM ONLY {table}'
        [(row_count, digest)] = fetch(connection, query)
        hashes[table] = row_count, str(digest or 0)
        # The rollback releases the planner's locks on the table's indexes, which would fill the server's lock table.
        if not connection.autocommit:
            execute(connection, "ROLLBACK TO hashes")
    return hashes


@contextmanager
def _lock_and_snapshot(database: Postgres) -> Iterator[Connection]:
    """Lock a database's tables, and then open and yield the snapshot for a dump.

    Raise NotFound if a table was created, renamed or dropped in the meantime.
    """
    # The first query of a transaction takes its snapshot, so the tables are listed in another one. SET and LOCK take no
    # snapshot.
    with database.transaction("back up", database.name, read_only=True) as connection:
        tables = _list_lockable(connection)
    with database.snapshot("back up", database.name) as connection:
        execute(connection, f"SET LOCAL lock_timeout = '{LOCK_WAIT_SECONDS}s'")
        if tables:
            execute(connection, f"LOCK TABLE {', '.join(f'ONLY {table}' for table in tables)} IN ACCESS SHARE MODE")
        if _list_lockable(connection) != tables:
            raise errors.NotFound(
                "back up",
                database.name,
                "a table was created, renamed or dropped while the backup was starting",
                "Repeat the backup.",
            )
        yield connection


def _list_lockable(connection: Connection) -> list[str]:
    return [relation.name for relation in list_relations(connection) if relation.is_readable and relation.kind in "rp"]
