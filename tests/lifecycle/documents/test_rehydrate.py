"""Read copies of cold documents are byte-identical, atomic per unit, and expire automatically."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import pytest
from pydantic import SecretStr
from pymongo.database import Database

from tests.support.children import GO, kill_after
from tests.support.seeds import choose_seed
from tests.support.setups.document_dataset import InstalledCollection, open_news, raw
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.embedded import Stack
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.maintenance import rehydrate
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, State, Tier, Transition
from tiering.model.document_time import time_field
from tiering.policy.spans import parse_span
from tiering.settings import Settings
from tiering.stores.ledger.read_copies import list_copies

pytestmark = pytest.mark.slow

OLD = 300
OLDER = 301
WEEK: Span = parse_span("7d")


@pytest.fixture(scope="module")
def settings(stack: Stack, module_settings: Settings) -> Settings:
    """Read copies belong in the warm MongoDB database, so it is not the hot one."""
    return module_settings.model_copy(update={"warm_mongo_url": SecretStr(stack.mongo.url("read_copies"))})


@pytest.fixture(scope="module")
def cold_news(settings: Settings) -> Iterator[InstalledCollection]:
    with open_news(settings) as opened:
        for age in (OLD, OLDER):
            opened.insert(opened.news(days_ago(age), 60))
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            assert {receipt.state for receipt in opened.run(transition)} == {State.COMMITTED}
        assert {r.tier for r in opened.stores.ledger.units("news")} == {Tier.COLD}
        yield opened
        server(opened).command("dropDatabase")


@pytest.fixture
def world(cold_news: InstalledCollection) -> InstalledCollection:
    """The module's two cold units, without the read copies of an earlier test."""
    rehydrate.expire_read_copies(cold_news.stores, NOW + timedelta(days=30), "test")
    assert there(cold_news) == {}
    return cold_news


def bring(world: InstalledCollection, keep: Span = WEEK) -> list[rehydrate.RehydrationResult]:
    return rehydrate.rehydrate(world.stores, world.dataset, days_ago(OLDER), days_ago(OLD - 1), NOW, keep, "test")


def server(world: InstalledCollection) -> Database[dict[str, Any]]:
    return world.warm.database


def there(world: InstalledCollection) -> dict[str, int]:
    """Count the documents in each collection that is visible to readers, by name."""
    names = {name for name in server(world).list_collection_names() if "rehydrated_" in name}
    names -= {f"stage_{name}" for name in names}  # the collections behind the views
    return {name: server(world)[name].count_documents({}) for name in names}


def recorded(world: InstalledCollection) -> set[str]:
    with world.stores.warm.transaction("list", "copies", read_only=True) as connection:
        return {copy.location for copy in list_copies(connection, "news")}


def test_rehydrated_documents_are_unchanged_and_not_duplicated(world: InstalledCollection) -> None:
    seen = world.seen()
    assert [brought.state for brought in bring(world)] == ["copied", "copied"]
    assert set(there(world).values()) == {60}
    assert set(there(world)) == recorded(world)
    place = world.stores.warm_documents
    field = time_field(world.dataset)
    begin = days_ago(OLDER)
    end = days_ago(OLD - 1)
    found = [bytes(d) for name in recorded(world) for b in place.read(name, field, begin, end) for d in b.documents()]
    assert sorted(found) == sorted(row for rows in seen.values() for row in rows)
    assert world.seen() == seen, "a read copy does not duplicate documents"
    assert world.run() == [], "a read copy makes no move due"
    assert [brought.state for brought in bring(world)] == ["extended", "extended"]
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


def test_expired_read_copies_are_dropped(world: InstalledCollection) -> None:
    bring(world)
    run_sweep(world.stores, NOW + timedelta(days=6), "test")
    assert set(there(world).values()) == {60}
    run_sweep(world.stores, NOW + timedelta(days=8), "test")
    assert there(world) == {}
    assert recorded(world) == set()


def test_manually_dropped_read_copy_is_recreated(world: InstalledCollection) -> None:
    bring(world)
    lost = sorted(recorded(world))[0]
    server(world)[lost].drop()
    assert sorted(brought.state for brought in bring(world)) == ["copied", "extended"]
    assert set(there(world).values()) == {60}


def test_damaged_object_leaves_no_read_copy(world: InstalledCollection) -> None:
    [record, _] = world.stores.ledger.units("news")
    client = world.stores.objects._client
    key = world.stores.key(record.location)
    body = bytearray(client.get_object(Bucket=world.stores.lake_bucket, Key=key)["Body"].read())
    body[len(body) // 2] ^= 1
    damaged = client.put_object(Bucket=world.stores.lake_bucket, Key=key, Body=bytes(body))
    with pytest.raises(errors.CorruptCopy, match="sha256"):
        bring(world)
    client.delete_object(Bucket=world.stores.lake_bucket, Key=key, VersionId=damaged["VersionId"])
    assert {name for name in there(world) if name.startswith("rehydrated_")} == set()


def test_kill_never_exposes_a_partial_read_copy(settings: Settings, world: InstalledCollection) -> None:
    before = world.seen()
    seed = choose_seed()
    dice = random.Random(seed)
    for _ in range(3):
        assert not kill_after(dice.uniform(0, 1.5), loop_until_killed, settings)
        whole = {name: count for name, count in there(world).items() if name.startswith("rehydrated_")}
        assert set(whole.values()) <= {60}
        assert world.seen() == before
    run_sweep(world.stores, NOW + timedelta(days=30), "test")
    assert there(world) == {}
    bring(world)
    assert set(there(world).values()) == {60}


def loop_until_killed(line: Connection, settings: Settings) -> None:
    """Rehydrate and expire everything in a loop until the process is killed."""
    with open_news(settings) as world:
        line.send(GO)
        while True:
            bring(world)
            rehydrate.expire_read_copies(world.stores, NOW + timedelta(days=30), "test")


def test_read_copy_is_dropped_when_its_unit_changes(world: InstalledCollection) -> None:
    """It comes last, because it changes a unit that the other tests count."""
    bring(world)
    late = world.news(days_ago(OLD), 5, seed=9, first=1000)
    world.insert(late)
    [merged] = world.run(Transition.MERGE)
    assert merged.state is State.COMMITTED
    assert list(there(world).values()) == [60], "the other unit's copy remains"
    assert sorted(brought.row_count for brought in bring(world)) == [60, 65]
    assert raw(late).items() <= world.seen().items()
