"""A legal hold and an erasure outlive a restore, and an erasure reaches every region."""

import hashlib
import re
from contextlib import closing

import pytest

from tests.erasure.sites import install_activity
from tests.support import undone
from tests.support.people import (
    OTHER,
    PERSON,
    WEST,
    MirrorRegion,
    add_activity,
    contents,
    erase,
    fill_activity,
    rows_of,
    stored_rows,
)
from tests.support.servers.http_proxy import http_proxy
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.installation import NOW, OMIT_COLD_ROWS, days_ago
from tiering.cli.lifecycle.transitions import shown_name
from tiering.regions.mirrors import MirrorService


@pytest.fixture
def site(fresh_settings, tmp_path):
    return install_activity(fresh_settings, tmp_path)


@pytest.fixture
def west(site):
    with closing(MirrorRegion(site)) as region:
        yield region


def reconcile(site):
    return site.tiering("reconcile", "--at", NOW, "--json")


def test_a_restore_drops_no_hold(fresh_settings, tmp_path):
    site = FewDatasets.on(without_mongo(fresh_settings), tmp_path, "market_bars")
    site.add_bars(NOW, 1)
    site.add_bars(days_ago(4000), 10)
    with undone.in_postgres(site):
        site.ok("hold", "place", "market_bars", "--reason", "case 12")

    done = reconcile(site)
    for transition in ("hot-to-warm", "expire"):
        site.tiering("run", shown_name(transition), "--dataset", "market_bars", "--at", NOW)
    site.sweep_at_once()

    assert site.count("market_bars") == 11
    assert [hold["reason"] for hold in site.ok("hold", "list", "--json").json["holds"]] == ["case 12"]
    assert done.code == 0
    assert "case 12" in done.out


@pytest.mark.slow
def test_a_restore_brings_back_no_erased_person(site):
    add_activity(site, days_ago(900), users=[PERSON])
    fill_activity(site)
    with undone.in_postgres(site):
        first = erase(site).json

    done = reconcile(site)

    assert site.sql(f"{OMIT_COLD_ROWS} SELECT count(*) FROM live.user_activity WHERE user_id = %s", (PERSON,)) == [(0,)]
    assert (rows_of(site, PERSON), rows_of(site, OTHER)) == (0, 15)
    assert site.tiering("erase", "--user", PERSON, "--verify").code == 0
    assert (done.code, done.json["lost_rows"]) == (0, 0)
    assert PERSON not in done.out + done.err
    certificates = [row[0] for row in site.sql("SELECT certificate FROM tiering.erasure ORDER BY erasure_id")]
    assert [(one["follows"], one["complete"]) for one in certificates] == [(None, True), (first["erasure_id"], True)]
    assert reconcile(site).json["repairs"] == []
    assert site.tiering("fsck", "--deep", "--at", NOW).code == 0


@pytest.mark.slow
def test_an_object_that_returns_after_the_reconciliation_is_erased_by_the_next(site):
    fill_activity(site)
    [(key, body)] = contents(site, prefix="lake/")
    with undone.in_postgres(site), undone.in_lake(site):
        erase(site)

    done = reconcile(site)
    site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=body)
    again = reconcile(site)

    assert stored_rows(site, PERSON) == 0
    assert (rows_of(site, PERSON), rows_of(site, OTHER)) == (0, 15)
    assert (done.code, again.code) in ((0, 0), (3, 0))


@pytest.mark.slow
def test_a_region_that_missed_an_erasure_does_not_copy_it_back_and_is_erased_later(site, west):
    fill_activity(site)
    site.ok("mirror", "--once")
    with west.down():
        done = erase(site)

    # No failover has happened, so the command would refuse this direction.
    with west.as_primary(), site.entered():
        service = MirrorService(print)
        for mirror in service.mirrors:
            mirror.catch_up()
        assert service.status().endswith(", 0 problems")

    assert stored_rows(site, PERSON) == 0
    assert (done.code, done.json["complete"]) == (3, False)
    assert [(one["store"], one["place"]) for one in done.json["outstanding"]] == [("region", WEST)]
    assert site.tiering("erase", "--user", PERSON, "--verify").code == 3

    site.ok("mirror", "--once")

    assert (stored_rows(site, PERSON, west.bucket), stored_rows(site, OTHER, west.bucket)) == (0, 5)
    assert site.tiering("erase", "--user", PERSON, "--verify").code == 0
    [(last,)] = site.sql("SELECT certificate FROM tiering.erasure ORDER BY erasure_id DESC LIMIT 1")
    assert (last["follows"], last["complete"], last["outstanding"]) == (done.json["erasure_id"], True, [])


@pytest.mark.slow
def test_reconcile_finishes_an_erasure_in_a_region_that_was_down(site, west):
    fill_activity(site)
    site.ok("mirror", "--once")
    with west.down():
        erase(site)

    done = reconcile(site)

    assert (stored_rows(site, PERSON, west.bucket), stored_rows(site, OTHER, west.bucket)) == (0, 5)
    assert "is complete" in done.out


@pytest.mark.slow
def test_an_erasure_deletes_in_the_other_region_even_what_only_the_mirror_still_has(site, west):
    """The mirror keeps a swept object for another undo window."""
    fill_activity(site)
    site.ok("mirror", "--once")
    assert stored_rows(site, PERSON, west.bucket) == 5
    add_activity(site, days_ago(800), users=[OTHER])
    site.move("user_activity", "merge")
    site.sweep_at_once()
    assert len(site.lake_keys()) == 1

    done = erase(site)

    assert (stored_rows(site, PERSON, west.bucket), stored_rows(site, OTHER, west.bucket)) == (0, 10)
    assert not [key for key, body in contents(site, west.bucket) if PERSON.encode() in body]
    assert (done.code, done.json["complete"]) == (0, True)


@pytest.mark.slow
def test_a_copy_under_sse_kms_is_downloaded_only_if_its_recorded_hash_differs(site, west):
    downloads = []

    def answer_with_kms(request):
        if request.method == "GET" and "/notes/" in request.path:
            downloads.append(request.path)
        answer = request.forward()
        answer.body = re.sub(rb'(<ETag>(?:"|&.+?;)?)', rb"\1kms", answer.body)
        answer.headers["etag"] = answer.headers.get("etag", "").replace('"', '"kms', 1)
        answer.headers["x-amz-server-side-encryption"] = "aws:kms"
        return answer

    def put_note(bucket, text):
        metadata = {"sha256": hashlib.sha256(text.encode()).hexdigest()}
        site.s3().put_object(Bucket=bucket, Key="notes/1", Body=text.encode(), Metadata=metadata)

    put_note(site.setting("lake_bucket"), "x" * len(PERSON))
    site.ok("mirror", "--once")
    with http_proxy(site.setting("s3_url"), answer_with_kms) as url:
        west._lead_to(url)
        site.tiering("mirror", "--compare")
        erase(site)
        assert not downloads
        site.tiering("mirror", "--compare", "--read")
        assert downloads
        put_note(west.bucket, PERSON)
        assert "notes/1" in site.tiering("mirror", "--compare", "--json").out
        assert "notes/1" in erase(site).out
