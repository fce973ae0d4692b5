"""What grows with a history of documents in units of an hour: a plan, a count, a move."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta

import bson
from pydantic import SecretStr

from benchmarks.ground import BenchmarkContext
from benchmarks.growth.cost import cost, in_step, level, unit_counts
from benchmarks.rows import WITH_MONGO, Group, Row
from benchmarks.world import NOW, POLICIES, begin, carry_out
from tiering.lifecycle import install, saved_plans
from tiering.lifecycle.planning.survey import require_dataset
from tiering.model import Dataset, Span, Transition
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.stores.bson.batches import RawBatch
from tiering.stores.opening import Stores, open_stores

DATASET = "social_sentiment"
HOUR = timedelta(hours=1)
EACH = 3
MOVED = 10
NAMES = PLAN, COUNT, MOVE = tuple(f"growth.documents_{name}_cpu_s" for name in ("plan", "count", "move"))


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Plan, query and move at each size."""
    found = {hours: measure(ground, hours) for hours in unit_counts(ground)}
    for name, judge in ((PLAN, in_step), (COUNT, in_step), (MOVE, level)):
        yield judge(name, {hours: seconds[name] for hours, seconds in found.items()}, "hourly units")


def measure(ground: BenchmarkContext, hours: int) -> dict[str, float]:
    """Make a history of so many hours, and use it."""
    ground.say(f"{hours:,} hours of documents")
    with opened_hourly(ground, f"growth_documents_{hours}") as (stores, dataset):
        fill_hours(stores, [EACH] * hours, NOW - hours * HOUR)

        def count() -> None:
            assert query(stores, f"SELECT count(*) AS n FROM {DATASET}")["n"][0].as_py() == hours * EACH + 1

        servers = ("postgres", "mongo")
        found = {PLAN: cost(ground, lambda: saved_plans.make_plans(stores, [dataset], NOW), servers)}
        found[COUNT] = cost(ground, count, servers)
        first, *moves = begin(stores, dataset, Transition.HOT_TO_WARM, most=MOVED + 1)
        carry_out(stores, [first])  # what is done once for all
        return found | {MOVE: cost(ground, lambda: carry_out(stores, moves), servers) / MOVED}


@contextmanager
def opened_hourly(ground: BenchmarkContext, name: str) -> Iterator[tuple[Stores, Dataset]]:
    """Open the stores on databases of their own, with an hour for the documents' unit."""
    url = SecretStr(ground.stack.mongo.url(name))
    settings = ground.create(name).model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    changed = tuple(replace(d, unit=Span(hours=1)) if d.name == DATASET else d for d in policies.datasets)
    with open_stores(settings, replace(policies, datasets=changed)) as stores:
        dataset = require_dataset(stores, DATASET)
        install.install_schemas(stores)
        install.install_dataset(stores, dataset)
        yield stores, dataset
    ground.drop(name)


def fill_hours(stores: Stores, counts: list[int], first: datetime) -> None:
    """Insert so many documents into each hour, and one of now, which stays hot."""
    times = [first + hour * HOUR + timedelta(seconds=n) for hour, count in enumerate(counts) for n in range(count)]
    fields = {"symbol": "600519", "platform": "weibo", "score": 0.5, "post_count": 7}
    documents = [bson.encode({"_id": number, "ts": at, **fields}) for number, at in enumerate([*times, NOW])]
    stores.hot_documents.insert_missing(DATASET, RawBatch.from_documents(documents))


GROUPS = (Group(NAMES, run, full_only=NAMES, services=WITH_MONGO),)
