"""How the sweep and compaction grow with the lake. The long lake is built by `lake.py`."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from benchmarks.ground import OLD, BenchmarkContext, lay_out
from benchmarks.growth.cost import cost, in_step, level, unit_counts
from benchmarks.growth.history import write_history
from benchmarks.growth.lake import lengthen
from benchmarks.growth.queries import fill_lake
from benchmarks.rows import Group, Row
from benchmarks.world import DATASET, DAY, OWNER, begin, carry_out, opened
from tiering.ingest.files.api import load_file
from tiering.lifecycle.maintenance.compact import compact_dataset
from tiering.lifecycle.plan.compact import SMALL_BYTES
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, Transition

JOINED_DAYS = 90
JOINED_MONTHS = 3


def run_sweep_group(ground: BenchmarkContext) -> Iterator[Row]:
    """Sweep lakes in which all objects but one are needed."""
    counts = ground.size((30, 300), (1_000, 10_000, 100_000))
    yield in_step("growth.sweep_cpu_s", {count: measure_sweep(ground, count) for count in counts}, "lake objects")


def measure_sweep(ground: BenchmarkContext, count: int) -> float:
    """Count the CPU seconds of a sweep; each earlier day has a one-byte object."""
    ground.say(f"a lake of {count:,} objects")
    name = f"growth_sweep_{count}"
    settings = ground.create(name)
    client = ground.stack.s3.client()
    with opened(settings, DAY) as (stores, dataset):
        lay_out(stores, dataset)
        load_file(stores, write_history(ground.directory / f"{name}.csv", 1, OLD), DATASET)
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            carry_out(stores, begin(stores, dataset, transition))
        locations = lengthen(stores, count, random.Random(ground.seed), snapshots=0, size_bytes=1)
        with ThreadPoolExecutor(4) as pool:
            keys = [*map(stores.key, locations), f"lake/{DATASET}/left-over.parquet"]
            list(pool.map(lambda key: client.put_object(Bucket=settings.lake_bucket, Key=key, Body=b"x"), keys))
        at_once = replace(stores, policies=replace(stores.policies, grace=Span()))
        seconds = cost(ground, lambda: run_sweep(at_once, datetime.now(UTC) + timedelta(days=3), OWNER))
        left = sum(1 for _ in stores.objects.list(f"lake/{DATASET}/"))
        assert left == count + 1, f"{left:,} objects are left of {count + 1:,} that are needed"
    ground.drop(name)
    return seconds


def run_compact_group(ground: BenchmarkContext) -> Iterator[Row]:
    """Compact the same months in a short lake and in a long one."""
    seconds = {days: measure_compact(ground, days) for days in unit_counts(ground)}
    yield level("growth.compact_cpu_s", seconds, "units in the lake")


def measure_compact(ground: BenchmarkContext, days: int) -> float:
    """Count the CPU seconds of compacting three months of files; the earlier files are too large to qualify."""
    ground.say(f"{JOINED_MONTHS} months to join in a lake of {days:,} days")
    name = f"growth_compact_{days}"
    with opened(ground.create(name), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        fill_lake(stores, dataset, OLD, JOINED_DAYS, 1)
        lengthen(stores, days, random.Random(ground.seed), snapshots=0, size_bytes=2 * SMALL_BYTES)
        joined = []
        seconds = cost(ground, lambda: joined.extend(compact_dataset(stores, dataset, OWNER)))
        assert len(joined) == JOINED_MONTHS, joined
    ground.drop(name)
    return seconds


SWEEP = ("growth.sweep_cpu_s",)
COMPACT = ("growth.compact_cpu_s",)
GROUPS = (Group(SWEEP, run_sweep_group, full_only=SWEEP), Group(COMPACT, run_compact_group, full_only=COMPACT))
