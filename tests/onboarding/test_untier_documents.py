"""`tiering untier` on a collection. The oracle is its twin, which is never tiered."""

from datetime import timedelta

import pytest
from bson import Int64
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from dotenv import set_key

from tests.support import undone
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.context import reuse_stores

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  views: {class: web, collection: pageViews, time_column: at, key: [_id], unit: 1mo, late: replace,
    acknowledge: ["unique:token_1"]}
"""


@pytest.fixture
@reuse_stores()
def site(fresh_settings, tmp_path):
    """700 documents are cold, 700 warm, and 700 hot."""
    site = Installation.configured(fresh_settings, tmp_path)
    (tmp_path / "deployments" / "policies.yaml").write_text(POLICY)
    times = [days_ago(days) + timedelta(seconds=n) for days in (600, 200, 1) for n in range(700)]
    both(site, lambda one: one.insert_many({"_id": n, "token": Int64(n), "at": at} for n, at in enumerate(times)))
    both(site, lambda one: one.create_index("token", unique=True))
    site.ok("install")
    site.move("views", "hot-to-warm", "warm-to-cold")
    assert len(raw(site, "pageViews")) == 700
    return site


def both(site, change):
    with site.mongo() as database:
        change(database.pageViews)
        change(database.twin)


def raw(site, name):
    with site.mongo() as database:
        return sorted(one.raw for one in database.get_collection(name, CodecOptions(RawBSONDocument)).find())


@pytest.mark.slow
@reuse_stores()
def test_documents_come_back_byte_for_byte_and_can_leave_again(site):
    both(site, lambda one: one.replace_one({"_id": 1}, {"token": -1, "at": NOW}, upsert=True))
    site.ok("untier", "views")
    assert raw(site, "pageViews") == raw(site, "twin")
    both(site, lambda one: one.delete_many({"_id": {"$in": [2, 702]}}))
    site.ok("reconcile")
    site.ok("fsck", "--deep", "--at", NOW)
    site.ok("untier", "views", "--resume-tiering")
    site.move("views", "hot-to-warm", "warm-to-cold")
    assert site.sweep_at_once().code == 0
    assert (len(raw(site, "pageViews")), site.count("views")) == (701, 2098)


@reuse_stores()
@pytest.mark.slow
def test_a_repeated_untier_does_not_bring_back_what_was_deleted_meanwhile(site):
    with site.mongo() as database:
        database.pageViews.insert_many({"_id": -n, "token": n, "at": NOW} for n in (699, 1399))
        refused = site.tiering("untier", "views")
        assert (refused.code, "token" in refused.err, site.count("views")) == (1, True, 2102)
        assert database.pageViews.count_documents({"_id": {"$in": [0, 700]}}) == 2
    both(site, lambda one: one.delete_many({"_id": {"$in": [0, 700, -699, -1399]}}))
    assert "interrupted" in site.tiering("untier", "views", "--resume-tiering").err, "their copies would stay"
    site.ok("untier", "views")
    assert raw(site, "pageViews") == raw(site, "twin")


@pytest.mark.slow
@pytest.mark.parametrize("restore", [undone.in_mongo, undone.in_postgres])
def test_a_restore_of_one_store_to_before_the_untier_loses_nothing(site, restore):
    site.sweep_at_once()
    with restore(site):
        site.ok("untier", "views")
    site.ok("reconcile")
    assert site.count("views") == 2100
    site.ok("untier", "views")
    assert raw(site, "pageViews") == raw(site, "twin")


@reuse_stores()
@pytest.mark.slow
def test_documents_move_and_return_with_the_url_of_an_application_that_reads_secondaries(site):
    """A transaction takes the client's read preference and read concern, and accepts neither of these."""
    url = site.setting("hot_mongo_url") + "&readPreference=secondaryPreferred&readConcernLevel=available"
    set_key(site.directory / ".env", "TIERING_HOT_MONGO_URL", url)
    site.ok("untier", "views")
    assert raw(site, "pageViews") == raw(site, "twin")
    site.ok("untier", "views", "--resume-tiering")
    site.move("views", "hot-to-warm")
    assert len(raw(site, "pageViews")) == 700
