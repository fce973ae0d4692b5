"""Compute what seeding writes without reading a store, so that the demo knows which results to expect."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Any

from typing_extensions import override

from tiering.hooks.interface import SampleData, SeedResult
from tiering.lifecycle.plan import subject_path
from tiering.model import Dataset, Form, Unit
from tiering.stores.opening import Stores
from tiering.tradingagents.seed import documents, users
from tiering.tradingagents.seed.api import SEEDABLE, SeedScale, seed, units_to_seed
from tiering.tradingagents.seed.samples import SHAPES, user_name


@dataclass(frozen=True)
class TradingSampleData(SampleData):
    """The data of `tiering seed` at one scale."""

    scale: SeedScale

    @override
    def load(self, stores: Stores, now: datetime, data_class: str) -> list[SeedResult]:
        return seed(stores, now, self.scale, data_class=data_class)

    @override
    def has_history(self, dataset: Dataset) -> bool:
        return dataset.name in SEEDABLE

    @override
    def units(self, dataset: Dataset, now: datetime) -> list[Unit]:
        return units_to_seed(dataset, now, self.scale)

    @override
    def user_names(self) -> set[str]:
        return {user_name(number) for number in range(self.scale.users)}

    @override
    def users_in_unit(self, dataset: Dataset, unit: Unit, now: datetime) -> frozenset[str]:
        # A past unit no longer depends on `now`, so its cached result can be reused.
        return _users_in_unit(dataset, unit, min(now, unit.end), self.scale)

    @override
    def files_per_unit(self, dataset: Dataset) -> int:
        return documents.FILES[dataset.name][1]


@lru_cache(maxsize=4096)
def _users_in_unit(dataset: Dataset, unit: Unit, now: datetime, scale: SeedScale) -> frozenset[str]:
    names = []
    if dataset.form is Form.TABLE:
        make_tables = users.audit_log if dataset.name == "audit_log" else users.activity
        for table in make_tables(unit, now, scale.users, scale.seed):
            names.extend(table["user_id"].to_pylist())
    else:
        for document in _seeded_documents(dataset, unit, now, scale):
            names.append(_value_at_path(document, subject_path(dataset)))
    return frozenset(filter(None, names))


def _seeded_documents(dataset: Dataset, unit: Unit, now: datetime, scale: SeedScale) -> Iterator[dict[str, Any]]:
    for number in range(max(1, round(SHAPES[dataset.name][1] * scale.symbols))):
        yield documents.make_document(dataset, unit, number, now, (scale.symbols, scale.users), scale.seed)


def _value_at_path(document: Any, path: str) -> Any:
    for name in path.split("."):
        document = document[name]
    return document
