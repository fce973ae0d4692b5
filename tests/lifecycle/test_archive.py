"""Moving old lake objects to colder storage classes, and reading from deep archive, on SeaweedFS and moto."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from tests.lifecycle.archived_units import DEEP, IA, LOOKS, OLD, cold_world, glacier, look, moto, unit, with_ladder
from tests.support.setups.table_dataset import InstalledTable
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.fsck import fsck
from tiering.lifecycle.lake import deep_archive as restores
from tiering.lifecycle.lake import readable
from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.plan.storage_class import restore_ready_at
from tiering.lifecycle.sweep import sweep
from tiering.model import Span, State, Tier, Transition
from tiering.settings import Settings

__all__ = ["glacier", "moto"]


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[InstalledTable]:
    with cold_world(fresh_settings) as opened:
        yield opened


def object_class(world: InstalledTable) -> str:
    return world.stores.objects.stat(world.stores.key(unit(world).location)).storage_class


def in_lake(world: InstalledTable) -> set[str]:
    return {file.location for file in world.stores.lake.files(world.dataset.name)}


def read(world: InstalledTable) -> None:
    with open_lake_file(world.stores, unit(world)):
        pass


def test_cold_object_moves_through_the_storage_classes(world: InstalledTable) -> None:
    rows, location = world.rows(), unit(world).location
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
    assert fsck(world.stores, world.now).is_clean
    assert len(list(world.stores.objects.versions(world.stores.key(location)))) == 1
    sweep(deep.stores, world.now + timedelta(days=30), "test")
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


@pytest.mark.slow
def test_reading_deep_archive_fails_fast_and_requests_one_restore(glacier: InstalledTable) -> None:
    stores, now = glacier.stores, glacier.now
    with pytest.raises(errors.InDeepArchive, match="deep archive"):
        read(glacier)
    look(glacier, LOOKS)
    expected = restore_ready_at(now, "Standard")
    for later in (now, now + timedelta(hours=1)):
        with pytest.raises(
            errors.InDeepArchive, match=f"restore requested, ready about {expected:%Y-%m-%d %H:%M}Z"
        ) as e:
            readable.require_readable(stores, unit(glacier), later)
        assert (e.value.is_requested, e.value.ready_about) == (True, expected)
    (row,) = restores.find_objects(stores, dataset=glacier.dataset)
    assert (row.restore_state.value, row.asked_at, row.ready_at) == ("REQUESTED", now, expected)
    assert restores.poll_restores(stores, now, "test") == []
    look(glacier, LOOKS)
    (change,) = restores.poll_restores(stores, now + timedelta(hours=12), "test")
    assert change.record.restore_state.value == "AVAILABLE"
    assert change.record.until
    assert restores.poll_restores(stores, now + timedelta(hours=12), "test") == [], "each change is reported once"
    readable.require_readable(stores, unit(glacier), now + timedelta(hours=13))
    read(glacier)
    assert len(glacier.cold_rows()) == 60


@pytest.mark.slow
def test_restore_is_requested_by_range_or_prefix(glacier: InstalledTable) -> None:
    stores, now = glacier.stores, glacier.now
    look(glacier, LOOKS)
    after = OLD + timedelta(days=1)
    assert restores.find_objects(stores, dataset=glacier.dataset, begin=after) == []
    assert restores.find_objects(stores, dataset=glacier.dataset, end=OLD) == []
    assert restores.find_objects(stores, prefix="lake/other") == []
    found = restores.find_objects(stores, dataset=glacier.dataset, begin=OLD, end=after, prefix="lake/market_bars/")
    (asked,) = restores.request_restores(stores, found, now, "test", days=2, speed="Bulk")
    assert (asked.restore_state.value, asked.ready_at) == ("REQUESTED", now + timedelta(hours=48))
    (again,) = restores.request_restores(stores, found, now + timedelta(hours=5), "test", days=2, speed="Bulk")
    assert again.ready_at == now + timedelta(hours=48)
    with pytest.raises(errors.PermanentError, match="Standard or Bulk"):
        restores.request_restores(stores, found, now, "test", days=2, speed="Warp")


@pytest.mark.slow
def test_an_archived_unit_expires_without_being_read(glacier: InstalledTable) -> None:
    at: datetime = OLD + timedelta(days=11 * 366)
    location = unit(glacier).location
    glacier.insert_day(at.replace(hour=0, minute=0) - timedelta(days=1))
    receipts = glacier.run(Transition.EXPIRE, at=at)
    assert [r.state for r in receipts if r.unit.begin == OLD] == [State.COMMITTED]
    assert unit(glacier).tier is Tier.EXPIRED
    sweep(glacier.stores, at + timedelta(days=6), "test")
    assert list(glacier.stores.objects.versions(glacier.stores.key(location))), "within the restore window"
    sweep(glacier.stores, at + timedelta(days=9), "test")
    assert list(glacier.stores.objects.versions(glacier.stores.key(location))) == []
