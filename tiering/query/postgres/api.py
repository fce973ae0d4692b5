"""Run a SELECT over all tiers in the hot PostgreSQL database, read-only and in one snapshot.

binding.py asks PostgreSQL which columns and rows the statement needs, and loading.py copies those rows into temporary
tables. The copy is skipped if PostgreSQL can read the cold rows from S3 through Tiering's views. In that case,
live_views.py runs the statement on the views.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache

import pyarrow as pa

from tiering.lifecycle import warn_of_stopped_work
from tiering.model import Dataset
from tiering.model.unfinished import Staleness
from tiering.query.explain import ExplainMode, describe_scan
from tiering.query.fetching import retry_after_moves
from tiering.query.postgres.binding import (
    BoundStatement,
    bind_statement,
    define_tables,
    list_tiered_tables,
    open_statement_session,
)
from tiering.query.postgres.live_views import query_live_views
from tiering.query.postgres.loading import QueryOptions, RowSource, load_tables, open_source, plan_scan
from tiering.query.postgres.results import convert_result
from tiering.query.postgres.stores.session import QuerySession
from tiering.query.tables import open_snapshot
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import execute, fetch_value

CHUNK_TABLE = "tiering_chunk"


def query(stores: Stores, statement: str, options: QueryOptions) -> pa.Table:
    """Run a SELECT in PostgreSQL over the rows of all tiers.

    The statement must refer to each tiered table by its unqualified name or its dataset's name.

    Raises:
        BadQuery: PostgreSQL rejects the statement, or it reaches a tiered table in another way.
        PermanentError: the temporary tables would exceed their limit.
        TieringError: as for `query.api.query`.
    """
    options = replace(options, warn=cache(options.warn))  # an attempt repeats the warnings of the one before

    def attempt() -> pa.Table:
        if (result := query_live_views(stores, list_tiered_tables(stores), statement, options)) is not None:
            return result
        with _open_statement(stores, statement, options.aliases, options) as (session, bound, sources):
            warn_of_stopped_work(stores, [need.table.dataset for need in bound.needs], options.warn)
            load_tables(list(sources.values()), options.temp_mb_max)
            return convert_result(session.run(bound.columns), [column.type_oid for column in bound.columns])

    return retry_after_moves("SQL", attempt)


def explain(stores: Stores, statement: str, options: QueryOptions, mode: ExplainMode) -> pa.Table:
    """Describe which rows a SELECT would load, like EXPLAIN of the other engine. With ANALYZE, also run it."""
    with open_statement_session(stores, options.times) as session:
        tables = define_tables(stores, session, statement, options.aliases)
        needs = bind_statement(session, statement, tables).needs
    lines = [line for need in needs for line in describe_scan(stores, plan_scan(stores, need, options))]
    lines.append("Run in PostgreSQL")
    if mode is ExplainMode.ANALYZE:
        began = time.perf_counter()
        row_count = query(stores, statement, options).num_rows
        lines.append(f"  Result (rows={row_count} time={(time.perf_counter() - began) * 1000:.1f} ms)")
    return pa.table({"QUERY PLAN": lines})


def query_by_chunks(
    stores: Stores, dataset: Dataset, statement: str, options: QueryOptions, rows_enough: int | None = None
) -> list[pa.Table]:
    """Run a SELECT once per chunk of a dataset's rows, so that datasets of any size can be processed.

    The statement refers to the current chunk as CHUNK_TABLE. Other names are resolved as in `query`. Return one table
    per chunk, with values in PostgreSQL's text form. Reading stops once the results have `rows_enough` rows.

    This is for commands that change rows. They may search a dropped table, and one with an unfinished delete.
    """
    stores = stores.tolerating(dataset, Staleness.DELETE, Staleness.DROP)

    def attempt() -> list[pa.Table]:
        aliases = {**options.aliases, CHUNK_TABLE: dataset}
        with _open_statement(stores, statement, aliases, options) as (session, bound, sources):
            if (source := sources.pop(CHUNK_TABLE, None)) is None:
                return []  # the planner has found that no row can match
            load_tables(list(sources.values()), options.temp_mb_max)
            results = []
            row_count = 0
            for chunk in source.read_chunks():
                with session.savepoint():
                    source.insert(chunk)
                    results.append(session.run(bound.columns))
                row_count += results[-1].num_rows
                if rows_enough is not None and row_count >= rows_enough:
                    break
                source.need.table.truncate()
            return results

    return retry_after_moves(dataset.name, attempt)


@contextmanager
def _open_statement(
    stores: Stores, statement: str, aliases: Mapping[str, Dataset], options: QueryOptions
) -> Iterator[tuple[QuerySession, BoundStatement, dict[str, RowSource]]]:
    with ExitStack() as stack:
        with open_snapshot(stores, "SQL") as snapshot:
            # The server cannot see a deadlock in which a migration waits for one of our sessions, and blocks the other.
            execute(snapshot.hot, "SET LOCAL lock_timeout = '1min'")
            snapshot_id = fetch_value(snapshot.hot, "SELECT pg_export_snapshot()")
            session = stack.enter_context(open_statement_session(stores, options.times, snapshot_id))
            tables = define_tables(stores, session, statement, aliases)
            bound = bind_statement(session, statement, tables)
            sources = {
                need.name: stack.enter_context(open_source(stores, snapshot, need, options)) for need in bound.needs
            }
        yield session, bound, sources
