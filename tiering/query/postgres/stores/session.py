"""Run a user's statement in a PostgreSQL session in which temporary tables stand in for the tiered tables.

The session is one transaction that never commits. The statement is saved as a view over the temporary tables. The
temporary tables hold only the rows that the statement needs. They are therefore renamed afterwards, so that a SQL
function cannot find such a table by name and assume that it is complete.

Another connection reads the real tiered tables, so this session should never touch them. A lock of this session on a
tiered table shows that the statement bypassed the temporary table, and so missed the rows in other tiers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg2
import pyarrow as pa
from psycopg2 import errorcodes, sql
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import new_type, register_type

from tiering import errors
from tiering.model import Dataset
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.time_settings import TimeSettings
from tiering.query.plan.syntax import BadQuery, removed_dataset_error
from tiering.stores.postgres.connection import (
    Postgres,
    execute,
    execute_format,
    fetch,
    fetch_value,
    map_errors,
    owner_settings,
)
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.time_settings import FIXED_TEXT, create_fixed_text_function, use_times

RESULT_VIEW = "pg_temp.tiering_result"
ROWS_PER_FETCH = 10_000
FETCH_BYTES = 8 << 20

_ONE_SELECT = (
    "Write one SELECT in PostgreSQL's SQL. The statement can read tables, but cannot read MongoDB documents or write "
    "anything."
)
_FINAL_SEMICOLON = re.compile(r""";\s*(--[^\n'"$]*(\n\s*|\Z))*\Z""")
_SERVER_ERRORS = ("08", "28", "40", "42501", "53", "55", "57", "58", "XX")
"""Prefixes of the SQLSTATE codes that indicate a problem with the server or its permissions, not with the SQL."""
_TYPES_WITHOUT_TIMES = (16, 17, 20, 21, 23, 25, 114, 700, 701, 1043, 1700, 2950, 3802)
"""The OIDs of common PostgreSQL types whose text does not depend on the time zone or date style."""


class NeedsPrimaryKey(BadQuery):
    """PostgreSQL rejected a column that is missing from GROUP BY. A primary key on the temporary table may fix that."""


@dataclass(frozen=True, slots=True)
class ResultColumn:
    """A column of a statement's result, with the OID of its base type."""

    name: str
    type_oid: int


@dataclass(frozen=True, slots=True)
class QuerySession:
    """The transaction in the hot database in which a user's statement runs.

    `datasets` lists all tiered tables. `times` holds the time zone and date style for the statement.
    `removed_tables` has the names of the datasets that have moved rows but have left the policy, by their tables.
    """

    connection: Connection
    datasets: Sequence[Dataset]
    times: TimeSettings
    removed_tables: Mapping[str, str]

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """Run the `with` block in a savepoint that is always rolled back, which also releases the block's locks."""
        execute(self.connection, "SAVEPOINT undone")
        try:
            yield
        finally:
            if not self.connection.closed:
                execute(self.connection, "ROLLBACK TO undone; RELEASE undone")

    @contextmanager
    def read_only(self, times: TimeSettings | None = None) -> Iterator[None]:
        """Run the `with` block in a read-only savepoint, with the statement's settings.

        Use this for anything that may evaluate part of the user's statement, including planning it.
        """
        with self.savepoint(), self._statement_settings(times or self.times):
            execute(self.connection, "SET TRANSACTION READ ONLY")
            yield

    @contextmanager
    def _statement_settings(self, times: TimeSettings) -> Iterator[None]:
        with _map_statement_errors(), owner_settings(self.connection), use_times(self.connection, times):
            yield

    def bind(self, statement: str, *, reads_live_views: bool = False) -> list[ResultColumn]:
        """Validate a statement, save it as the view RESULT_VIEW, and return its columns. Raises BadQuery.

        The view stays bound to the tables that the statement's names refer to at this moment.
        """
        with self.read_only(), self.connection.cursor() as cursor:
            # The server refuses several statements here. One that passes cannot close the parenthesis below.
            cursor.execute(
                """SELECT set_config('tiering.statement', %s, true);
                   DO $$ DECLARE described refcursor := 'described';
                         BEGIN OPEN described FOR EXECUTE current_setting('tiering.statement'); END $$;
                   FETCH 0 FROM described""",
                (statement,),
            )
            columns = [ResultColumn(column.name, column.type_code) for column in cursor.description or ()]
            if not reads_live_views:
                self.require_complete()
        # A view has no columns of pseudo-types, such as `record`, and none with conflicting collations.
        listing = "SELECT oid FROM pg_type WHERE (typtype = 'p' OR typname = 'text') AND oid = ANY (%s::oid[])"
        type_oids = [column.type_oid for column in columns]
        as_text = {oid for (oid,) in fetch(self.connection, listing, (type_oids,))}
        names = [f"c{number}" for number in range(len(columns))]
        values = [
            f'{name}::text COLLATE "C"' if column.type_oid in as_text else name
            for name, column in zip(names, columns, strict=True)
        ]
        rows = f"(\n{_FINAL_SEMICOLON.sub('', statement)}\n) result ({', '.join(names)})"
        with self._statement_settings(self.times):
            execute(self.connection, f"CREATE VIEW {RESULT_VIEW} AS SELECT {', '.join(values)} FROM {rows}")
        return columns

    def explain(self) -> dict[str, Any]:
        """Return the statement's EXPLAIN plan, with the planner forced to use index conditions wherever possible."""
        with self.read_only(self.times.with_iso_output):  # `evaluate` reads the plan's constants back
            execute(self.connection, "SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_nestloop = off")
            plan = fetch_value(self.connection, f"EXPLAIN (FORMAT JSON, COSTS off) TABLE {RESULT_VIEW}")
            self.require_complete()
        return dict(plan[0]["Plan"])

    def evaluate(self, array: str, expression: str) -> list[Any]:
        """Evaluate a SQL expression for each `element` of a SQL array.

        Return an empty list if that fails, for example because the array depends on the statement's rows.
        """
        try:
            with self.read_only():
                rows = fetch(self.connection, f"SELECT {expression} FROM unnest({array}) element")
                self.require_complete()
        except BadQuery:
            return []  # running the statement reports any real error
        return [value for (value,) in rows]

    def run(self, columns: Sequence[ResultColumn], *, reads_live_views: bool = False) -> pa.Table:
        """Run the statement that `bind` saved, and return all values as text, with times in UTC. Raises BadQuery."""
        return self._fetch(RESULT_VIEW, columns, checks_tables=not reads_live_views)

    def run_select(self, select: str, columns: Sequence[ResultColumn]) -> pa.Table:
        """Like `run`, for a SELECT of Tiering's own that reads no table."""
        names = ", ".join(f"c{number}" for number in range(len(columns)))
        return self._fetch(f"({select}) result ({names})", columns, checks_tables=False)

    def _fetch(self, source: str, columns: Sequence[ResultColumn], *, checks_tables: bool) -> pa.Table:
        schema = pa.schema([(column.name, pa.string()) for column in columns])
        values = [f"c{number}" for number in range(len(columns))]
        if not self.times.prints_like_tiering:
            for number, column in enumerate(columns):
                if column.type_oid not in _TYPES_WITHOUT_TIMES:
                    values[number] = f"{FIXED_TEXT}({values[number]})"
        batches = []
        with self.read_only(), self.connection.cursor() as cursor, ThreadPoolExecutor(1) as thread:
            register_type(new_type(tuple(column.type_oid for column in columns), "TEXT", lambda text, _: text), cursor)
            cursor.execute(f"DECLARE result NO SCROLL CURSOR FOR SELECT {', '.join(values)} FROM {source}")
            row_count = 4
            while True:
                try:  # the driver defers signals while it waits
                    thread.submit(cursor.execute, f"FETCH {row_count} FROM result").result()
                except KeyboardInterrupt:
                    self.connection.cancel()
                    raise
                if not cursor.rowcount:
                    break
                batches.append(pa.record_batch(list(map(list, zip(*cursor.fetchall(), strict=True))), schema=schema))
                row_count = min(ROWS_PER_FETCH, 8 * row_count, 1 + row_count * FETCH_BYTES // (1 + batches[-1].nbytes))
            if checks_tables:
                self.require_complete()
        return pa.Table.from_batches(batches, schema)

    def require_complete(self) -> None:
        """Raise an error if the session may have missed rows of any table that it has read.

        Raises:
            BadQuery: The session has read a tiered table or one of its partitions directly, and so missed the moved
                rows.
            NotFound: A table was rewritten after the snapshot was taken, and so appears empty. The caller should retry.
        """
        locked = "SELECT relation FROM pg_locks WHERE pid = pg_backend_pid()"
        by_table = {regclass(dataset.hot_table): dataset for dataset in self.datasets}
        # A function that catches an exception releases its locks, but its scans stay counted.
        listing = f"""SELECT name FROM unnest(%s::text[]) name, to_regclass(name) tiered
                      WHERE tiered IN ({locked} UNION SELECT pg_partition_ancestors(relation) FROM ({locked}) l)
                         OR EXISTS (SELECT FROM (SELECT tiered::oid UNION
                                                 SELECT inhrelid FROM pg_inherits WHERE inhparent = tiered) t (part)
                                    LEFT JOIN pg_index ON indrelid = part
                                    WHERE pg_stat_get_xact_numscans(part) > 0
                                       OR pg_stat_get_xact_numscans(indexrelid) > 0)"""
        removed_names = {regclass(table): name for table, name in self.removed_tables.items()}
        if table := fetch_value(self.connection, listing, ([*by_table, *removed_names],)):
            if table not in by_table:
                raise removed_dataset_error(removed_names[table])
            dataset = by_table[table]
            cause = (
                f"the statement reaches {dataset.hot_table} by a qualified name, view or function, so the result "
                "would lack the moved rows"
            )
            hint = f"Write {dataset.name} directly in the statement, without a schema."
            raise BadQuery("query", "SQL", cause, hint)
        listing = f"""SELECT oid::regclass::text FROM pg_class WHERE oid IN ({locked}) AND relkind IN ('r', 'm')
                      AND relfilenode NOT IN (0, pg_relation_filenode(oid))"""
        if table := fetch_value(self.connection, listing):
            raise errors.NotFound("read", table, "the table was rewritten during the read", RUN_AGAIN_HINT)

    def list_used_columns(self, table: str) -> Collection[int]:
        """Return the numbers of the columns of `table` that the statement uses. The number 0 stands for the table."""
        listing = """SELECT refobjsubid FROM pg_depend JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid)
                     WHERE ev_class = %s::regclass AND refclassid = 'pg_class'::regclass AND refobjid = %s::regclass"""
        return {number for (number,) in fetch(self.connection, listing, (RESULT_VIEW, regclass(table)))}

    def uses_whole_rows(self) -> bool:
        """Return whether the statement uses a whole row, as in `to_json(t)`, and so needs all columns."""
        listing = "SELECT ev_action::text ~ ':varattno 0 ' FROM pg_rewrite WHERE ev_class = %s::regclass"
        return bool(fetch_value(self.connection, listing, (RESULT_VIEW,)))

    def has_regclass_of(self, name: str) -> bool:
        """Return whether the statement casts the table name `name` to `regclass`, for example in a catalog lookup."""
        return self._matches(rf"'[^']*{name}\D[^']*'::regclass")

    def may_read_indirectly(self) -> bool:
        """Return whether the statement uses a view, function or operator that could read other tables."""
        listing = """SELECT FROM pg_depend JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid)
                     LEFT JOIN pg_class c ON (c.tableoid, c.oid) = (refclassid, refobjid)
                     WHERE ev_class = %s::regclass AND refobjid <> ev_class
                       AND (refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass) OR relkind = 'v')"""
        calls_built_in = self._matches("_to_xml|ts_stat|ts_rewrite")  # these are no dependencies
        return calls_built_in or bool(fetch(self.connection, listing, (RESULT_VIEW,)))

    def _matches(self, pattern: str) -> bool:
        return bool(fetch_value(self.connection, "SELECT pg_get_viewdef(%s::regclass) ~ %s", (RESULT_VIEW, pattern)))


@contextmanager
def open_session(
    database: Postgres,
    datasets: Sequence[Dataset],
    times: TimeSettings,
    snapshot_id: str = "",
    removed_tables: Mapping[str, str] | None = None,
) -> Iterator[QuerySession]:
    """Open a PostgreSQL transaction for a user's query, optionally in the exported snapshot `snapshot_id`.

    The transaction's temporary tables are dropped when the `with` block ends.
    """
    with closing(database.connect("query")) as connection, map_errors("query", "SQL"):
        connection.set_session(isolation_level="REPEATABLE READ")
        if snapshot_id:
            execute_format(connection, "SET TRANSACTION SNAPSHOT {}", sql.Literal(snapshot_id))
        # The locks of a parallel worker would not be this session's.
        execute(connection, "SET max_parallel_workers_per_gather = 0; SET cursor_tuple_fraction = 1")
        if fetch_value(connection, "SELECT current_setting('transaction_read_only')::boolean"):
            hint = "Connect to the primary server. Or use DuckDB's SQL with `--engine duckdb`."
            raise errors.StoreUnavailable("query", "SQL", "a read-only session cannot create temporary tables", hint)
        if not times.prints_like_tiering:
            create_fixed_text_function(connection)
        yield QuerySession(connection, datasets, times, removed_tables or {})


def is_misunderstood(error: errors.TieringError) -> bool:
    """Return whether PostgreSQL has rejected a statement for its syntax, names or types, and not for a value."""
    return str(getattr(error.__cause__, "pgcode", "")).startswith(("42", "0A", "3F"))


def is_unknown_table(error: errors.TieringError) -> bool:
    """Return whether PostgreSQL has rejected a statement because it names a table that does not exist."""
    return getattr(error.__cause__, "pgcode", None) == errorcodes.UNDEFINED_TABLE


def can_create_temporary_tables(database: Postgres) -> bool:
    """Return whether Tiering's role has the privilege that a session for a user's statement needs."""
    with database.transaction("query", "SQL", read_only=True) as connection:
        return bool(fetch_value(connection, "SELECT has_database_privilege(current_database(), 'TEMPORARY')"))


def is_cancellation(error: errors.TieringError) -> bool:
    """Return whether a statement has timed out, or an administrator has stopped it."""
    return getattr(error.__cause__, "pgcode", None) in (errorcodes.QUERY_CANCELED, errorcodes.ADMIN_SHUTDOWN)


@contextmanager
def _map_statement_errors() -> Iterator[None]:
    with map_errors("query", "SQL"):
        try:
            yield
        except psycopg2.Error as exc:
            if not exc.pgcode or exc.pgcode.startswith(_SERVER_ERRORS):
                raise
            hint = "Correct the value or the expression." if isinstance(exc, psycopg2.DataError) else _ONE_SELECT
            family = NeedsPrimaryKey if exc.pgcode == errorcodes.GROUPING_ERROR else BadQuery
            raise family("query", "SQL", str(exc.diag.message_primary), exc.diag.message_hint or hint) from exc
