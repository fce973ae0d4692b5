"""`reapply` finds erased people by their hashes wherever a restore puts them back, and spares their later rows."""

import hashlib
import hmac
import json
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

import pytest
from redis import RedisCluster

from tests.erasure.sites import install_activity, open_tables
from tests.support import undone
from tests.support.people import (
    OTHER,
    PERSON,
    add_activity,
    add_results,
    contents,
    erase,
    fill_activity,
    rows_of,
    stored_rows,
)
from tests.support.setups import personal_data
from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import NOW, days_ago
from tiering.access.plan.sessions import user_key
from tiering.context import load_policies, reuse_stores
from tiering.erasure import api
from tiering.erasure.plan import DataSubject
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.compliance import ErasureRegistry, ErasureRequest, keyed_hash
from tiering.settings import load_settings
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import execute

LATER = NOW + timedelta(hours=1)


@pytest.fixture
def site(request, fresh_settings, tmp_path):
    if other_datasets := getattr(request, "param", ()):
        return FewDatasets.on(fresh_settings, tmp_path, "user_activity", *other_datasets)
    return install_activity(fresh_settings, tmp_path)


def with_datasets(*names):
    """Give a test's site MongoDB, and these datasets beside `user_activity`."""
    return pytest.mark.parametrize("site", [names], indirect=True, ids="+".join)


@contextmanager
def stores_of(site):
    settings = load_settings(site.directory / ".env")
    with open_stores(settings, load_policies(site.directory / "deployments" / "policies.yaml")) as stores:
        yield replace(stores, is_reconciling=True)


def reapply(site, *, dry_run=False):
    with stores_of(site) as stores:
        done = api.reapply_erasures(stores, NOW, "test", dry_run=dry_run)
        if not dry_run:
            marks.settle_divergences(stores, "test")
    assert PERSON not in str(done)
    return done


def certificates(site):
    return [row[0] for row in site.sql("SELECT certificate FROM tiering.erasure ORDER BY erasure_id")]


@with_datasets("analysis_results", "user_configurations")
def test_restored_rows_are_erased_again_and_later_ones_stay(site):
    postdated = NOW + timedelta(days=1)
    for at in (NOW, postdated):
        add_activity(site, at)
        add_results(site, at)
    site.sql("INSERT INTO hot.user_configurations VALUES (%s, '{}', %s)", (PERSON, days_ago(3)))
    with undone.in_postgres(site), undone.in_mongo(site):
        first = erase(site).json
    add_activity(site, LATER, each=2)
    add_results(site, LATER)

    planned = reapply(site, dry_run=True)
    assert certificates(site) == []
    done = reapply(site)

    assert [text.split(";")[0].rstrip(".") for text in done] == [text.rstrip(".") for text in planned]
    assert "13 rows" in done[-1]
    assert (rows_of(site, PERSON), rows_of(site, OTHER)) == (2, 12)
    assert (rows_of(site, PERSON, "analysis_results"), rows_of(site, OTHER, "analysis_results")) == (1, 3)
    assert site.sql("SELECT * FROM hot.user_configurations") == []
    restored, again = certificates(site)
    assert restored == {key: value for key, value in first.items() if key not in ("object", "sha256")}
    assert (again["follows"], again["complete"]) == (first["erasure_id"], True)
    assert first["opened_at"] <= first["closed_at"] < first["backups_until"]
    assert reapply(site) == []
    assert not [key for key, body in contents(site) if PERSON.encode() in body]


def test_a_person_who_returned_and_was_erased_again_is_covered_up_to_the_second_erasure():
    salt = bytes(range(32))
    registry = ErasureRegistry(
        ErasureRequest(erasure_id, salt.hex(), keyed_hash(salt, PERSON), "a request", "test", at, at)
        for erasure_id, at in ((1, days_ago(30)), (2, NOW))
    )

    times = (days_ago(40), days_ago(10), NOW, LATER)
    assert [registry.covers(PERSON, at) for at in times] == [True, True, True, False]
    assert not registry.covers(OTHER, days_ago(10))


@pytest.mark.slow
def test_later_rows_stay_in_warm_compressed_and_cold_units(fresh_settings):
    """The erasure falls within each unit, and an import then brings back the rows from before it."""
    with open_tables(fresh_settings) as people:
        stores = people.stores
        people.insert(personal_data.NOW, users=2)
        for days, expected in ((800, 2), (300, 4), (40, 6)):
            day = personal_data.days_ago(days)
            who = f"returning-{days}"
            api.erase_person(stores, DataSubject(who), "request", "test", day + timedelta(minutes=30))
            with stores.hot.transaction("insert", "rows") as connection:
                for minutes in (10, 30, 31, 50):
                    insert = "INSERT INTO hot.user_activity VALUES (%s, 'a', %s, 'view', NULL, NULL, NULL, NULL)"
                    execute(connection, insert, (who, day + timedelta(minutes=minutes)))
            people.insert(day, users=2)
            people.run()
            others = [row for row in people.everybody() if who not in row]

            assert len(api.reapply_erasures(stores, NOW, "test")) == 1

            assert sum("returning" in row[1] for row in people.everybody()) == expected
            assert [row for row in people.everybody() if who not in row] == others
            assert api.reapply_erasures(stores, NOW, "test") == []
        assert [(r.tier, r.is_compressed) for r in stores.ledger.units("user_activity")] == [
            ("cold", False), ("warm", True), ("warm", False)
        ]  # fmt: skip


