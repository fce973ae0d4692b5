"""Check a restored PostgreSQL server: read every table, verify every B-tree, and count Tiering's own rows.

Indexes are checked with amcheck. If the server lacks that extension, an ordered index scan must return as many rows as
a sequential scan, in the right order. A table or index that needs a library or locale that this machine lacks is listed
as unchecked, not as damaged.

The checks of a database run on one connection per core, and a large table is read in block ranges.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from typing import Any

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.backup.plan.collations import CollationChange
from tiering.backup.plan.dumps import BATCH_PARENT_PREFIX
from tiering.backup.stores.postgres.collations import read_collation_changes
from tiering.backup.stores.postgres.source_reading import measure_tables
from tiering.errors import SettingsError
from tiering.model.backup import lsn_number
from tiering.model.text import plural
from tiering.stores.machine import count_cores, measure_memory_bytes
from tiering.stores.postgres.connection import execute, fetch, map_errors
from tiering.stores.servers.scratch import SESSION_OPTIONS

UNCHECKED_MAX = 20
PIECE_BLOCKS = 1 << 17
"""How many table blocks one parallel check of a restored server reads: 1 GB at the default block size."""

_CONNECTIONS_MIN = 2
_CONNECTIONS_MAX = 16
_BLOOM_BYTES_MAX = 512 << 20
"""The upper limit for `maintenance_work_mem` during index checks.

That setting limits the Bloom filter, of 2 bytes per entry, with which amcheck finds missing entries.
"""

_HOST_ERROR_SOURCES = ("dfmgr.c", "pg_locale")
"""The PostgreSQL source files whose errors mean that this machine cannot load a library or locale.

The SQLSTATE is not enough, because a missing library and a lost data file share the same code.
"""

# The classes "internal error", which includes corrupt data and indexes, and "system error", such as failed I/O.
_DAMAGE_SQLSTATES = ("XX", "58")
# The classes "insufficient resources" and "operator intervention".
_INTERRUPTION_SQLSTATES = ("53", "57")
_NO_BINARY_OUTPUT = ("0A000", "42883")

# A connection limit of -2 marks a database whose DROP was interrupted.
_DATABASES = """
    SELECT datname, pg_encoding_to_char(encoding) FROM pg_database
    WHERE datallowconn AND datconnlimit <> -2 AND datname <> 'template0' ORDER BY 1"""

# The server quotes the names, because psycopg2 assumes UTF-8 for that.
# A virtual generated column is not stored, and its expression may fail.
_RELATIONS = """
    SELECT format('%I.%I', n.nspname, c.relname), c.relkind,
           CASE c.relam WHEN (SELECT oid FROM pg_am WHERE amname = 'heap') THEN c.relpages ELSE 0 END,
           array(SELECT quote_ident(attname) FROM pg_attribute
                 WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v')
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'm', 't', 'S') AND c.relpersistence = 'p' AND c.relispopulated
    ORDER BY c.oid"""

# Non-partial B-trees on plain columns: these can be checked by a forced index scan.
_INDEXES = """
    SELECT n.nspname, t.relname, i.relname, a.attname
    FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_class t ON t.oid = x.indrelid
    JOIN pg_namespace n ON n.oid = t.relnamespace JOIN pg_am m ON m.oid = i.relam
    JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum = x.indkey[0]
    WHERE m.amname = 'btree' AND x.indisvalid AND x.indpred IS NULL AND x.indexprs IS NULL
      AND t.relkind IN ('r', 'm') AND t.relpersistence = 'p' AND t.relispopulated AND NOT x.indisexclusion
    ORDER BY i.oid"""

_INDEX_SCAN = """
    SELECT count(*), count(*) FILTER (WHERE k < before)
    FROM (SELECT {key} k, lag({key}) OVER () before FROM ONLY {table} ORDER BY {key}) w"""

_BTREES = """
    SELECT i.oid, i.oid::regclass::text
    FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_am m ON m.oid = i.relam
    WHERE m.amname = 'btree' AND x.indisvalid AND i.relpersistence = 'p' AND i.relkind = 'i'
    ORDER BY i.relpages DESC, 1"""

_AMCHECK_SCHEMA = (
    "SELECT nspname FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace WHERE extname = 'amcheck'"
)

_LEDGER_TABLES = """
    SELECT table_schema, table_name FROM information_schema.tables
    WHERE table_type = 'BASE TABLE' AND table_schema = 'tiering' ORDER BY 1, 2"""


@dataclass
class InspectionFindings:
    """The results of checking a restored PostgreSQL server: how much was read, and which problems were found."""

    databases: int = 0
    relations: int = 0
    rows: int = 0
    indexes: int = 0
    has_amcheck: bool = False
    ours: dict[str, int] = field(default_factory=dict)
    table_bytes: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)

    @contextmanager
    def record_errors(self, subject: str) -> Iterator[None]:
        """Catch a PostgreSQL error from the block, and add it to `problems`.

        An error from loading a library or locale goes to `unchecked` instead. Interruptions are raised.
        """
        try:
            yield
        except psycopg2.Error as exc:
            if _is_interruption(exc):
                raise
            is_of_machine = (exc.diag.source_file or "").startswith(_HOST_ERROR_SOURCES)
            message = f"{subject}: {' '.join(str(exc).split())}"
            if is_of_machine:
                self.unchecked.append(message)
            else:
                self.problems.append(message)

    def add(self, other: InspectionFindings) -> None:
        """Add the findings of one parallel check."""
        self.relations += other.relations
        self.rows += other.rows
        self.indexes += other.indexes
        self.problems += other.problems
        self.unchecked += other.unchecked

    def facts(self) -> dict[str, object]:
        """Return the numbers of checked databases, tables, rows and indexes as a dict for the backup's test record."""
        return {
            "databases": self.databases, "relations": self.relations, "rows": self.rows, "indexes": self.indexes,
            "amcheck": self.has_amcheck, "tables": dict(self.ours), "unchecked": self.unchecked[:UNCHECKED_MAX],
        }  # fmt: skip


