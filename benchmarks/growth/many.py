"""A day with 200 units of mixed size, of bars, of documents and of files: in groups, as a flow takes them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

from benchmarks.ground import OLD, BenchmarkContext, fill, lay_out
from benchmarks.growth.cost import cost
from benchmarks.growth.documents import fill_hours, opened_hourly
from benchmarks.moves import bars
from benchmarks.rows import WITH_MONGO, Group, Row, at_most
from benchmarks.world import DATASET, DAY, NOW, OWNER, opened
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep, group_moves
from tiering.lifecycle.planning.survey import require_dataset
from tiering.lifecycle.steps import run_step
from tiering.model import Dataset, State, Transition, Unit
from tiering.policy.spans import unit_bounds
from tiering.stores.ledger.objects import ObjectRecord, put_objects
from tiering.stores.opening import Stores

NAME = "bench_many"
LANES = 2
ROWS = {
    Transition.HOT_TO_WARM: "many_units_to_warm_seconds",
    Transition.WARM_TO_COLD: "many_units_to_cold_seconds",
}
OF_DOCUMENTS = {transition: f"documents.{name}" for transition, name in ROWS.items()}
FILES = "chart_images"
FILE_BYTES = 128 << 10
OF_FILES = "many_units_archived_seconds"


def unit_minutes(ground: BenchmarkContext) -> tuple[int, ...]:
    """List the minutes of each unit, with 500 bars a minute."""
    return ground.size((1,) * 10 + (10,) * 2, (1,) * 180 + (10,) * 18 + (120,) * 2)


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Fill the units, the small ones first, and move them all twice."""
    sizes = unit_minutes(ground)
    ground.say(f"{len(sizes)} units of {min(sizes) * bars.SYMBOLS:,} to {max(sizes) * bars.SYMBOLS:,} bars")
    with opened(ground.create(NAME), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        walk = bars.Walk(ground.seed)
        rows = 0
        for day, minutes in enumerate(sizes):
            unit = Unit(DATASET, *unit_bounds(OLD + timedelta(days=day), DAY))
            rows += fill(stores, dataset, unit, [walk.chunk(unit.begin, minutes)])
        ground.admin("ANALYZE", NAME)  # groups are cut by the server's estimates of rows
        for transition, name in ROWS.items():
            yield measure(
                ground, name, partial(move_all, ground, stores, dataset, transition), f"{rows:,} bars", "postgres"
            )
    ground.drop(NAME)


def run_documents(ground: BenchmarkContext) -> Iterator[Row]:
    """As `run`, with ten documents for each minute of bars."""
    counts = [10 * minutes for minutes in unit_minutes(ground)]
    with opened_hourly(ground, f"{NAME}_documents") as (stores, dataset):
        fill_hours(stores, counts, NOW.replace(month=1))
        for transition, name in OF_DOCUMENTS.items():
            move = partial(move_all, ground, stores, dataset, transition)
            yield measure(ground, name, move, f"{sum(counts):,} documents", "postgres", "mongo")


def run_files(ground: BenchmarkContext) -> Iterator[Row]:
    """Archive a file for each minute of bars."""
    settings = ground.create(f"{NAME}_files")
    bucket = settings.lake_bucket
    client = ground.stack.s3.client()
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    with opened(settings.model_copy(update={"files_bucket": bucket}), DAY) as (stores, of_bars):
        lay_out(stores, of_bars)
        dataset = require_dataset(stores, FILES)
        dataset = replace(dataset, unit=DAY, storage=dataset.storage[:1])
        stores = replace(stores, policies=replace(stores.policies, datasets=(dataset,)))
        counts = {OLD + timedelta(days=day): count for day, count in enumerate(unit_minutes(ground))}
        fill_files(ground, stores, dataset, counts | {NOW: 1}, bytes(FILE_BYTES))
        move = partial(move_all, ground, stores, dataset, Transition.ARCHIVE)
        yield measure(ground, OF_FILES, move, f"{sum(counts.values()):,} files", "postgres")
    ground.drop(f"{NAME}_files")


def fill_files(
    ground: BenchmarkContext, stores: Stores, dataset: Dataset, counts: Mapping[datetime, int], body: bytes
) -> None:
    """Store this many files per day, and record their days in the ledger, since S3 cannot backdate an object."""
    bucket = stores.files.bucket
    client = ground.stack.s3.client()
    records = []
    for day, count in counts.items():
        begin = unit_bounds(day, dataset.unit)[0]
        for key in (f"{dataset.prefix}{day:%F}-{number}" for number in range(count)):
            etag = client.put_object(Bucket=bucket, Key=key, Body=body)["ETag"].strip('"')
            records.append(ObjectRecord(bucket, key, dataset.name, begin, etag, len(body), day, "STANDARD"))
    with stores.warm.transaction("fill", "objects") as connection:
        put_objects(connection, records)


def measure(ground: BenchmarkContext, name: str, move: Callable[[], None], what: str, *servers: str) -> Row:
    """Measure the wall-clock and CPU seconds of all moves."""
    began = time.perf_counter()
    used = cost(ground, move, servers)
    note = f"{len(unit_minutes(ground))} units, {what}, {LANES} groups at once; {used:.3g} CPU seconds"
    return at_most(name, "s", time.perf_counter() - began, None, note, None, "")


def move_all(ground: BenchmarkContext, stores: Stores, dataset: Dataset, transition: Transition) -> None:
    """Plan one transition and carry it out; every unit has to arrive."""
    plan = lifecycle.plan_dataset(stores, dataset, NOW, [transition])
    ids = dict(zip(plan.moves, lifecycle.begin_moves(stores, plan), strict=True))

    def take(move_ids: list[int]) -> None:
        for step in MoveStep:
            run_step(stores, step, move_ids, NOW, OWNER, print)

    with ThreadPoolExecutor(LANES) as pool:
        list(pool.map(take, ([ids[move] for move in group] for group in group_moves(plan.moves, LANES))))
    states = [receipt.state for receipt in lifecycle.read_receipts(stores, list(ids.values()))]
    assert states == [State.COMMITTED] * len(unit_minutes(ground)), set(states)


GROUPS = (
    Group(tuple(ROWS.values()), run),
    Group(tuple(OF_DOCUMENTS.values()), run_documents, services=WITH_MONGO),
    Group((OF_FILES,), run_files),
)
