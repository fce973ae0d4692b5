"""Predict which sample data `tiering seed` writes, without reading it, so that the demo can check its results."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Any

from tiering.lifecycle.plan import subject_path
from tiering.model import Dataset, Form, Unit
from tiering.stores.opening import Stores
from tiering.tradingagents.seed import documents, users
from tiering.tradingagents.seed.api import SEEDABLE, SeedScale, seed, units_to_seed
from tiering.tradingagents.seed.result import SeedResult
from tiering.tradingagents.seed.samples import user_name


@dataclass(frozen=True)
class TradingSampleData:
    """Loads the sample data of `tiering seed` at a given scale, and predicts its contents for the demo."""

    scale: SeedScale

    def load(self, stores: Stores, now: datetime, data_class: str) -> list[SeedResult]:
        """Write the sample data for the datasets of one data class into the hot tier."""
        results = seed(stores, now, self.scale, data_class=data_class)
        return [result for result in results if result.dataset in SEEDABLE]

    def has_history(self, dataset: Dataset) -> bool:
        """Return whether seeding generates dated sample data for this tiered dataset."""
        return dataset.name in SEEDABLE

    def units(self, dataset: Dataset, now: datetime) -> list[Unit]:
        """List the time ranges of a dataset that get sample data, oldest first."""
        return units_to_seed(dataset, now, self.scale)

    def user_names(self) -> set[str]:
        """Return the names of all sample users. Each has settings, positions and alerts."""
        return {user_name(number) for number in range(self.scale.users)}

    def users_in_unit(self, dataset: Dataset, unit: Unit, now: datetime) -> frozenset[str]:
        """Return the sample users who have rows in the given time range of a dataset."""
        # A past unit no longer depends on `now`, so its cached result can be reused.
        return _users_in_unit(dataset, unit, min(now, unit.end), self.scale)

    def files_per_unit(self, dataset: Dataset) -> int:
        """Return the number of sample files that are generated for each time range of a dataset of files."""
        return documents.FILES[dataset.name][1]


@lru_cache(maxsize=4096)
def _users_in_unit(dataset: Dataset, unit: Unit, now: datetime, scale: SeedScale) -> frozenset[str]:
    names = []
    if dataset.form is Form.TABLE:
        make_tables = users.audit_log if dataset.name == "audit_log" else users.activity
        for table in make_tables(unit, now, scale.users, scale.seed):
            names.extend(table["user_id"].to_pylist())
    else:
        for document in documents.make_documents(dataset, unit, now, (scale.symbols, scale.users), scale.seed):
            names.append(_value_at_path(document, subject_path(dataset)))
    return frozenset(filter(None, names))


def _value_at_path(document: Any, path: str) -> Any:
    for name in path.split("."):
        document = document[name]
    return document
