"""`python -m benchmarks [--full] [--only NAME …] [--fresh]`: benchmark this system beside its peers on one machine.

Writes build/bench.json and prints a table. Exits with 1 when a group failed, and with 3 for a regression:
a row is slower than in the last release (`latest.*`), or misses a target that is not an aim (`Row.is_aim`).
Every comparison alternates ours, peer, ours, peer …; the ratio is the median of the pairs' ratios.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks import (
    access,
    backup,
    cold_rows,
    drill,
    gateway,
    loading,
    lookups,
    mirror,
    monitor,
    pgbackrest,
    regions,
    scaling,
    tpch,
    warming,
)
from benchmarks.flow import commands, idle, units, weekend, workers
from benchmarks.flow import runs as flow
from benchmarks.growth import documents as hourly
from benchmarks.growth import history, lake, many, persons, platform, queries, recent, upkeep
from benchmarks.moves import (
    compression,
    constraints,
    documents,
    erase,
    export,
    fidelity,
    footprint_speed,
    metadata,
    ordinary,
    owner_load,
    plan,
    round_trip,
    space,
    stream,
    update,
    wide,
)
from benchmarks.released import client, compare, reads
from benchmarks.rows import Group, Row
from tests.runner.groups import (
    CPU_SECONDS_MAX,
    FULL,
    FULL_CPU_SECONDS_MAX,
    SMALL,
    Result,
    Run,
    describe_cost,
    say,
    write_atomically,
)
from tests.support.interrupts import run_interruptible

OUT = Path(__file__).parents[1] / "build" / "bench.json"
PREFIX = "lifecycle."
FULL_ROWS = 2_400_000
SMALL_ROWS = 120_000
SEED = 20
CHECKS_FOUND_DIFFERENCES = 3


GROUPS = tuple(
    group
    for module in (
        *(export, stream, metadata, plan, compression, documents, erase, fidelity, backup, flow, drill, access),
        *(units, warming, commands, weekend, scaling, mirror, regions, monitor, gateway, cold_rows, loading, client),
        *(lookups, reads, recent, tpch),
        *(ordinary, history, platform, lake, upkeep, hourly, persons, many, queries, round_trip, compare, workers),
        idle,
        wide,
        space,
        footprint_speed,
        owner_load,
        constraints,
        update,
        pgbackrest,
    )
    for group in module.GROUPS
)


def main() -> int:
    """Measure, print, write; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__.splitlines()[0])
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--full", action="store_true", help="full size, with a verdict on every target; takes hours")
    sizes.add_argument("--quick", action="store_true", help="small size (the default)")
    parser.add_argument("--rows", type=int, help=f"bars in the big unit ({SMALL_ROWS:,}; with --full {FULL_ROWS:,})")
    parser.add_argument(
        "--only", nargs="+", metavar="NAME", default=[], help="rows that begin so; others stay as they are"
    )
    parser.add_argument("--fresh", action="store_true", help="do not resume an interrupted run")
    parser.add_argument("--out", type=Path, default=OUT, help="where the rows go")
    parser.add_argument("--skip-prefect", action="store_true", help="without the rows that need a Prefect server")
    arguments = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or every start-up would include compiling the libraries
    wanted = tuple(arguments.only) or ("",)
    groups = [g for g in GROUPS if any(is_wanted(name, wanted) for name in g.names)]
    if arguments.skip_prefect:
        groups = [
            g for g in groups if g not in (*flow.GROUPS, *idle.GROUPS, *units.GROUPS, *weekend.GROUPS, *workers.GROUPS)
        ]
    if not groups:
        parser.error(f"no such row; there are: {', '.join(name for g in GROUPS for name in g.names)}")
    size = (FULL if arguments.full else SMALL) + (f", {arguments.rows:,} rows" if arguments.rows else "")
    rows = arguments.rows or (FULL_ROWS if arguments.full else SMALL_ROWS)
    by_name = {whole_name(group.names[0]): group for group in groups}
    commands = {name: partial(command, group, rows, arguments.full) for name, group in by_name.items()}
    limit = CPU_SECONDS_MAX if size == SMALL else FULL_CPU_SECONDS_MAX
    say(f"bench: {rows:,} bars in the big unit; nothing else should run on this machine")
    old = json.loads(arguments.out.read_text()) if arguments.only and arguments.out.exists() else []
    found: list[Row] = []
    results = []
    for result in Run(commands, arguments.out, size, SEED, arguments.fresh, limit).results():
        results.append(result)
        found += [row for row in rows_of(by_name[result.name], result) if is_wanted(row.name, wanted)]
        write(arguments.out, old, found, size)
    show(found, size)
    return conclude(results, found, size)


