"""Cold units in archive storage classes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest
from pydantic import SecretStr

from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tiering.model import Span, StorageClass, Tier, Transition
from tiering.settings import Settings
from tiering.stores.ledger.records import UnitRecord

IA, DEEP = StorageClass.STANDARD_IA, StorageClass.DEEP_ARCHIVE
OLD, NEW = days_ago(2200), days_ago(1)
LOOKS = 30


@pytest.fixture(scope="module")
def moto() -> Iterator[Moto]:
    with Moto() as running:
        running.restore_in_steps(LOOKS)
        yield running


def with_ladder(world: InstalledTable, *steps: tuple[StorageClass, Span]) -> InstalledTable:
    dataset = replace(world.dataset, storage=steps)
    kept = tuple(dataset if d.name == dataset.name else d for d in world.stores.policies.datasets)
    stores = replace(world.stores, policies=replace(world.stores.policies, datasets=kept))
    return replace(world, stores=stores, dataset=dataset)


@contextmanager
def cold_world(settings: Settings) -> Iterator[InstalledTable]:
    """One old cold unit, one new hot unit, and storage classes of which only the first is due."""
    with open_world(settings) as opened:
        world = with_ladder(opened, (IA, Span(months=36)))
        world.insert_day(OLD)
        world.insert_day(NEW)
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.WARM_TO_COLD)
        assert unit(world).tier is Tier.COLD
        yield world


@pytest.fixture
def glacier(fresh_settings: Settings, moto: Moto) -> Iterator[InstalledTable]:
    """The same on a store whose restores take time, with the old unit in deep archive."""
    changed = {"s3_url": moto.url, "s3_access_key": SecretStr(ACCESS_KEY), "s3_secret_key": SecretStr(SECRET_KEY)}
    settings = fresh_settings.model_copy(update=changed)
    with open_world(settings) as opened:
        opened.stores.objects.ensure_bucket(versioned=True)
        opened.stores.files.ensure_bucket(versioned=True)
    with cold_world(settings) as opened:
        deep = with_ladder(opened, (IA, Span(months=36)), (DEEP, Span(months=60)))
        deep.run(Transition.ARCHIVE)
        assert unit(deep).storage_class is DEEP
        yield deep


def unit(world: InstalledTable) -> UnitRecord:
    found = world.stores.ledger.unit(world.dataset.name, OLD)
    assert found
    return found


def look(world: InstalledTable, times: int) -> None:
    for _ in range(times):
        world.stores.objects.stat(world.stores.key(unit(world).location))
