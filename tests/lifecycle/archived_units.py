"""Cold units in archive storage classes."""

from __future__ import annotations

from dataclasses import replace

from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering.model import Span, StorageClass, Tier, Transition
from tiering.stores.ledger.records import UnitRecord

IA = StorageClass.STANDARD_IA
DEEP = StorageClass.DEEP_ARCHIVE
OLD = days_ago(2200)
NEW = days_ago(1)


def with_ladder(world: InstalledTable, *steps: tuple[StorageClass, Span]) -> InstalledTable:
    dataset = replace(world.dataset, storage=steps)
    kept = tuple(dataset if d.name == dataset.name else d for d in world.stores.policies.datasets)
    stores = replace(world.stores, policies=replace(world.stores.policies, datasets=kept))
    return replace(world, stores=stores, dataset=dataset)


def make_cold_unit(world: InstalledTable) -> None:
    """Write one old cold unit and one new hot unit."""
    world.insert_day(OLD)
    world.insert_day(NEW)
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    assert unit(world).tier is Tier.COLD


def unit(world: InstalledTable) -> UnitRecord:
    found = world.stores.ledger.unit(world.dataset.name, OLD)
    assert found
    return found
