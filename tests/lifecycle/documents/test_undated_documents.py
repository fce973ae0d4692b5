"""Documents without a usable time are counted, and those with a declared `time_format` are tiered like dated ones."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta, timezone

import bson
import pytest

from tests.support.setups.document_dataset import NewsInstallation
from tests.support.setups.installation import NOW, days_ago
from tiering.access import NEWS as NEWS_OF_DAY
from tiering.access import Budgets, open_sync_access
from tiering.errors import PolicyError

EASY = Budgets(hot=5.0, warm=10.0, cold=60.0, write=10.0)
SHANGHAI = timezone(timedelta(hours=8))
NEWS = "    suite: news\n"
POSTS = "    suite: social_posts\n"
REPLACE = ("late: accept", "late: replace")
WRITERS = {
    "epoch_seconds": datetime.timestamp,
    "epoch_millis": lambda at: int(at.timestamp() * 1000),
    "iso": lambda at: at.astimezone(SHANGHAI if at.minute % 2 else UTC).isoformat(" " if at.hour % 2 else "T"),
}


@pytest.fixture
def site(request, fresh_settings, tmp_path):
    site = NewsInstallation.configured(fresh_settings, tmp_path)
    site.datasets = getattr(request, "param", site.datasets)
    site.set_policy(REPLACE)
    site.ok("install")
    return site


def declare(site, keys, after=NEWS):
    site.set_policy((after, after + "".join(f"    {key}\n" for key in keys)), REPLACE)


def add(site, **times):
    with site.mongo() as database:
        for name, at in times.items():
            article = {"symbol": "UND", "title": name, "source": "test", "publish_time": at}
            database.news.replace_one({"_id": name}, article, upsert=True)


def rows(site, statement):
    return site.ok("query", statement, "--json").json["rows"]


def names(site, where="true"):
    return [name for (name,) in rows(site, f"SELECT _id FROM news WHERE {where} ORDER BY 1")]


def hot_names(site):
    with site.mongo() as database:
        return sorted(database.news.distinct("_id"))


def test_a_document_whose_time_is_text_is_counted(site):
    add(site, date=NOW, text="2025-01-10T10:00:00Z")
    assert site.count("news", "symbol='UND'") == 2
    assert names(site, "publish_time >= '2025-01-01'") == ["date"]
    warning = site.ok("query", "SELECT count(*) FROM news WHERE publish_time >= '2025-01-01'").err
    assert "leaves out" in warning
    assert "`time_format: iso`" in warning


@pytest.mark.slow
@pytest.mark.parametrize("name", ["epoch_millis", "iso"])
def test_a_collection_of_epoch_or_iso_times_is_counted_and_leads_to_the_key(site, name):
    with site.mongo() as database:
        times = (WRITERS[name](NOW - n * timedelta(minutes=7)) for n in range(2000))
        database.news.insert_many({"symbol": "UND", "publish_time": at} for at in times)
    assert site.count("news") == 2000
    for command in (("explain", "news"), ("doctor",)):
        assert f"`time_format: {name}`" in site.tiering(*command, "--json").out, command
    assert "`time_format`" in site.ok("policies", "lint").err
    declare(site, [f"time_format: {name}"])
    assert site.count("news", f"publish_time > '{(NOW - timedelta(minutes=70)).isoformat()}'") == 10
    assert "time_format" not in site.tiering("doctor", "--json").out


@pytest.mark.slow
def test_undated_documents_have_a_null_time_and_hide_their_older_versions(site):
    old = {"warm": days_ago(40), "warm_kept": days_ago(40), "cold": days_ago(400), "cold_kept": days_ago(400)}
    add(site, new=NOW, **old)
    site.move("news", "hot-to-warm", "warm-to-cold")
    odd = {"warm": [NOW], "cold": None, "number": 5, "far": bson.DatetimeMS(2**60), "late": bson.DatetimeMS(2**48)}
    add(site, **odd)
    with site.mongo() as database:
        database.news.insert_one({"_id": "missing"})
    assert names(site, "publish_time IS NULL OR _exact IS NOT NULL") == sorted([*odd, "missing"])
    assert site.count("news") == 9
    assert names(site, "publish_time > '2000-01-01'") == ["cold_kept", "new", "warm_kept"]
    assert names(site, "publish_time < '2026-06-01'") == ["cold_kept", "warm_kept"]
    [[exact]] = rows(site, "SELECT _exact FROM news WHERE _id = 'number'")
    assert json.loads(exact) == {"publish_time": "5"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["epoch_seconds", "iso"])
def test_declared_times_move_return_and_expire_with_their_bytes_unchanged(site, name):
    declare(site, [f"time_format: {name}"])
    midnights = [days_ago(days).replace(hour=0) for days in (4000, 400, 40, 1)]
    times = sorted(at + timedelta(minutes=minutes) for at in midnights for minutes in (-1, 0, 61))
    written = {f"n{n:02}": at if n % 4 == 0 else WRITERS[name](at) for n, at in enumerate(times)}
    add(site, undated="soon", **written)
    everything = "SELECT _id, epoch(publish_time), md5(_raw), _exact IS NULL FROM news ORDER BY 1"
    before = rows(site, everything)
    assert [at for _, at, *_ in before] == [*(at.timestamp() for at in times), None]

    site.move("news", "hot-to-warm", "warm-to-cold", at=times[-1])
    assert hot_names(site) == ["n09", "n10", "n11", "undated"]
    assert len(site.lake_keys("lake/news/")) >= 2
    site.ok("undo", f"news/{times[4]:%F}", "--reason", "a test")
    with site.mongo("warm") as database:
        assert {"n04", "n05"} < set(database.warm_news.distinct("_id"))
    site.move("news", "expire")
    assert site.sweep_at_once().code == 0
    assert rows(site, everything) == before[3:]
    assert names(site, f"publish_time BETWEEN '{times[4]}' AND '{times[7]}'") == ["n04", "n05", "n06", "n07"]
    site.ok("fsck", "--deep")
    with site.entered(), open_sync_access(budgets=EASY) as access:
        for first in (6, 3):  # hot and warm; then with cold
            found = access.read("news", times[first], NOW, newest_first=True)
            assert [(one["_id"], one["publish_time"]) for one in found] == [*written.items()][first:][::-1]


@pytest.mark.slow
def test_a_format_can_be_declared_late_but_not_withdrawn_from_moved_documents(site):
    cold = days_ago(400)
    warm = days_ago(40)
    add(site, new=NOW, cold=cold, warm=warm, cold_text=cold.isoformat(), local=f"{warm:%F %R}")
    declare(site, ["time_format: epoch_millis"])  # dates none of them, so it can still be changed
    site.move("news", "hot-to-warm", "warm-to-cold")
    declare(site, ["time_format: iso"])
    site.move("news", "merge")
    assert hot_names(site) == ["local", "new"]
    zoned = ["time_format: iso", "time_zone: Asia/Shanghai"]
    declare(site, zoned)
    site.move("news", "merge")
    assert hot_names(site) == ["new"]

    for keys in ([], ["time_format: epoch_seconds"], zoned[:1], [zoned[0], "time_zone: UTC"]):
        declare(site, keys)
        for command in (("query", "FROM news"), ("run", "to-cold", "--dataset", "news"), ("sweep",)):
            ran = site.tiering(*command)
            assert ran.code != 0, (keys, command)
            assert "Write time_format: iso and time_zone: Asia/Shanghai again" in ran.err, (keys, command)
    with (
        site.entered(),
        open_sync_access(budgets=EASY) as access,
        pytest.raises(PolicyError, match="time_zone: Asia/Shanghai"),
    ):
        access.read("news", days_ago(50), NOW)
    declare(site, zoned)
    assert names(site) == ["cold", "cold_text", "local", "new", "warm"]
    assert names(site, f"publish_time = '{warm - timedelta(hours=8)}'") == ["local"]


@pytest.mark.slow
def test_a_format_is_needed_until_its_documents_are_swept(site):
    declare(site, ["time_format: epoch_seconds"])
    add(site, new=NOW, date=days_ago(4000), number=days_ago(4000).timestamp())
    site.move("news", "hot-to-warm", "expire")
    declare(site, [])
    assert "time_format: epoch_seconds" in site.tiering("sweep", "--dry-run").err
    declare(site, ["time_format: epoch_seconds"])
    site.ok("sweep", "--accept-expiry", "news")  # they arrived past their retention
    assert site.sweep_at_once().code == 0
    declare(site, [])
    assert names(site) == ["new"]
    with site.mongo("warm") as database:
        assert not database.warm_news.count_documents({})


@pytest.mark.slow
@pytest.mark.parametrize("site", [["social_posts"]], indirect=True)
def test_declared_times_are_erased_and_reconciled(site):
    declare(site, ["time_format: iso"], POSTS)
    common = {"symbol": "UND", "platform": "test", "sentiment_score": 0.5}
    with site.mongo() as database:
        database.social_posts.insert_many(
            {"message_id": f"{user}{days}", "author": {"user_id": user}, "publish_time": days_ago(days).isoformat()}
            | common
            for user in ("person-to-erase", "person-to-keep")
            for days in (0, 20, 200)
        )
    site.move("social_posts", "hot-to-warm", "warm-to-cold")
    site.ok("erase", "--user", "person-to-erase", "--reason", "request")
    by_user = "SELECT user_id, count(publish_time) FROM social_posts GROUP BY 1"
    assert rows(site, by_user) == [["person-to-keep", 3]]
    assert site.sweep_at_once().code == 0
    site.ok("fsck", "--deep")

    site.sql("DELETE FROM tiering.unit WHERE tier = 'warm'; DELETE FROM tiering.time_format", database="warm")
    assert rows(site, by_user) == [["person-to-keep", 2]]
    site.ok("reconcile")
    assert rows(site, by_user) == [["person-to-keep", 3]]
    declare(site, [], POSTS)
    assert "time_format: iso" in site.tiering("query", by_user).err


@pytest.mark.slow
@pytest.mark.parametrize("site", [["news", "social_sentiment"]], indirect=True)
def test_the_client_reads_hours_and_invalidates_days_by_declared_times(site):
    formats = [(key, key + "    time_format: epoch_millis\n") for key in (NEWS, "    suite: social_sentiment\n")]
    site.set_policy(*formats)
    at = days_ago(2).replace(hour=3)
    millis = WRITERS["epoch_millis"](at + timedelta(minutes=5))
    day = NEWS_OF_DAY.key("600519", f"{at:%F}")
    with site.entered(), open_sync_access(budgets=EASY) as access:
        access.write("social_sentiment", [{"_id": 1, "symbol": "600519", "ts": millis, "score": 0.5}])
        assert [(one["hour"], one["score"]) for one in access.sentiment_by_hour(["600519"], at, NOW)] == [(at, 0.5)]
        for number in (1, 2):
            access.write("news", [{"_id": number, "symbol": "600519", "title": "A", "publish_time": millis}])
            assert len(access.get(day)) == number


@pytest.mark.slow
def test_a_delete_is_undone_by_the_format_that_it_ran_with(site):
    add(site, date=NOW, number=NOW.timestamp(), text=NOW.isoformat())
    declare(site, ["time_format: epoch_seconds"])
    deleted = site.ok("delete", "news", "--where", "symbol = 'UND'", "--reason", "a test", "--json").json
    assert hot_names(site) == []
    declare(site, ["time_format: iso"])
    site.ok("undo", "--delete", deleted["number"], "--reason", "a test")
    assert hot_names(site) == ["date", "number", "text"]