def command(group: Group, rows: int, is_full: bool, seed: int, out: Path) -> list[str]:
    """Build the command line of a group's process."""
    options = ["--rows", str(rows), "--seed", str(seed), "--out", str(out), *(["--full"] if is_full else [])]
    return [sys.executable, "-m", "benchmarks.group", group.run.__module__, group.names[0], *options]


def rows_of(group: Group, result: Result) -> list[Row]:
    """List a group's rows. One that it did not deliver has no value, and is not `ok` if the group failed."""
    found = {row["name"]: Row(**row) for row in result.rows}
    note = f"not measured: {result.problem or 'left out'}: {result.last_line}"
    absent = Row("", "", None, None, "", None, None, not result.problem, note)
    return [found.get(name) or replace(absent, name=name) for name in group.names]


def conclude(results: list[Result], rows: list[Row], size: str) -> int:
    """Print what failed, was missed or has no verdict; return the exit code."""
    failed = [f"{result.name} ({result.problem})" for result in results if result.problem]
    unmet = [row for row in rows if row.ours is not None and not row.ok]
    aims = [row.name for row in unmet if row.is_aim]
    missed = [row.name for row in unmet if not row.is_aim]
    absent = [row.name for row in rows if row.ours is None]
    met = sum(row.bar is not None and row.ok for row in rows)
    withheld = sum(row.full_bar is not None for row in rows)
    say(f"{len(results)} groups at size {size} took {describe_cost(results)}; {met} targets met")
    if withheld:
        say(f"{withheld} targets (in parentheses) are evaluated only at full size: make bench FULL=1")
    findings = {"not measured": absent, "aims not reached yet": aims, "REGRESSIONS": missed, "groups FAILED": failed}
    for title, names in findings.items():
        if names:
            say(f"{title}: {', '.join(names)}")
    if not failed and not missed:
        say("bench: OK")
    return 1 if failed else CHECKS_FOUND_DIFFERENCES if missed else 0


def whole_name(name: str) -> str:
    """Return a row's name in build/bench.json, which adds the prefix that lifecycle rows omit here."""
    return name if "." in name else PREFIX + name


def is_wanted(name: str, wanted: tuple[str, ...]) -> bool:
    """Return whether a row's short or full name starts with one of the requested prefixes."""
    return name.startswith(wanted) or whole_name(name).startswith(wanted)


def write(out: Path, old: list[dict[str, object]], rows: list[Row], size: str) -> None:
    """Write build/bench.json: the rows, after those of the old ones that they do not replace."""
    new = [replace(row, name=whole_name(row.name)).as_json() | {"size": size} for row in rows]
    measured = {row["name"] for row in new}
    lines = [row for row in old if row["name"] not in measured] + new
    write_atomically(out, "[\n" + ",\n".join(json.dumps(line) for line in lines) + "\n]\n")


def verdict_of(row: Row) -> str:
    """Return a row's entry in the column `ok`."""
    if row.ok:
        return "" if row.bar is None else "yes"
    return "not yet" if row.is_aim and row.ours is not None else "[bold red]NO[/]"


def show(rows: list[Row], size: str) -> None:
    """Print the table, and below it how each value was measured."""
    console = Console(highlight=False, width=None if sys.stdout.isatty() else 150)
    table = Table(title=f"bench, size {size}")
    for title in ("lifecycle.", "unit", "ours", "peer", "peer's name", "ratio", "target", "ok"):
        table.add_column(title, justify="right" if title in ("ours", "peer", "ratio", "target") else "left")
    for row in rows:
        numbers = ["–" if n is None else f"{n:,.4g}" if abs(n) < 1000 else f"{n:,.0f}" for n in (row.ours, row.peer)]
        ratio, bar = ("–" if n is None else f"{n:.4g}" for n in (row.ratio, row.bar))
        bar = bar if row.full_bar is None else f"({row.full_bar:.4g})"
        table.add_row(row.name, row.unit, *numbers, row.peer_name, ratio, bar, verdict_of(row))
    console.print(table)
    for row in rows:
        console.print(f"{row.name}: {row.note}", markup=False, style="dim")


if __name__ == "__main__":
    raise SystemExit(run_interruptible("bench", main))
