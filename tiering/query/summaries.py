"""Have PostgreSQL aggregate the rows that it stores, so that a query need not fetch them individually.

DuckDB aggregates the remaining rows, and combines both results. The code calls these partial aggregates a *summary*.
plan/aggregates.py decides how a SELECT is split.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial

import pyarrow as pa
from psycopg2 import sql

from tiering.model import EXACT_COLUMN, Kind
from tiering.query.engine import DatasetScan, Progress, quote_identifier
from tiering.query.plan.aggregates import AggregateSummary, ColumnAggregate, combine_partial_aggregates
from tiering.query.plan.syntax import Node
from tiering.query.staging import fill_table
from tiering.query.stores import duck

_PLACE = "summary"
_UNCHECKED = "aggregates"


def summary_relation(summary: AggregateSummary, rows: sql.Composable) -> sql.Composable:
    """Return a PostgreSQL subquery that groups `rows` and computes the aggregates described by `summary`."""
    groups = [
        sql.SQL('{0} COLLATE "C" AS {0}' if column.kind is Kind.TEXT else "{0}").format(sql.Identifier(column.name))
        for column in summary.groups
    ]
    measures = [
        sql.SQL("{}({})::{} AS {}").format(
            sql.SQL(measure.function),
            sql.Identifier(measure.column.name) if measure.column else sql.SQL("*"),
            sql.SQL(summary.result_column(measure).pg_type),
            sql.Identifier(summary.result_column(measure).name),
        )
        for measure in summary.measures
    ]
    select_list = sql.SQL(", ").join([*groups, *measures])
    return sql.SQL("(SELECT {} FROM {} GROUP BY {}) AS summary").format(
        select_list, rows, sql.SQL(_group_positions(summary))
    )


def reset_table(engine: duck.Connection, scan: DatasetScan) -> None:
    """Create an empty DuckDB table for the aggregates that PostgreSQL computes, if the query pushes any down."""
    if scan.summary:
        fill_table(engine, replace(scan, columns=scan.summary.columns), _PLACE, (), lambda *_: None)


def add_results(
    engine: duck.Connection, scan: DatasetScan, batches: Iterable[pa.RecordBatch], progress: Progress
) -> bool:
    """Store the aggregates that PostgreSQL has computed in DuckDB, and return whether they can be used.

    If one of them is a value that DuckDB cannot represent, such as a numeric NaN, nothing is stored. The query must
    then fetch the individual rows, so that it notices that value.
    """
    assert scan.summary, "only then are there results"
    fill_table(engine, replace(scan, columns=scan.summary.columns), _UNCHECKED, batches, progress)
    staging_table = quote_identifier(f"{scan.dataset.name} {_UNCHECKED}")
    with duck.map_errors("fill", staging_table):
        if engine.execute(f"FROM {staging_table} WHERE {EXACT_COLUMN} IS NOT NULL LIMIT 1").fetchall():
            return False
        engine.execute(f"INSERT INTO {_summary_table(scan)} FROM {staging_table}")
    return True


def rewrite_over_summaries(engine: duck.Connection, select: Node, scan: DatasetScan, summary: AggregateSummary) -> Node:
    """Rewrite a SELECT to combine the aggregates that PostgreSQL computed with aggregates of the remaining rows.

    The remaining rows, such as those in Parquet files, are in the dataset's DuckDB view.
    """
    groups = [quote_identifier(column.name) for column in summary.groups]
    duckdb_items = [*groups]
    postgres_items = [*groups]
    for measure in summary.measures:
        name = quote_identifier(summary.result_column(measure).name)
        duckdb_items.append(
            f"{measure.function}({quote_identifier(measure.column.name) if measure.column else '*'}) AS {name}"
        )
        postgres_items.append(f"{name}::HUGEINT" if measure.is_integer_sum else name)
    parts = [f"SELECT {', '.join(duckdb_items)} FROM rows GROUP BY {_group_positions(summary)}"]
    parts.append(f"SELECT {', '.join(postgres_items)} FROM {_summary_table(scan)}")
    source: Node = duck.parse_sql(engine, f"FROM ({' UNION ALL '.join(parts)})")["statements"][0]["node"]["from_table"]
    source["subquery"]["node"]["left"].update(from_table=select["from_table"], where_clause=select["where_clause"])
    return combine_partial_aggregates(select, summary, source, partial(duck.expression_text, engine))


def select_latest_times(scan: DatasetScan) -> str:
    """Return a DuckDB SELECT of the `max(time)` values that PostgreSQL computed for a query.

    `scan.summary` must include that aggregate.
    """
    assert scan.summary, "only then are there results"
    time = next(column for column in scan.columns if column.name == scan.dataset.time_column)
    result = scan.summary.result_column(ColumnAggregate("max", time))
    return f"SELECT {quote_identifier(result.name)} FROM {_summary_table(scan)}"


def _summary_table(scan: DatasetScan) -> str:
    return quote_identifier(f"{scan.dataset.name} {_PLACE}")


def _group_positions(summary: AggregateSummary) -> str:
    return ", ".join(str(number + 1) for number in range(len(summary.groups))) or "()"
