"""`fsck` on documents: moved documents match the ledger, and externally deleted ones are found."""

from __future__ import annotations

import io

import pytest

from tests.support.setups.document_dataset import InstalledCollection, open_documents
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.fsck import FindingCode
from tiering.model import Tier, Transition
from tiering.settings import Settings

pytestmark = pytest.mark.slow


def codes(world: InstalledCollection) -> list[tuple[FindingCode, str]]:
    return [(finding.code, finding.subject) for finding in run_fsck(world.stores, NOW, deep=True).findings]


@pytest.mark.parametrize("is_two", [False, True])
def test_moved_documents_match_the_ledger_and_missing_ones_are_found(
    fresh_settings: Settings, fresh_two_database_settings: Settings, is_two: bool
) -> None:
    settings = fresh_two_database_settings if is_two else fresh_settings
    with open_documents(settings) as world:
        for days in (20, 300):
            world.insert(world.news(days_ago(days), 30, seed=days))
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.WARM_TO_COLD)
        units = {record.tier: record for record in world.stores.ledger.units("news")}
        assert units.keys() == {Tier.WARM, Tier.COLD}
        assert codes(world) == []

        world.warm.delete_one({})
        assert codes(world) == [(FindingCode.WRONG_ROWS, str(units[Tier.WARM].unit))]
        objects = world.stores.objects
        key = world.stores.key(units[Tier.COLD].location)
        data = io.BytesIO()
        objects.fetch(key, data)
        spoilt = bytearray(data.getvalue())
        spoilt[len(spoilt) // 2] ^= 1
        objects._client.put_object(Bucket=objects.bucket, Key=key, Body=bytes(spoilt))
        assert FindingCode.WRONG_HASH in {code for code, _ in codes(world)}


def test_trash_of_expired_documents_is_consistent_until_it_is_dropped(fresh_settings: Settings) -> None:
    """Covers a warm unit, a cold unit, and documents that arrived after their unit expired."""
    with open_documents(fresh_settings) as world:
        for days in (300, 2500):
            world.insert(world.news(days_ago(days), 5, seed=days))
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.WARM_TO_COLD)
        world.insert(world.news(days_ago(3000), 5, seed=3000))
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.EXPIRE)
        assert Tier.EXPIRED in {record.tier for record in world.stores.ledger.units("news")}
        assert world.stores.ledger.trash("news")
        assert codes(world) == []

        world.warm.drop()
        assert FindingCode.MISSING_TRASH in {code for code, _ in codes(world)}
