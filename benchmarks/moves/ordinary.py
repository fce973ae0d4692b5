"""An ordinary table goes to the lake by rows, beside a script of batched SELECT, Parquet and DELETE."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from benchmarks.ground import VARIABLES, BenchmarkContext, as_values
from benchmarks.moves.ordinary_jobs import BATCH_ROWS, Found
from benchmarks.rows import Group, Row, alternate, higher, lower
from benchmarks.world import PROJECT
from tests.support.setups.installation import NOW, Installation

SPEED_MIN = 3.0
GROWTH_MAX = 1.5
POLICY = """
telemetry: {warm_to_cold: 6mo, retention: 20y}
datasets:
  events: {class: telemetry, table: public.events, time_column: created_at, key: [id], unit: 1mo}
  tiny: {class: telemetry, table: public.tiny, time_column: created_at, key: [id], unit: 1y}
"""
TABLE = """
CREATE TABLE {name} (id bigint, customer_id bigint NOT NULL, kind varchar(20) NOT NULL, n integer NOT NULL,
                     payload jsonb, created_at timestamptz NOT NULL);
INSERT INTO {name} SELECT n, 1 + n % 1000, 'k' || n % 7, n % 13, jsonb_build_object('n', n),
    CASE WHEN n > {rows} THEN '{now}' ELSE timestamptz '2024-01-01Z' + interval '8760 h' / {rows} * n END
FROM generate_series(1, {rows} + 100) n;
ALTER TABLE {name} ADD PRIMARY KEY (id);
CREATE INDEX ON {name} (customer_id);
CREATE INDEX ON {name} (created_at)"""
_numbers = itertools.count(1)


def _once(
    ground: BenchmarkContext, rows: int, *, is_ours: bool, project: Path = PROJECT, in_directory: bool = False
) -> Found:
    """Fill a new database with a year of old rows, and let the script or a checkout's code take them."""
    name = f"bench_rows_{next(_numbers)}"
    settings = ground.create(name)
    lake = ground.directory / name
    if in_directory:
        settings = settings.model_copy(update={"lake": str(lake), "lake_bucket": str(lake)})
    for table, count in (("events", rows), ("tiny", 100)):
        ground.admin(TABLE.format(name=table, rows=count, now=NOW), name)
        ground.admin(f"VACUUM (ANALYZE) {table}", name)
    ground.settle()
    servers = {server: ground.stack.state.processes()[server].pid for server in ("postgres", "s3")}
    if is_ours:
        site = Installation.configured(settings, ground.directory)
        (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
        ground.child("command", project=project, directory=str(site.directory), words=["install"])
        found = ground.child("rows_to_lake", VARIABLES, project, directory=str(site.directory), servers=servers)
    else:
        found = ground.child("archive_script", values=as_values(settings), before="2025-01-01Z", servers=servers)
    ground.drop(name)
    assert found["rows"] == rows, found
    if in_directory:
        assert any(lake.glob("lake/events/**/*.parquet"))
        shutil.rmtree(lake)
    return found


def _rows(ground: BenchmarkContext) -> int:
    return ground.rows * 5 // 6  # 2 million at full size


def _cpu(found: Found) -> float:
    return sum(found["cpu"].values())


def seconds_in(ground: BenchmarkContext, rows: int, project: Path) -> tuple[float, float]:
    """Move that many rows with the code of a checkout; return the CPU seconds with the servers', and the elapsed."""
    found = _once(ground, rows, is_ours=True, project=project)
    return _cpu(found), found["seconds"]


def beside_a_script(ground: BenchmarkContext) -> Iterator[Row]:
    rows = _rows(ground)
    peer = f"a script, {BATCH_ROWS:,} rows a batch"
    pairs = alternate(
        lambda: _once(ground, rows, is_ours=True),
        lambda: _once(ground, rows, is_ours=False),
        ground.repeats,
        warm_up=False,
    )
    note = f"{rows:,} rows in 12 units; ours is validated, read back and in Iceberg; imports excluded on both sides"
    rates = [(rows / ours["seconds"], rows / theirs["seconds"]) for ours, theirs in pairs]
    yield higher("ordinary_rows_per_s", "rows/s", rates, peer, SPEED_MIN, note)
    note = " against ".join(
        ", ".join(f"{name} {median(one['cpu'][name] for one in side):.1f}" for name in side[0]["cpu"])
        for side in zip(*pairs, strict=True)
    )
    yield lower("ordinary_cpu_seconds", "s", [(_cpu(ours), _cpu(theirs)) for ours, theirs in pairs], peer, None, note)


def to_a_directory(ground: BenchmarkContext) -> Iterator[Row]:
    rows = _rows(ground)
    pairs = alternate(
        lambda: _once(ground, rows, is_ours=True, in_directory=True),
        lambda: _once(ground, rows, is_ours=True),
        ground.size(3, 5),
        warm_up=False,
    )
    note = f"{rows:,} rows in 12 units; both lakes are on the same disk"
    rates = [(rows / ours["seconds"], rows / theirs["seconds"]) for ours, theirs in pairs]
    yield higher("directory_rows_per_s", "rows/s", rates, "ours, to the embedded S3 server", 1.0, note)


def at_ten_times(ground: BenchmarkContext) -> Iterator[Row]:
    rows = _rows(ground)
    peer = "ours at 1x rows"
    small, big = (_once(ground, count, is_ours=True) for count in (rows, 10 * rows))
    note = f"{10 * rows:,} rows, in units ten times as large"
    yield lower("ordinary_10x_peak_rss_mb", "MB", [(big["rss_mb"], small["rss_mb"])], peer, GROWTH_MAX, note)
    each = [(1e5 * _cpu(big) / rows, 1e6 * _cpu(small) / rows)]
    yield lower("ordinary_10x_cpu_per_row", "µs", each, peer, GROWTH_MAX, note)


GROUPS = (
    Group(("directory_rows_per_s",), to_a_directory),
    Group(("ordinary_rows_per_s", "ordinary_cpu_seconds"), beside_a_script, full_only=("ordinary_rows_per_s",)),
    Group(
        ("ordinary_10x_peak_rss_mb", "ordinary_10x_cpu_per_row"), at_ten_times, full_only=("ordinary_10x_peak_rss_mb",)
    ),
)