_Check = Callable[[Any, InspectionFindings], None]


def inspect_server(url: SecretStr, piece_blocks: int = PIECE_BLOCKS) -> InspectionFindings:
    """Check the tables and indexes of every connectable database on a temporary, restored server.

    `url` must log in as a superuser.

    Raises:
        SettingsError: this machine lacks the locale of a database.
        StoreUnavailable, StoreFull: a check was interrupted, which says nothing about the backup.
    """
    findings = InspectionFindings()
    connection_count = min(max(_CONNECTIONS_MIN, count_cores()), _CONNECTIONS_MAX)
    with map_errors("prove", "restored server"):
        with _connect(url) as connection:
            databases = fetch(connection, _DATABASES)
        for name, encoding in databases:
            # Names in SQL_ASCII are any bytes, which LATIN1 passes through in both directions.
            client_encoding = "LATIN1" if encoding == "SQL_ASCII" else encoding
            with ExitStack() as cleanup:
                connect = partial(_connect, url, dbname=name, client_encoding=client_encoding)
                connections = [cleanup.enter_context(connect()) for _ in range(connection_count)]
                _inspect_database(connections, name, piece_blocks, findings)
    return findings


def list_collation_changes(url: SecretStr) -> list[CollationChange]:
    """List the collations whose versions have changed, in every database of a temporary, restored server.

    A database that cannot be queried is skipped, because `inspect_server` reports such failures.
    """
    changes = []
    with map_errors("compare the collation versions of", "restored server"):
        with _connect(url) as connection:
            databases = fetch(connection, _DATABASES)
        for name, encoding in databases:
            client_encoding = "LATIN1" if encoding == "SQL_ASCII" else encoding
            with (
                suppress(psycopg2.Error, SettingsError),
                _connect(url, dbname=name, client_encoding=client_encoding) as connection,
            ):
                changes += read_collation_changes(connection)
    return changes


