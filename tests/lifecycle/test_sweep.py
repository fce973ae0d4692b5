"""The sweep destroys what is no longer needed, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from tests.lifecycle.world import NOW, World, days_ago, open_world
from tiering import errors
from tiering.lifecycle import install
from tiering.lifecycle.sweep import sweep
from tiering.model import Transition
from tiering.policy.spans import add
from tiering.settings import Settings
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import execute


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[World]:
    with open_world(fresh_settings) as opened:
        yield opened


def test_partitions_that_stay_empty_are_swept_after_the_grace_period(world: World) -> None:
    """A killed load leaves such partitions. Those of future units and those that a user created are kept."""
    days = [(days_ago(day), days_ago(day - 1)) for day in range(60, 30, -1)]
    install.create_units(world.stores, world.dataset, days)
    install.prepare_units(world.stores, world.dataset, NOW)
    world.insert_day(days_ago(50))
    with world.stores.hot.transaction("create", "by hand") as connection:
        bounds = (days_ago(70), days_ago(61))
        execute(
            connection, "CREATE TABLE hot.by_hand PARTITION OF hot.market_bars FOR VALUES FROM (%s) TO (%s)", bounds
        )

    def begins() -> list[datetime]:
        with world.stores.hot.transaction("list", "partitions") as connection:
            return [p.begin for p in tables.partitions(connection, tables.hot_parent("market_bars")) if p.begin]

    before, over = begins(), add(NOW, world.stores.policies.grace)
    assert not sweep(world.stores, NOW, "test")
    assert not sweep(world.stores, over - timedelta(seconds=1), "test")
    assert begins() == before
    world.insert_day(days_ago(40))
    assert len(sweep(world.stores, over, "test", dry_run=True)) == 28
    assert len(sweep(world.stores, over, "test")) == 28
    assert begins() == [days_ago(70), days_ago(50), days_ago(40), days_ago(0), days_ago(-1), days_ago(-2)]
    world.insert_day(days_ago(45))
    assert days_ago(45) in [unit.begin for unit in install.prepare_units(world.stores, world.dataset, over)]


@pytest.mark.slow
def test_table_that_cannot_be_dropped_does_not_stop_the_sweep(world: World) -> None:
    for days in (801, 800, 0):
        world.insert_day(days_ago(days))
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        world.run(transition)
    first, _ = world.stores.ledger.trash("market_bars")
    with world.stores.warm.transaction("refer", "to the trash") as connection:
        execute(connection, f"CREATE VIEW public.report AS SELECT * FROM {first.location}")
    with pytest.raises(errors.PermanentError, match="depend on it"):
        sweep(world.stores, NOW + timedelta(days=30), "test")
    assert world.stores.ledger.trash("market_bars") == [first]
