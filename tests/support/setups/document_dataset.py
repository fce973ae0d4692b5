"""A test fixture: one MongoDB dataset installed on empty servers, with helpers to write, move and read it."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cache
from typing import Any

import bson
import yaml
from pymongo import MongoClient
from pymongo.collection import Collection

from tests.support.setups.installation import SHIPPED, Installation
from tests.support.setups.table_dataset import NOW, own_policies
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.model import Dataset, Policies, Receipt, Transition
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores

ANCHOR = "anchor"
"""A document dated now. It stays hot."""


@cache
def shipped_policy_of(*names: str) -> str:
    """Return the shipped policy with only these datasets. An installation, sweep or `fsck` visits each dataset."""
    shipped = yaml.safe_load(SHIPPED.read_text())
    datasets = {name: shipped["datasets"][name] for name in names}
    classes = {dataset["class"]: shipped[dataset["class"]] for dataset in datasets.values()}
    policy = classes | {"sweep": shipped["sweep"], "datasets": datasets}
    return yaml.safe_dump(policy, default_flow_style=None, sort_keys=False, allow_unicode=True)


class NewsInstallation(Installation):
    """An installation whose policy has only some of the shipped datasets."""

    datasets = ("news",)

    def set_policy(self, *replacements):
        text = shipped_policy_of(*self.datasets)
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)


@dataclass
class InstalledCollection:
    """The stores, the dataset, and the application's own clients for its collections."""

    stores: Stores
    dataset: Dataset
    hot: Collection[dict[str, Any]]
    warm: Collection[dict[str, Any]]

    def news(self, day: datetime, count: int, *, seed: int = 1, first: int = 0) -> list[dict[str, Any]]:
        """Build one day's articles, with mixed types, missing fields and values that are not of their declared type."""
        dice = random.Random(f"{seed} {day} {first}")
        found = []
        for number in range(first, first + count):
            article: dict[str, Any] = {
                "_id": bson.ObjectId(dice.randbytes(12)) if number % 3 else f"{day:%Y%m%d}-{number}",
                "publish_time": day + timedelta(milliseconds=dice.randrange(86_400_000)),
                "title": f"第{number}号 " + "消息" * dice.randrange(1, 40),
                "symbol": f"{dice.randrange(1000):06d}",
                "sentiment_score": dice.choice([dice.uniform(-1, 1), 1, bson.Int64(0), None, "0.5"]),
                "content": "x" * dice.randrange(2000),
                "nested": {"a": [1, 2.0, {"b": bson.Decimal128("NaN")}], "none": None},
            }
            found.append(article)
        return found

    def insert(self, documents: Sequence[dict[str, Any]]) -> None:
        """Insert as an application does: into the hot collection, whatever the documents' time."""
        self.hot.insert_many(documents)

    def skip_warm(self) -> None:
        """Take `hot_to_warm` out of the policy, as in the one that `tiering init` drafts."""
        self.dataset = replace(self.dataset, policy=replace(self.dataset.policy, hot_to_warm=None))
        self.stores = replace(self.stores, policies=replace(self.stores.policies, datasets=(self.dataset,)))

    def begin(self, *transitions: Transition, at: datetime = NOW) -> list[int]:
        """Plan at an instant and record the due moves."""
        plan = lifecycle.plan_dataset(self.stores, self.dataset, at, transitions or None)
        return lifecycle.begin_moves(self.stores, plan)

    def run(self, *transitions: Transition, at: datetime = NOW) -> list[Receipt]:
        """Run every due move."""
        ids = self.begin(*transitions, at=at)
        return [lifecycle.run_move(self.stores, move_id, at, "test") for move_id in ids]

    def left(self, collection: Collection[dict[str, Any]]) -> int:
        """Count a collection's documents, excluding the anchor."""
        return collection.count_documents({"_id": {"$ne": ANCHOR}})

    def seen(self) -> dict[bytes, list[bytes]]:
        """Read all tiers through the query engine, as `_id` → the raw BSON of each occurrence."""
        found: dict[bytes, list[bytes]] = {}
        statement = f"SELECT _raw FROM {self.dataset.name} WHERE _id <> '{ANCHOR}'"
        for row in query(self.stores, statement).to_pylist():
            found.setdefault(bson.BSON.encode({"_id": bson.decode(row["_raw"])["_id"]}), []).append(row["_raw"])
        return found


def raw(documents: Sequence[dict[str, Any]]) -> dict[bytes, list[bytes]]:
    """Return what `seen` must return for these documents."""
    return {bson.BSON.encode({"_id": d["_id"]}): [bson.BSON.encode(d)] for d in documents}


@contextmanager
def open_documents(
    settings: Settings, name: str = "news", policies: Policies | None = None, **changed: Any
) -> Iterator[InstalledCollection]:
    """Open the stores and install one documents dataset. A second process can open the same one.

    Unless `late` is given, its application rewrites whole documents, which replace their moved versions.
    """
    policies = policies or own_policies()
    dataset = policies.dataset(name)
    assert dataset is not None
    dataset = replace(dataset, **{"state": "moves", "late": "replace", **changed})
    others = tuple(d for d in policies.datasets if d.name != name)
    with open_stores(settings, replace(policies, datasets=(*others, dataset))) as stores:
        install.install_schemas(stores)
        install.install_dataset(stores, dataset)
        assert settings.hot_mongo_url
        assert settings.warm_mongo_url
        clients: list[MongoClient[dict[str, Any]]] = [
            MongoClient(url.get_secret_value(), tz_aware=True)
            for url in (settings.hot_mongo_url, settings.warm_mongo_url)
        ]
        try:
            hot, warm = (client.get_default_database() for client in clients)
            hot[name].replace_one({"_id": ANCHOR}, {dataset.time_column: NOW}, upsert=True)  # a child opens it again
            yield InstalledCollection(stores, dataset, hot[name], warm[f"warm_{name}"])
        finally:
            for client in clients:
                client.close()


def open_news(settings: Settings, **changed: Any) -> AbstractContextManager[InstalledCollection]:
    """Like `open_documents`, with no other dataset in the policy."""
    return open_documents(settings, "news", parse_policies(shipped_policy_of("news"), str(SHIPPED)), **changed)
