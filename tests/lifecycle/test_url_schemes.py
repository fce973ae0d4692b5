"""The lake is guarded and scrubbed whatever the scheme of its URLs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.lifecycle.few_datasets import prepared_bars
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.model import State, Transition
from tiering.model.buckets import is_object_url
from tiering.stores.ledger.object_checks import list_live_objects
from tiering.stores.owner.plan import LAKE
from tiering.stores.postgres.connection import execute

URL = "abfss://container/lake/market_bars/year=2020/unit.parquet"


def move_a_day_to_the_lake(world):
    world.insert_day(days_ago(800))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)


@pytest.fixture
def world(request):
    with prepared_bars(request, move_a_day_to_the_lake) as opened:
        yield opened


def test_a_move_to_another_scheme_guards_the_lake(world):
    moves = world.stores.ledger.moves("market_bars", [State.COMMITTED])
    (move,) = [move for move in moves if move.transition is Transition.WARM_TO_COLD]
    context = MoveContext(world.stores, world.dataset, replace(move, target=URL), NOW, "test")
    assert LAKE in kind_of(world.dataset).changed_stores(context)


def test_an_object_with_another_scheme_is_scrubbed(world):
    with world.stores.warm.transaction("test", "ledger") as connection:
        execute(connection, "UPDATE tiering.unit SET location = %s WHERE tier = 'cold'", (URL,))
        assert [live.location for live in list_live_objects(connection)] == [URL]


@pytest.mark.parametrize("location", ["", "warm.bars_20200101", "public.s3://bars"])
def test_a_table_is_not_an_object(location):
    assert not is_object_url(location)
