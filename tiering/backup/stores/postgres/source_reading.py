"""List a PostgreSQL server's tables and their sizes, to check that a backup is complete.

The catalogs and file sizes are read. No table is scanned.
"""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.backup.plan.dumps import DumpedDatabase
from tiering.backup.plan.losses import TableStatistics, estimate_rows, is_content_table
from tiering.backup.plan.source_inventory import SourceItem, SourceReading, describe_names
from tiering.backup.stores.postgres.wal import WalServer
from tiering.errors import TieringError
from tiering.stores.ledger.statistics import sum_read_copy_rows
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, fetch

_DATABASES = """SELECT datname FROM pg_database
                WHERE datconnlimit <> -2 AND datname NOT IN ('template0', 'template1') ORDER BY 1"""

# Names are read as UTF-8 bytes, so that they are equal under any client encoding. SQL_ASCII cannot be converted.
_NAME = """convert_to(format('%I.%I', n.nspname, c.relname),
                      CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END)"""
_TABLES = """pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'm') AND c.relpersistence = 'p' AND n.nspname !~ '^(pg_|information_schema$)'"""
# Opening a table of another access method needs its extension's library, which the test restore's machine may lack.
_SIZE = "CASE c.relam WHEN (SELECT oid FROM pg_am WHERE amname = 'heap') THEN pg_relation_size(c.oid) ELSE 0 END"
_DUMPED = f"""
    SELECT {_NAME},
           c.relkind = 'r' AND NOT EXISTS (SELECT FROM pg_depend
                                           WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')
    FROM {_TABLES} ORDER BY 1"""

# A rename, rewrite or TRUNCATE gives a catalog row a new xmin. Otherwise only VACUUM shortens a table's file.
# pg_relation_size would wait for an exclusive lock, so a table that has one gets no size.
_READING = f"""
    SELECT {_NAME},
           concat_ws(' ', (SELECT xmin FROM pg_database WHERE datname = current_database()), n.xmin, c.oid, c.xmin,
                     pg_stat_get_vacuum_count(c.oid) + pg_stat_get_autovacuum_count(c.oid)),
           CASE WHEN c.oid NOT IN (SELECT relation FROM pg_locks WHERE mode = 'AccessExclusiveLock'
                                   AND locktype = 'relation') THEN {_SIZE} END,
           c.relpages * current_setting('block_size')::bigint, c.reltuples::bigint,
           pg_stat_get_live_tuples(c.oid), pg_stat_get_dead_tuples(c.oid)
    FROM {_TABLES}"""


def read_cluster(url: SecretStr) -> SourceReading:
    """Measure the tables of every database on a server.

    A database that cannot be queried is listed in `unread`, because a base backup still includes it.
    """
    server = WalServer(url)
    with server.open_connection("inspect") as connection:
        databases = list_databases(connection)
        [(is_standby,)] = fetch(connection, "SELECT pg_is_in_recovery()")
    reading = SourceReading()
    unread_names = []
    for name in databases:
        try:
            with server.open_database(name) as connection:
                _read_database(connection, name, reading)
        except TieringError:
            reading.content[name] = None
            unread_names.append(name)
    reading.unread += describe_names("databases that Tiering's role could not query", unread_names)
    if is_standby:
        # Its backup ends at the last flushed page, which can be earlier than what a query has seen.
        return SourceReading({}, reading.content, ["the whole source, which is a standby"])
    return reading


def _read_database(connection: Connection, database: str, reading: SourceReading) -> None:
    execute(connection, "SET LOCAL quote_all_identifiers = off; SET LOCAL lock_timeout = %s", (LOCK_TIMEOUT_MS,))
    statistics = []
    locked_names = []
    for raw_name, version, size_bytes, *counters in fetch(connection, _READING):
        table = _decode(raw_name)
        # A locked table's DROP may be in the WAL already, while its commit waits for a synchronous standby.
        if size_bytes is None:
            locked_names.append(f"{database}.{table}")
        else:
            reading.items[f"{database}.{table}"] = SourceItem(size_bytes, version)
        if is_content_table(table):
            statistics.append(TableStatistics(size_bytes, *counters))
    reading.content[database] = _without_read_copies(connection, *estimate_rows(statistics))
    reading.unread += describe_names("tables that were locked", locked_names)


def read_snapshots(snapshots: Sequence[Connection], manifest: Sequence[DumpedDatabase]) -> SourceReading:
    """List the tables in a dump's snapshots. Sizes are left at 0, because a restore compares all rows anyway."""
    reading = SourceReading()
    unhashed_names = []
    for snapshot, dumped in zip(snapshots, manifest, strict=True):
        for raw_name, is_original in fetch(snapshot, _DUMPED):
            table = _decode(raw_name)
            if table in dumped.omitted:
                continue
            if is_original:
                reading.items[_without_quotes(f"{dumped.name}.{table}")] = SourceItem(0)
            elif table not in dumped.tables:
                unhashed_names.append(f"{dumped.name}.{table}")
        if fetch(snapshot, "SELECT FROM pg_largeobject_metadata LIMIT 1"):
            reading.unread.append(f"the large objects of {dumped.name}")
        row_count = sum(count for table, (count, _) in dumped.tables.items() if is_content_table(table))
        reading.content[dumped.name] = _without_read_copies(snapshot, row_count, row_count)
    reading.unread += describe_names("materialized views and the tables of extensions", unhashed_names)
    return reading


def list_databases(connection: Connection) -> list[str]:
    """List a server's databases, without the two templates."""
    return [name for (name,) in fetch(connection, _DATABASES)]


def measure_tables(connection: Connection, database: str) -> dict[str, int]:
    """Return the size in bytes of each table in a restored database, keyed by `<database>.<schema>.<table>`."""
    execute(connection, "SET quote_all_identifiers = off; SET search_path = pg_catalog")
    rows = fetch(connection, f"SELECT {_NAME}, {_SIZE} FROM {_TABLES}")
    return {f"{database}.{_decode(raw_name)}": size_bytes for raw_name, size_bytes in rows}


def measure_dumped_tables(connection: Connection, database: str) -> dict[str, int]:
    """Return the size of each table in a database restored from pg_dump, keyed by its unquoted, qualified name."""
    return {_without_quotes(name): size_bytes for name, size_bytes in measure_tables(connection, database).items()}


def _without_quotes(name: str) -> str:
    """Remove the quotes from a name, so that it compares equal across PostgreSQL versions.

    A dump may be restored on a later major version, which quotes more keywords, such as `system_user`.
    """
    return name.replace('"', "")


def _without_read_copies(connection: Connection, low: int, high: int) -> tuple[int, int]:
    """Subtract from a low row estimate the rows that Tiering has temporarily copied back for reading.

    Otherwise dropping these copies would look like a data loss. Return the new low estimate and the unchanged high
    estimate.
    """
    return max(0, low - sum_read_copy_rows(connection)), high


def _decode(raw_name: memoryview) -> str:
    return bytes(raw_name).decode(errors="backslashreplace")
