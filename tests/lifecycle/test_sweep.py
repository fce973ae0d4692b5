"""The sweep destroys what is no longer needed, and nothing else."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from tests.lifecycle.few_datasets import prepared_bars
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering import errors
from tiering.lifecycle import install
from tiering.lifecycle.sweep import run_sweep
from tiering.lifecycle.undo.undo_requests import list_undoable
from tiering.model import Transition, Unit
from tiering.policy.spans import add_span
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request) as opened:
        yield opened


def test_partitions_that_stay_empty_are_swept_after_the_grace_period(world: InstalledTable) -> None:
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
            return [
                p.begin for p in partitions.list_partitions(connection, world.dataset, "hot.market_bars") if p.begin
            ]

    before = begins()
    over = add_span(NOW, world.stores.policies.grace)
    assert not run_sweep(world.stores, NOW, "test")
    assert not run_sweep(world.stores, over - timedelta(seconds=1), "test")
    assert begins() == before
    world.insert_day(days_ago(40))
    assert len(run_sweep(world.stores, over, "test", dry_run=True)) == 28
    assert len(run_sweep(world.stores, over, "test")) == 28
    assert begins() == [days_ago(70), days_ago(50), days_ago(40), days_ago(0), days_ago(-1), days_ago(-2)]
    world.insert_day(days_ago(45))
    assert days_ago(45) in [unit.begin for unit in install.prepare_units(world.stores, world.dataset, over)]


@pytest.mark.slow
def test_table_that_cannot_be_dropped_does_not_stop_the_sweep(world: InstalledTable) -> None:
    for days in (801, 800, 0):
        world.insert_day(days_ago(days))
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        world.run(transition)
    first, _ = world.stores.ledger.trash("market_bars")
    with world.stores.warm.transaction("refer", "to the trash") as connection:
        execute(connection, f"CREATE VIEW public.report AS SELECT * FROM {first.location}")
    with pytest.raises(errors.PermanentError, match="depend on it"):
        run_sweep(world.stores, NOW + timedelta(days=30), "test")
    assert world.stores.ledger.trash("market_bars") == [first]


@pytest.mark.slow
def test_trash_without_a_move_waits_for_its_date_and_for_holds(world: InstalledTable) -> None:
    stores = world.stores
    far = NOW.replace(year=2200)
    unit = Unit("market_bars", days_ago(9), days_ago(8))
    stores.objects.put_new("lake/market_bars/unknown", io.BytesIO(b"x"), 1, hashlib.sha256(b"x").hexdigest())
    copies = {"hot": "tier_trash.one", "warm": "tier_trash.two", "lake": stores.location("lake/market_bars/unknown")}
    with stores.warm.transaction("record", "trash") as connection:
        execute(connection, "CREATE TABLE tier_trash.one (); CREATE TABLE tier_trash.two ()")
        for store, location in copies.items():
            stores.ledger.put_trash(connection, unit, store, location, 1, NOW, far)
    assert list_undoable(stores, world.dataset, NOW) == []
    assert [one.is_kept for one in run_sweep(stores, far + timedelta(days=1), "test")] == [True] * 3
    with stores.warm.transaction("age", "trash") as connection:
        execute(connection, "UPDATE tiering.trash SET keep_until = %s", (NOW,))
    stores.ledger.place_hold("market_bars", unit.begin, "lawsuit", "counsel")
    assert run_sweep(stores, far, "test") == []
    stores.ledger.lift_hold("market_bars", unit.begin, "settled", "counsel")
    assert {one.store: one.location for one in run_sweep(stores, far, "test") if not one.is_kept} == copies
    assert (stores.ledger.trash(), list(stores.objects.list("lake/"))) == ([], [])
