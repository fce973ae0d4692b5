"""JSON and long text go to the lake by `tiering run`, beside a bare COPY with DELETE and DuckDB's unverified copy."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator

from benchmarks.ground import BenchmarkContext, libpq_environment
from benchmarks.moves.footprint_tables import DUE_BEFORE, FULL_ROWS, create_table, policy_text
from benchmarks.rows import Group, Row, higher
from tests.support.setups.installation import NOW, Installation
from tiering.launch import command_of

SPEED_MIN = {"events": 0.3, "reports": None}
TEMPLATE = "bench_template"
DATABASE = "bench_copy"


def _move(context: BenchmarkContext, table: str) -> float:
    """Run the command as a whole process, and return its rows per second."""
    installation = Installation.configured(context.place(DATABASE), context.directory)
    (installation.directory / "deployments" / "policies.yaml").write_text(policy_text(table))
    installation.ok("install")
    command = command_of("tiering.cli", "run", "to-cold", "--dataset", table, "--at", NOW.isoformat(), "--json")
    began = time.perf_counter()
    with installation.entered():
        output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    seconds = time.perf_counter() - began
    assert not installation.sql(f"SELECT FROM public.{table} WHERE at < %s LIMIT 1", (DUE_BEFORE,))
    receipts = json.loads(output)["receipts"]
    return sum(receipt["row_count"] for receipt in receipts if receipt["transition"] == "warm-to-cold") / seconds


def _copy_and_delete(context: BenchmarkContext, table: str) -> float:
    """Write the due rows to a text file, delete them in one statement, and return the rows per second."""
    due_rows = f"FROM public.{table} WHERE at < '{DUE_BEFORE}'"
    file = context.directory / "rows.txt"
    began = time.perf_counter()
    with context.stack.postgres.connect(DATABASE) as connection, connection.cursor() as cursor, file.open("wb") as out:
        cursor.copy_expert(f"COPY (SELECT * {due_rows}) TO STDOUT", out)
        cursor.execute(f"DELETE {due_rows}")
        rate = cursor.rowcount / (time.perf_counter() - began)
    file.unlink()
    return rate


def _copy_with_duckdb(context: BenchmarkContext, table: str) -> float:
    """Write the whole table to a local Parquet file, and return the rows per second of the whole process."""
    environment = libpq_environment(context.stack.postgres.url(DATABASE))
    file = str(context.directory / "rows.parquet")
    result = context.child("duckdb", environment=environment, table=f"public.{table}", out=file)
    return result["rows"] / result["process_seconds"]


def _on_a_copy(context: BenchmarkContext, table: str, work: Callable[[BenchmarkContext, str], float]) -> float:
    context.create(DATABASE)
    context.admin(f"DROP DATABASE {DATABASE}")
    context.admin(f"CREATE DATABASE {DATABASE} TEMPLATE {TEMPLATE} STRATEGY file_copy")
    rate = work(context, table)
    context.drop(DATABASE)
    return rate


def _names(table: str) -> tuple[str, str]:
    return f"{table}_beside_copy_rows_per_s", f"{table}_beside_duckdb_rows_per_s"


def _measure(table: str, context: BenchmarkContext) -> Iterator[Row]:
    rows = FULL_ROWS[table] // context.size(20, 1)
    context.create(TEMPLATE)
    create_table(context, TEMPLATE, table, rows)
    rounds = [
        [_on_a_copy(context, table, work) for work in (_move, _copy_and_delete, _copy_with_duckdb)]
        for _ in range(context.repeats)
    ]
    note = f"a table of {rows:,} rows; ours is a whole process, validated, read back and in Iceberg"
    beside_copy, beside_duckdb = _names(table)
    pairs = [(ours, copy) for ours, copy, _ in rounds]
    yield higher(beside_copy, "rows/s", pairs, "COPY to a text file, and DELETE", SPEED_MIN[table], note)
    pairs = [(ours, duckdb) for ours, _, duckdb in rounds]
    yield higher(beside_duckdb, "rows/s", pairs, "DuckDB to a local file, deleting nothing", None, note)


def run_events(context: BenchmarkContext) -> Iterator[Row]:
    """Measure the table of JSON."""
    return _measure("events", context)


def run_reports(context: BenchmarkContext) -> Iterator[Row]:
    """Measure the table of long text."""
    return _measure("reports", context)


GROUPS = (
    Group(_names("events"), run_events, full_only=_names("events")),
    Group(_names("reports"), run_reports, full_only=_names("reports")),
)
