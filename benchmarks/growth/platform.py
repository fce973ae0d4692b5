"""Ten years of daily units in every dataset of the policy file at once: the cost of the most expensive one."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

import bson
from pydantic import SecretStr

from benchmarks.ground import BenchmarkContext
from benchmarks.growth.cost import cost
from benchmarks.growth.history import BARS
from benchmarks.growth.many import fill_files
from benchmarks.rows import WITH_MONGO, Group, Row, at_most
from benchmarks.world import DAY, NOW, POLICIES
from deployments.demo.data import install
from tiering.ingest.files.api import load_file
from tiering.kernels import warm_up
from tiering.lifecycle import saved_plans
from tiering.model import Dataset, Form
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.stores.bson.batches import RawBatch
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres import partitions

NAME = "growth_platform"
ROWS = {kind: f"growth.all_datasets_{kind}_cpu_s" for kind in ("load", "query_count", "plan")}
VALUES = {"text": "x", "uuid": str(uuid.UUID(int=1)), "boolean": "true", "date": "2020-01-02"}
"""For the columns that need a value, by their type."""


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Load one dataset after the other, then count and plan each beside all others."""
    warm_up()
    url = SecretStr(ground.stack.mongo.url(NAME))
    settings = ground.create(NAME)
    changed = {"hot_mongo_url": url, "warm_mongo_url": url, "files_bucket": settings.lake_bucket}
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    datasets = [
        replace(d, unit=DAY, suite="")
        for d in policies.datasets
        if d.state == "moves" and d.name not in ("originals", "performance_metrics", "training_sets")
    ]
    days = ground.size(20, 3_650)
    seconds: dict[str, dict[str, float]] = {kind: {} for kind in ROWS}
    measure = partial(cost, ground, servers=("postgres", "mongo"))
    with open_stores(settings.model_copy(update=changed), replace(policies, datasets=tuple(datasets))) as stores:
        install(stores, NOW)
        for dataset in datasets:
            ground.say(f"{days:,} days of {dataset.name}")
            seconds["load"][dataset.name] = measure(partial(load, ground, stores, dataset, days))
        ground.settle()
        for dataset in datasets:
            seconds["plan"][dataset.name] = measure(partial(saved_plans.make_plans, stores, [dataset], NOW))
            if dataset.form is not Form.FILES:
                seconds["query_count"][dataset.name] = measure(partial(count, stores, dataset, days))
    ground.drop(NAME)
    for kind, name in ROWS.items():
        each = ", ".join(f"{dataset} {one:.3g}" for dataset, one in seconds[kind].items())
        yield at_most(name, "s", max(seconds[kind].values()), BARS[kind], f"{days:,} days: {each}", None, "")


def load(ground: BenchmarkContext, stores: Stores, dataset: Dataset, day_count: int) -> None:
    """Give a dataset a row, a document or a file for each day."""
    days = [NOW - timedelta(days=back) for back in range(day_count, 0, -1)]
    if dataset.form is Form.TABLE:
        load_file(stores, write_rows(stores, dataset, days, ground.directory / f"{NAME}.csv"), dataset.name)
    elif dataset.form is Form.DOCUMENTS:
        documents = [bson.encode({"_id": number, dataset.time_column: day}) for number, day in enumerate(days)]
        stores.hot_documents.insert_missing(dataset.name, RawBatch.from_documents(documents))
    else:
        fill_files(ground, stores, dataset, dict.fromkeys(days, 1), b"x")


def write_rows(stores: Stores, dataset: Dataset, days: list[datetime], file: Path) -> Path:
    """Write a CSV file with the columns that a table cannot do without."""
    with stores.hot.transaction("describe", dataset.name) as connection:
        columns = partitions.described_columns(connection, partitions.hot_parent(dataset))
    others = {name: VALUES[kind] for name, kind, is_needed in columns if is_needed and name != dataset.time_column}
    lines = [[dataset.time_column, *others], *([day.isoformat(), *others.values()] for day in days)]
    file.write_text("".join(",".join(line) + "\n" for line in lines))
    return file


def count(stores: Stores, dataset: Dataset, days: int) -> None:
    assert query(stores, f"SELECT count(*) AS n FROM {dataset.name}")["n"][0].as_py() == days


GROUPS = (Group(tuple(ROWS.values()), run, full_only=tuple(ROWS.values()), services=WITH_MONGO),)
