"""Collect and cache the data that the monitor's web pages show.

Data is collected only when a page is requested. The collection runs in the background, so a slow database or bucket
does not block the page.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial

from tiering import errors
from tiering.context import load_policies
from tiering.lifecycle.integrity import newest_by_unit
from tiering.lifecycle.plan import plan_moves
from tiering.lifecycle.planning import (
    read_active_pins,
    read_expiry_reference,
    require_dataset,
    survey_dataset,
    with_age_rule,
)
from tiering.lifecycle.space import read_usage
from tiering.model import Move, Prices, Residence, Stay
from tiering.model.space import SpaceUsage
from tiering.monitor.coverage import CoverageCollector
from tiering.monitor.data_map import collect_maps
from tiering.monitor.plan.data_map import DatasetMap
from tiering.monitor.plan.running_cost import RunningCost
from tiering.monitor.running_cost import collect_running_cost
from tiering.monitor.schedules import ScheduleFindings, inspect_schedules
from tiering.settings import Settings
from tiering.stores.ledger.statistics import last_runs
from tiering.stores.ledger.validations import ResultRecord
from tiering.stores.opening import Stores

KEEP_SECONDS = 30.0
"""How long the data collected for a web page is reused. Older data is never shown."""


@dataclass(frozen=True, slots=True)
class CollectedValue[T]:
    """The outcome of collecting data for a web page: either a `value` or an `error`.

    Both are None if no result is available yet. `at` is when the collection began, and `seconds` is how long it took.
    """

    at: datetime | None = None
    value: T | None = None
    error: errors.TieringError | None = None
    is_refreshing: bool = False
    seconds: float = 0.0


class CachedCollection[T]:
    """Caches the result of a slow function, and refreshes it in a background thread, one refresh at a time."""

    def __init__(self, collect: Callable[[datetime], T], is_reused: bool = True) -> None:
        self._collect = collect
        self._is_reused = is_reused
        self._snapshot: CollectedValue[T] = CollectedValue()
        self._expires_at = float("-inf")
        self._lock = threading.Lock()
        self._idle = threading.Event()
        self._idle.set()

    def refresh(self) -> CachedCollection[T]:
        """Start a background refresh if the cached result has expired and no refresh is running. Return self."""
        with self._lock:
            if self._idle.is_set() and (time.monotonic() >= self._expires_at or not self._is_reused):
                self._idle.clear()
                threading.Thread(target=self._run, name="page data", daemon=True).start()
        return self

    def wait(self, deadline: float) -> CollectedValue[T]:
        """Wait until the monotonic time `deadline` for the result. Return an empty result if it is not ready."""
        is_done = self._idle.wait(max(0.0, deadline - time.monotonic()))
        return self._snapshot if is_done else CollectedValue(is_refreshing=True)

    def _run(self) -> None:
        began = time.monotonic()
        now = datetime.now(UTC)
        unexpected = errors.PermanentError(
            "collect",
            "the page's data",
            "an internal error occurred",
            "This is a fault in Tiering. Please report it, with the monitor's log.",
        )
        snapshot: CollectedValue[T] = CollectedValue(now, error=unexpected)
        try:
            value = self._collect(now)
            snapshot = CollectedValue(now, value, seconds=time.monotonic() - began)
        except errors.TieringError as exc:
            snapshot = CollectedValue(now, error=exc)
        finally:
            self._snapshot = snapshot
            self._expires_at = time.monotonic() + KEEP_SECONDS
            self._idle.set()


@dataclass(frozen=True, slots=True)
class PricedDataMap:
    """The data behind the pages' storage and cost figures: each dataset's tiers and disk use, and the prices."""

    maps: list[DatasetMap]
    prices: Prices
    space: dict[str, SpaceUsage] = field(default_factory=dict)
    running: RunningCost = field(default_factory=RunningCost)


@dataclass(frozen=True, slots=True)
class UnitRow:
    """One row of the table on a dataset's web page, which describes one time range (a unit) of the dataset.

    Attributes:
        home: Where the time range is stored now.
        move: The move that is due for the time range, if there is one.
        stay: The reason why the time range is not being moved, if there is one.
        result: The newest result of the time range's data quality checks, if there is one.
        run: The run that last moved the time range.
    """

    home: Residence
    move: Move | None
    stay: Stay | None
    result: ResultRecord | None
    run: str


class PageSources:
    """Cached sources for everything that the pages show except metrics: datasets, backups and schedules.

    If `is_reused` is false, every request gathers the data again.
    """

    def __init__(self, settings: Settings, stores: Stores, is_reused: bool = True) -> None:
        self._settings = settings
        self._opened = stores
        self._is_reused = is_reused
        self._units: dict[str, CachedCollection[list[UnitRow]]] = {}
        self.data = CachedCollection(self._collect_data, is_reused)
        self.coverage = CachedCollection(CoverageCollector(settings), is_reused)
        self.schedules = CachedCollection(self._collect_schedules, is_reused)

    def units(self, dataset: str) -> CachedCollection[list[UnitRow]]:
        """Return the cache that lists a dataset's time ranges, newest first. Raises NotFound for an unknown name."""
        require_dataset(self._stores(), dataset)
        return self._units.setdefault(dataset, CachedCollection(partial(self._collect_units, dataset), self._is_reused))

    def _stores(self) -> Stores:
        return replace(self._opened, policies=load_policies(self._settings.policies))

    def _collect_data(self, now: datetime) -> PricedDataMap:
        stores = self._stores()
        maps = collect_maps(stores)
        datasets = [data_map.dataset for data_map in maps if data_map.span and not data_map.problem]
        space = {dataset.name: usage for dataset in datasets if (usage := read_usage(stores, dataset, is_routine=True))}
        return PricedDataMap(maps, stores.policies.prices, space, collect_running_cost(self._settings, stores))

    def _collect_schedules(self, now: datetime) -> ScheduleFindings:
        return inspect_schedules(self._stores(), self._settings.policies, now)

    def _collect_units(self, name: str, now: datetime) -> list[UnitRow]:
        stores = self._stores()
        dataset = with_age_rule(stores, require_dataset(stores, name))
        residences, newest = survey_dataset(stores, dataset, is_routine=True)
        until = read_expiry_reference(stores, dataset, residences, newest, now)
        pins = read_active_pins(stores, dataset, now)
        plan = plan_moves(dataset, residences, newest, now, pins=pins, expires_until=until)
        moves = {move.unit.begin: move for move in plan.moves}
        stays = {stay.unit.begin: stay for stay in plan.stays}
        results = newest_by_unit(stores.warm, name)
        with stores.warm.transaction("list moves of", name, read_only=True) as connection:
            runs = last_runs(connection, name)
        return [
            UnitRow(
                residence, moves.get(begin), stays.get(begin), results.get(residence.unit.name), runs.get(begin, "")
            )
            for residence in reversed(residences)
            for begin in [residence.unit.begin]
        ]