def read_replay_position(url: SecretStr) -> tuple[int, str]:
    """Return a server's last replayed LSN and its system identifier."""
    query = "SELECT pg_last_wal_replay_lsn()::text, system_identifier::text FROM pg_control_system()"
    with map_errors("prove", "restored server"), _connect(url) as connection:
        [(replayed, system_id)] = fetch(connection, query)
    return lsn_number(replayed or "0/0"), str(system_id)


def _is_interruption(error: psycopg2.Error) -> bool:
    """Return whether the backend was cancelled or killed, or ran out of memory or disk space."""
    return not error.pgcode or error.pgcode.startswith(_INTERRUPTION_SQLSTATES)


def _connect(url: SecretStr, **options: Any) -> closing[Any]:
    try:
        connection = psycopg2.connect(url.get_secret_value(), options=SESSION_OPTIONS, **options)
    except psycopg2.OperationalError as exc:
        if "setlocale()" in str(exc):
            hint = "Install that locale on this machine."
            raise SettingsError("prove", "restored server", " ".join(str(exc).split()), hint) from exc
        raise
    connection.autocommit = True
    return closing(connection)


def _inspect_database(connections: list[Any], name: str, piece_blocks: int, findings: InspectionFindings) -> None:
    findings.databases += 1
    bloom_bytes = min(_BLOOM_BYTES_MAX, measure_memory_bytes() // 4 // len(connections))
    for connection in connections:
        execute(connection, "SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'transaction_timeout'")
        execute(connection, "SET enable_tidscan = on; SET maintenance_work_mem = %s", (bloom_bytes >> 10,))
    connection = connections[0]
    for (gid,) in fetch(connection, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"):
        execute(connection, "ROLLBACK PREPARED %s", (gid,))  # nobody else would release its locks

    # The indexes come first, because their checks cannot be split.
    checks: list[_Check] = []
    if fetch(connection, "SELECT FROM pg_available_extensions WHERE name = 'amcheck'"):
        findings.has_amcheck = True
        with findings.record_errors(name):
            function = _install_amcheck(connection)
            for oid, index in fetch(connection, _BTREES):
                checks.append(partial(_check_with_amcheck, function, oid, f"{name}: index {index}"))
    else:
        checks.append(partial(_check_indexes, name))
    for relation, kind, block_count, columns in fetch(connection, _RELATIONS):
        if relation.startswith(BATCH_PARENT_PREFIX) and not columns:
            continue
        # The count is an estimate, so the last range has no end.
        edges = list(range(piece_blocks, block_count, piece_blocks))
        for blocks in zip([0, *edges], [*edges, None], strict=True):
            checks.append(partial(_read_blocks, name, relation, columns if kind in "rm" else None, blocks))
    _run_checks(connections, checks, findings)

    with findings.record_errors(name):
        findings.table_bytes |= measure_tables(connection, name)
    for schema, table in fetch(connection, _LEDGER_TABLES):
        with findings.record_errors(f"{name}: {schema}.{table}"):
            count_query = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(schema, table))
            findings.ours[f"{name}.{schema}.{table}"] = int(fetch(connection, count_query)[0][0])


def _run_checks(connections: list[Any], checks: list[_Check], findings: InspectionFindings) -> None:
    idle_connections: SimpleQueue[Any] = SimpleQueue()
    for connection in connections:
        idle_connections.put(connection)

    def run_check(check: _Check) -> InspectionFindings:
        own_findings = InspectionFindings()
        connection = idle_connections.get()
        try:
            check(connection, own_findings)
        finally:
            idle_connections.put(connection)
        return own_findings

    with ThreadPoolExecutor(len(connections), "inspect") as pool:
        try:
            for future in as_completed([pool.submit(run_check, check) for check in checks]):
                findings.add(future.result())
        except BaseException:  # the other checks could take hours
            pool.shutdown(wait=False, cancel_futures=True)
            for connection in connections:
                with suppress(psycopg2.Error):
                    connection.cancel()
            raise


def _read_blocks(
    database: str, relation: str, columns: list[str] | None, blocks: tuple[int, int | None], connection: Connection,
    findings: InspectionFindings,
) -> None:  # fmt: skip
    """Read and count the rows in a block range."""
    begin, end = blocks
    condition = f"ctid >= '({begin},0)'" if begin else "true"
    if end:
        condition += f" AND ctid < '({end},0)'"
    # Unlike count(*), COPY also reads the TOAST values. ONLY is needed because a child may be a foreign table.
    copy = f"COPY (SELECT {', '.join(columns or ())} FROM ONLY {relation} WHERE {condition}) TO '/dev/null'"
    with findings.record_errors(f"{database}: {relation}"):
        try:
            row_count = execute(connection, f"{copy} (FORMAT binary)")
        except psycopg2.Error as exc:
            if exc.pgcode not in _NO_BINARY_OUTPUT:
                raise
            row_count = execute(connection, copy)
        if columns is not None:
            findings.rows += max(0, row_count)
        if end is None:
            findings.relations += 1


def _install_amcheck(connection: Connection) -> sql.Identifier:
    """Install amcheck, and return the qualified name of its function for B-trees."""
    for (trigger,) in fetch(connection, "SELECT evtname FROM pg_event_trigger"):  # it may forbid or record DDL
        execute(connection, sql.SQL("ALTER EVENT TRIGGER {} DISABLE").format(sql.Identifier(trigger)))
    execute(connection, "CREATE EXTENSION IF NOT EXISTS amcheck SCHEMA pg_catalog")
    return sql.Identifier(fetch(connection, _AMCHECK_SCHEMA)[0][0], "bt_index_check")


def _check_with_amcheck(
    function: sql.Identifier, oid: int, subject: str, connection: Connection, findings: InspectionFindings
) -> None:
    call = sql.SQL("SELECT {}({}::regclass").format(function, sql.Literal(oid))
    with findings.record_errors(subject):
        try:
            execute(connection, call + sql.SQL(", true)"))
        except psycopg2.Error as exc:
            if _is_interruption(exc) or str(exc.pgcode).startswith(_DAMAGE_SQLSTATES):
                raise
            # The comparison with the table evaluates the index's expressions, which may depend on the session.
            execute(connection, call + sql.SQL(")"))
            findings.unchecked.append(f"{subject} was not compared with its table: {exc.diag.message_primary}")
        findings.indexes += 1


def _check_indexes(database: str, connection: Connection, findings: InspectionFindings) -> None:
    """Scan each index in order, and compare the row count with that of a sequential scan."""
    counts: dict[tuple[str, str], int] = {}
    for schema, table, index, column in fetch(connection, _INDEXES):
        name = sql.Identifier(schema, table)
        key = sql.Identifier(column)
        try:
            with connection.cursor() as cursor:
                if (schema, table) not in counts:
                    cursor.execute(
                        "SET enable_indexscan = off; SET enable_indexonlyscan = off; SET enable_seqscan = on"
                    )
                    cursor.execute(sql.SQL("SELECT count(*) FROM ONLY {}").format(name))
                    counts[schema, table] = int(cursor.fetchall()[0][0])
                cursor.execute("SET enable_indexscan = on; SET enable_indexonlyscan = on; SET enable_seqscan = off")
                statement = sql.SQL(_INDEX_SCAN).format(key=key, table=name)
                cursor.execute(sql.SQL("EXPLAIN {}").format(statement))
                if not any(f" {index} on " in str(line) for (line,) in cursor.fetchall()):
                    continue  # the planner chose another index with the same order, which is checked separately
                cursor.execute(statement)
                scanned, misordered = cursor.fetchall()[0]
        except psycopg2.Error as exc:
            if _is_interruption(exc):
                raise
            if exc.pgcode != "42883":  # the key's type has no < operator
                findings.problems.append(f"{database}: index {schema}.{index}: {' '.join(str(exc).split())}")
            continue
        findings.indexes += 1
        if scanned != counts[schema, table] or misordered:
            table_rows = counts[schema, table]
            cause = f"returns {plural(scanned, 'row')}, {misordered} out of order, and the table has {table_rows}"
            findings.problems.append(f"{database}: index {schema}.{index} {cause}")
    execute(connection, "SET enable_seqscan = on")  # later checks on this connection must read the tables
