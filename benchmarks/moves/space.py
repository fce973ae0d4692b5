"""Disk space of wide tables: the estimates beside what a move costs, a backlog within a budget, and `shrink`."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any

import psycopg2

from benchmarks.ground import BenchmarkContext
from benchmarks.moves.footprint_tables import FULL_ROWS, create_table, policy_text
from benchmarks.rows import Group, Row, lower
from tests.support.setups.installation import NOW, Installation

ERROR_MAX = 0.3
GROWTH_MAX = 1.3
SHRUNK_MAX = 0.4
FULL_BUDGET_MB = 100
SMALL_SHARE = 20
COMMANDS = ("init", "plan")
COSTS = ("extra", "wal", "lake")
SIZE = "SELECT pg_database_size(current_database())"


@contextmanager
def _open_site(context: BenchmarkContext, table: str, sweep: str = "") -> Iterator[Installation]:
    site = Installation.configured(context.create("bench_space"), context.directory)
    create_table(context, "bench_space", table, FULL_ROWS[table] // context.size(SMALL_SHARE, 1))
    (site.directory / "deployments" / "policies.yaml").write_text(policy_text(table) + sweep)
    site.ok("install")
    yield site
    context.drop("bench_space")


def _move(site: Installation) -> tuple[dict[str, Any], int]:
    """Run the due moves. Return the result, and the largest size of the database meanwhile."""
    sizes = []
    with ThreadPoolExecutor(1) as pool, closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection:
        connection.autocommit = True
        run = pool.submit(site.ok, "run", "to-cold", "--at", NOW, "--json")
        cursor = connection.cursor()
        while wait([run], 0.2).not_done:
            cursor.execute(SIZE)
            sizes += cursor.fetchall()
    return run.result().json, max(sizes + site.sql(SIZE))[0]


def _estimate_names(table: str) -> tuple[str, ...]:
    return tuple(f"space_{table}_{command}_{cost}_mb" for command in COMMANDS for cost in COSTS)


def compare_estimates(table: str, context: BenchmarkContext) -> Iterator[Row]:
    with _open_site(context, table) as site:
        estimates = {
            "init": site.ok("init", table, "--older-than", "6mo", "--force", "--at", NOW, "--json").json["sources"][0],
            "plan": site.ok("plan", "--at", NOW, "--json").json["space"],
        }
        [(first_bytes, lsn)] = site.sql(f"{SIZE}, pg_current_wal_insert_lsn()")
        measured = {"extra": _move(site)[1] - first_bytes}
        [(measured["wal"], measured["lake"])] = site.sql(
            "SELECT (pg_current_wal_insert_lsn() - %s::pg_lsn)::int8, sum(size_bytes)::int8 FROM tiering.unit", (lsn,)
        )
    pairs = [(estimates[command][f"{cost}_bytes"], measured[cost]) for command in COMMANDS for cost in COSTS]
    for name, (estimate, actual) in zip(_estimate_names(table), pairs, strict=True):
        ratio = estimate / actual
        note = "the ratio must be within the target of 1"
        yield Row(
            name, "MB", estimate / 1e6, actual / 1e6, "measured", ratio, ERROR_MAX, abs(ratio - 1) <= ERROR_MAX, note
        )


def move_within_budget(context: BenchmarkContext) -> Iterator[Row]:
    budget_mb = FULL_BUDGET_MB // context.size(SMALL_SHARE, 1)
    with _open_site(context, "events", f"sweep: {{disk_budget: {budget_mb}MB}}") as site:
        [(first_bytes,)] = site.sql(SIZE)
        peaks = []
        is_waiting = True
        while is_waiting:
            result, peak_bytes = _move(site)
            assert result["receipts"], result
            peaks.append(peak_bytes)
            is_waiting = bool(result["waiting"])
            site.ok("sweep", "--at", NOW + timedelta(days=2))
        [step] = site.ok("shrink", "events", "--apply", "--json").json["steps"]
        [(last_bytes,)] = site.sql(SIZE)
    growth = [((max(peaks) - first_bytes) / 1e6, float(budget_mb))]
    note = f"{len(peaks)} runs, each with a sweep"
    yield lower("space_budget_growth_mb", "MB", growth, "the budget", GROWTH_MAX, note)
    note = f"the whole database; {step['method']} stated that it needs {step['needed_bytes'] / 1e6:.0f} MB"
    yield lower("space_shrunk_mb", "MB", [(last_bytes / 1e6, first_bytes / 1e6)], "its first size", SHRUNK_MAX, note)


_EVENTS = _estimate_names("events")
_REPORTS = _estimate_names("reports")
_BUDGET = ("space_budget_growth_mb", "space_shrunk_mb")
GROUPS = (
    Group(_EVENTS, lambda context: compare_estimates("events", context), full_only=_EVENTS),
    Group(_REPORTS, lambda context: compare_estimates("reports", context), full_only=_REPORTS),
    Group(_BUDGET, move_within_budget, full_only=_BUDGET),
)
