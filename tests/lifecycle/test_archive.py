"""Moving old lake objects to colder storage classes. Restores are in test_deep_archive.py."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import pytest

from tests.lifecycle.archived_units import (
    DEEP,
    IA,
    make_cold_unit,
    unit,
    with_ladder,
)
from tests.lifecycle.few_datasets import prepared_bars
from tests.support.setups.table_dataset import InstalledTable
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.lake import readable
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, State, Transition


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request, make_cold_unit) as opened:
        yield with_ladder(opened, (IA, Span(months=36)))


def object_class(world: InstalledTable) -> str:
    return world.stores.objects.stat(world.stores.key(unit(world).location)).storage_class


def in_lake(world: InstalledTable) -> set[str]:
    return {file.location for file in world.stores.lake.files(world.dataset.name)}


def test_cold_object_moves_through_the_storage_classes(world: InstalledTable) -> None:
    rows = world.rows()
    location = unit(world).location
    (receipt,) = world.run(Transition.ARCHIVE)
    assert (receipt.state, receipt.row_count) == (State.COMMITTED, 60)
    assert (object_class(world), unit(world).storage_class, unit(world).location) == (IA, IA, location)
    assert location in in_lake(world)
    assert world.rows() == rows
    assert world.run(Transition.ARCHIVE) == []
    deep = with_ladder(world, (IA, Span(months=36)), (DEEP, Span(months=60)))
    deep.run(Transition.ARCHIVE)
    assert (object_class(world), unit(world).storage_class, unit(world).location) == (DEEP, DEEP, location)
    assert location not in in_lake(world), "external readers would fail on it"
    assert run_fsck(world.stores, world.now).is_clean
    assert len(list(world.stores.objects.versions(world.stores.key(location)))) == 1
    run_sweep(deep.stores, world.now + timedelta(days=30), "test")
    assert object_class(world) == DEEP
    # SeaweedFS serves archived objects immediately, without a restore.
    readable.require_readable(world.stores, unit(world), world.now)
    assert world.rows() == rows


@pytest.mark.slow
@pytest.mark.parametrize("done", ["copy", "verify"])
def test_crashed_archive_move_is_resumed(world: InstalledTable, done: str) -> None:
    """The run changed the storage class and crashed before recording it."""
    (move_id,) = world.begin(Transition.ARCHIVE)
    record = lifecycle.run_moves(world.stores, [move_id], world.now, "dead", [MoveStep.SEAL])[0].record
    key = world.stores.key(record.source)
    world.stores.objects.change_class(key, IA, world.stores.objects.stat(key).etag, keep_source=True)
    if done == "verify":
        lifecycle.run_moves(world.stores, [move_id], world.now, "dead", [MoveStep.COPY])
        world.stores.objects.finish_change(key)
    receipt = lifecycle.run_move(world.stores, move_id, world.now, "next")
    assert receipt.state is State.COMMITTED
    assert (object_class(world), unit(world).storage_class) == (IA, IA)
    assert len(list(world.stores.objects.versions(key))) == 1


@pytest.mark.slow
def test_object_that_differs_from_the_ledger_is_quarantined(world: InstalledTable) -> None:
    (move_id,) = world.begin(Transition.ARCHIVE)
    lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.SEAL])
    key = world.stores.key(unit(world).location)
    world.stores.objects._client.put_object(Bucket=world.stores.lake_bucket, Key=key, Body=b"somebody's")
    lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.COPY])
    with pytest.raises(errors.CorruptCopy, match=key):
        lifecycle.run_moves(world.stores, [move_id], world.now, "test", [MoveStep.VERIFY])
    assert world.stores.ledger.read_move(move_id).state is State.QUARANTINED