@reuse_stores()
@pytest.mark.slow
def test_old_objects_and_versions_are_found_and_the_others_are_not_read(site):
    fill_activity(site)
    before = contents(site, prefix="lake/") + contents(site, prefix="iceberg/")
    erase(site)
    erase(site, user="user-0003")
    [kept] = site.lake_keys()
    s3 = site.s3()
    bucket = site.setting("lake_bucket")
    present = set(site.lake_keys(""))
    for key, body in before:
        if key not in present:
            s3.put_object(Bucket=bucket, Key=key, Body=body)
    s3.delete_object(Bucket=bucket, Key=before[0][0])  # only a delete marker
    intact = dict(contents(site, prefix=kept))[kept]
    damaged = s3.put_object(Bucket=bucket, Key=kept, Body=b"reading this would fail")

    done = reapply(site)

    s3.delete_object(Bucket=bucket, Key=kept, VersionId=damaged["VersionId"])
    assert contents(site, prefix="lake/") == [(kept, intact)]
    assert not [text for text in done if "cannot" in text]
    assert site.tiering("erase", "--user", PERSON, "--verify").code == 0


@pytest.mark.slow
def test_a_missing_object_is_outstanding_until_it_is_back(site):
    fill_activity(site)
    [(key, body)] = contents(site, prefix="lake/")
    site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)

    first = erase(site)

    assert (first.code, first.json["complete"]) == (3, False)
    assert [one["place"].endswith(key) for one in first.json["outstanding"]] == [True]
    assert [key in text for text in reapply(site)] == [True]
    site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=body)
    reapply(site)
    assert (stored_rows(site, PERSON), rows_of(site, OTHER)) == (0, 15)
    assert [one["complete"] for one in certificates(site)] == [False, True]
    assert reapply(site) == []


@with_datasets("analysis_results")
@pytest.mark.slow
def test_a_hold_keeps_restored_rows_until_it_is_lifted(site):
    add_activity(site, NOW)
    add_results(site, NOW)
    with undone.in_postgres(site), undone.in_mongo(site):
        erase(site)
    site.ok("hold", "place", "user_activity", "--reason", "case 12")

    assert "case 12" in reapply(site)[-1]

    assert (rows_of(site, PERSON), rows_of(site, PERSON, "analysis_results")) == (5, 0)
    assert not certificates(site)[-1]["complete"]
    assert reapply(site) == []
    site.ok("hold", "lift", "user_activity", "--reason", "closed")
    reapply(site)
    assert (rows_of(site, PERSON), certificates(site)[-1]["complete"]) == (0, True)


@reuse_stores()
@with_datasets("analysis_results")
@pytest.mark.slow
def test_read_copies_do_not_keep_the_person(site):
    for at in (NOW, days_ago(400)):
        add_results(site, at)
    site.move("analysis_results", "hot-to-warm", "warm-to-cold")
    rehydrate = ("rehydrate", "analysis_results", "--from", days_ago(401), "--to", days_ago(399), "--at", NOW)
    site.ok(*rehydrate)
    with undone.in_mongo(site):
        erase(site)
        site.ok(*rehydrate)
        assert site.tiering("erase", "--user", PERSON, "--verify").code == 0
    assert "rehydrated_" in site.tiering("erase", "--user", PERSON, "--verify", "--json").out

    reapply(site)

    assert site.tiering("erase", "--user", PERSON, "--verify").code == 0


@pytest.mark.slow
def test_an_erasure_is_repeated_in_a_restored_redis_and_keeps_a_new_session(fresh_settings, redis_url, tmp_path):
    site = install_activity(fresh_settings.model_copy(update={"redis_url": redis_url}), tmp_path)
    with RedisCluster.from_url(redis_url.get_secret_value()) as redis:
        mine = user_key("session", PERSON)
        others = user_key("session", OTHER)
        redis.set(mine, "old")
        redis.set(others, "old")
        erase(site)
        redis.set(mine, "new")
        assert (reapply(site), redis.get(mine)) == ([], b"new")

        redis.delete("tiering:erasures")  # as in a snapshot from before the erasure
        redis.set("row:positions:1", "a cached row")
        assert len(reapply(site, dry_run=True)) == 2
        reapply(site)

        assert (redis.get(mine), redis.get("row:positions:1"), redis.getdel(others)) == (None, None, b"old")


@pytest.mark.slow
def test_an_erasure_of_an_earlier_release_is_recorded_and_applied(site):
    add_activity(site, NOW)
    salt = bytes(range(32))
    digest = hmac.new(salt, PERSON.encode(), hashlib.sha256).hexdigest()
    certificate = {"erasure_id": 1, "subject_hash": digest, "places": [], "closed_at": LATER.isoformat()}
    with undone.in_postgres(site):
        site.sql(
            """INSERT INTO tiering.erasure
                   (salt, subject_hash, reason, asked_by, state, certificate, opened_at, closed_at)
               VALUES (%s, %s, 'request 3', 'test', 'DONE', %s, %s, %s)""",
            (salt, digest, json.dumps(certificate), LATER, LATER),
        )
        site.ok("install")

    reapply(site)

    assert (rows_of(site, PERSON), rows_of(site, OTHER)) == (0, 5)
    assert [one.get("follows") for one in certificates(site)] == [None, 1]


@pytest.mark.slow
def test_statements_that_can_fail_do_not_contain_the_name(site):
    """The server logs the text of a statement that fails. `current_query()` returns the same text."""
    add_activity(site, NOW)
    site.sql(
        """CREATE TABLE public.seen (statement text);
           CREATE FUNCTION public.see() RETURNS trigger LANGUAGE plpgsql
               AS 'BEGIN INSERT INTO public.seen VALUES (current_query()); RETURN OLD; END';
           CREATE TRIGGER see BEFORE DELETE ON hot.user_activity FOR EACH ROW EXECUTE FUNCTION public.see()"""
    )
    assert erase(site).code == 0
    seen = site.sql("SELECT statement FROM public.seen")
    assert seen
    assert PERSON not in str(seen)
