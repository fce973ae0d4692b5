"""A fixture for lifecycle tests: real stores and one dataset of bars, with helpers to write, move and read it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path

from psycopg2 import sql

from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.schema.columns import read_layout
from tiering.model import Dataset, Policies, Receipt, Span, Transition
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.arrow.types import columns_in_file
from tiering.stores.opening import Stores, open_stores
from tiering.stores.parquet import file as parquet
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch, identifier

NOW = datetime(2024, 6, 20, 12, tzinfo=UTC)
POLICIES = Path(__file__).parents[3] / "deployments" / "policies.yaml"


@dataclass(frozen=True)
class InstalledTable:
    """The stores, one dataset and a fixed `now`."""

    stores: Stores
    dataset: Dataset
    now: datetime = NOW
    settings: Settings | None = field(default=None, kw_only=True)

    def insert_day(self, day: datetime, symbols: int = 3, minutes: int = 20, source: str = "test") -> int:
        """Insert bars as an application would: into the hot table, whatever tier the day is in."""
        with self.stores.hot.transaction("insert", str(day)) as connection:
            execute(connection, "SET LOCAL tiering.late = 'replace'")  # DO NOTHING cannot look into every tier
            return execute(
                connection,
                sql.SQL(
                    """INSERT INTO {} SELECT 'S' || s, 'US', '1m', %(day)s + m * interval '1 minute', 10 + s, 12 + s,
                              9 + s, 11 + s + m * 0.00000001, 100 * m, 1000.25 * m, %(source)s
                       FROM generate_series(1, %(symbols)s) s, generate_series(0, %(minutes)s - 1) m
                       ON CONFLICT DO NOTHING"""
                ).format(identifier(partitions.hot_parent(self.dataset))),
                {"day": day, "symbols": symbols, "minutes": minutes, "source": source},
            )

    def begin(self, *transitions: Transition, at: datetime | None = None) -> list[int]:
        """Plan at an instant and record the due moves of the given transitions."""
        now = at or self.now
        install.prepare_units(self.stores, self.dataset, now)
        plan = lifecycle.plan_dataset(self.stores, self.dataset, now, transitions or None)
        return lifecycle.begin_moves(self.stores, plan)

    def run(self, *transitions: Transition, at: datetime | None = None) -> list[Receipt]:
        """Run every due move of the given transitions."""
        ids = self.begin(*transitions, at=at)
        return [lifecycle.run_move(self.stores, move_id, at or self.now, "test") for move_id in ids]

    def rows(self) -> list[tuple[object, ...]]:
        """Read every row of the dataset from all tiers, sorted. A row that is in two places appears twice."""
        found = []
        for database in {id(d): d for d in (self.stores.hot, self.stores.warm)}.values():
            with database.transaction("read", "all") as connection:
                found += fetch(connection, f"SET LOCAL tiering.cold_rows = omit; TABLE live.{self.dataset.name}")
        found += self.cold_rows()
        return sorted(found, key=lambda row: tuple(map(str, row)))

    def cold_rows(self) -> list[tuple[object, ...]]:
        """Read every row of the lake, from the files that the ledger lists."""
        columns = read_layout(self.stores, self.dataset).live
        found = []
        for record in self.stores.ledger.units(self.dataset.name):
            if record.tier == "cold":
                with open_lake_file(self.stores, record) as file:
                    for batch in parquet.read_parquet_batches(file, columns_in_file(file, columns)):
                        found += [tuple(row.get(c.name) for c in columns) for row in batch.to_pylist()]
        return found


def with_retention(world, retention: Span):
    """Return a table's or a collection's world with another retention. Rows cannot be expired at a future time."""
    dataset = replace(world.dataset, policy=replace(world.dataset.policy, retention=retention))
    policies = world.stores.policies
    datasets = tuple(dataset if other.name == dataset.name else other for other in policies.datasets)
    return replace(world, dataset=dataset, stores=replace(world.stores, policies=replace(policies, datasets=datasets)))


@cache
def own_policies() -> Policies:
    """Return the shipped policies. Cached, because parsing them takes longer than many tests."""
    return parse_policies(POLICIES.read_text(), str(POLICIES))


@contextmanager
def open_world(settings: Settings, dataset: str = "market_bars") -> Iterator[InstalledTable]:
    """Open stores on empty databases and install one dataset."""
    with open_stores(settings, own_policies()) as stores:
        install.install_tables(stores)
        found = lifecycle.require_dataset(stores, dataset)
        install.install_dataset(stores, found)
        yield InstalledTable(stores, found)


def days_ago(days: int) -> datetime:
    """Return midnight that many days before `NOW`."""
    return NOW.replace(hour=0) - timedelta(days=days)
