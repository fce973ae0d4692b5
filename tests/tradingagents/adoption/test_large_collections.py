"""A round costs as much as the change, also in a collection without ordered `_id`s, timestamps or indexes.

With FULL=1 the collections have 70 MB and 700 MB. Otherwise the documents and the limit of a small collection are
scaled down to a tenth.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.seeds import choose_seed
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.adoption import quiet
from tests.support.setups.installation import Installation
from tests.support.setups.platform_3 import BEGIN, BOB, TASKS, FollowedPlatform, task
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.stores.mongo import platform_at
from tiering.tradingagents.adoption.stores.newest import RECENT_DOCUMENTS, find_recent_changes
from tiering.tradingagents.originals.slices import SliceLimits

pytestmark = pytest.mark.slow

SCALE = 1 if os.environ.get("FULL") else 10
TASK_BYTES = 100_000 // SCALE
LIMITS = replace(SliceLimits(), small_bytes=SliceLimits().small_bytes // SCALE)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with standalone_mongo(tmp_path_factory.mktemp("platform")) as started:
        yield started


@pytest.fixture
def platform(fresh_settings, url, tmp_path):
    with closing(FollowedPlatform(Installation.configured(fresh_settings, tmp_path), url, url)) as opened:
        yield opened


@pytest.mark.parametrize("name", [TASKS, "future_tasks"])
def test_the_round_that_keeps_one_new_task_costs_the_same_at_ten_times_the_size(platform, url, name):
    dice = random.Random(choose_seed())
    collection = platform.live[name]

    def add_tasks(count):
        first = collection.estimated_document_count()
        tasks = (task(BOB, BEGIN + timedelta(minutes=first + n), dice, TASK_BYTES).document for n in range(count))
        return collection.insert_many(t if name == TASKS else t | {"_id": t["task_id"]} for t in tasks).inserted_ids

    costs = []
    with platform.stores() as stores, closing(platform_at(url)) as source:
        api.install_targets(stores)
        for count in (700, 6300):
            add_tasks(count)
            api.follow_once(stores, source, quiet, LIMITS)
            (new_id,) = add_tasks(1)
            platform.live.create_collection("system.profile", capped=True, size=8 << 20)
            platform.live.command("profile", 2)
            done = api.follow_once(stores, source, quiet, LIMITS)
            platform.live.command("profile", 0)
            cost = Counter(compared=done.originals.documents, converted=sum(c.documents for c in done.collections))
            for entry in platform.live.system.profile.find({"ns": collection.full_name}):
                cost.update({key: entry.get(key, 0) for key in ("docsExamined", "keysExamined", "responseLength")})
            platform.live.system.profile.drop()
            print(f"{platform.live.command('collStats', name)['size'] // 10**6} MB: {dict(cost)}; {done}")
            costs.append(cost)
            assert (done.behind, done.unexamined) == (0, [])
            assert platform.query(f"SELECT _id FROM {name} ORDER BY ts DESC LIMIT 1") == [{"_id": new_id}]
    small, large = costs
    assert 0 < small["docsExamined"] < 700
    assert all(large[key] <= 1.05 * small[key] for key in large), costs


def test_a_round_reports_a_deletion_in_a_large_collection_and_names_a_cache_that_it_skips(platform, url):
    limits = replace(LIMITS, small_bytes=100)
    platform.live.events.insert_many({"_id": f"e{n}", "created_at": BEGIN} for n in range(2 * RECENT_DOCUMENTS))
    platform.live.cache.insert_one({"text": "x" * 200})
    with platform.stores() as stores, closing(platform_at(url)) as source:
        api.install_targets(stores)
        assert "0 documents behind" in str(api.follow_once(stores, source, quiet, limits))
        platform.live.events.delete_one({"_id": "e0"})
        assert str(api.follow_once(stores, source, quiet, limits)) == (
            "round 2: nothing new; not fully examined: tradingagents.cache; "
            "deleted in the source but kept here: events 1"
        )


def test_no_change_is_missed_unless_an_older_document_keeps_its_size(platform):
    dice = random.Random(choose_seed())
    collection = platform.live.events
    ids = []
    mark = find_recent_changes(collection, None).mark
    outcomes = Counter()
    for step in range(150):
        kind = dice.choice(["insert", "update", "delete", "replace", "nothing"]) if ids else "insert"
        recent_ids = ids[-RECENT_DOCUMENTS:]
        target = dice.choice(ids or [None])
        changed = []
        if kind in ("delete", "replace"):
            collection.delete_one({"_id": target})
            ids.remove(target)
        if kind in ("insert", "replace"):
            changed = [dice.random() for _ in range(1 if kind == "replace" else dice.choice([1, 3, 120]))]
            collection.insert_many({"_id": identity} for identity in changed)
            ids += changed
        if kind == "update":
            collection.update_one({"_id": target}, {"$push": {"steps": step}})
            changed = [target] if target in recent_ids else []
        changes = find_recent_changes(collection, mark)
        mark = changes.mark
        needs_comparison = kind in ("delete", "replace") or (kind == "update" and not changed)
        assert (sorted(changes.ids), changes.is_complete) == (sorted(changed), not needs_comparison), (step, kind)
        outcomes[kind, needs_comparison] += 1
    assert outcomes["update", True]
