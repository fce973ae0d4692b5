"""Holds are recorded outside the database, and the records of any one location bring them back."""

import base64
import itertools
import os
from contextlib import closing
from datetime import timedelta

import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support import undone
from tests.support.people import WEST, MirrorRegion, contents
from tests.support.setups.installation import NOW
from tiering.lifecycle.plan.compliance import HoldChange, holds_in_force


@pytest.fixture
def site(saved_stores, tmp_path):
    return SmallInstallation.prepared(saved_stores, tmp_path, "market_bars", "index_bars", "originals")


def reasons(site):
    return [hold["reason"] for hold in site.ok("hold", "list", "--json").json["holds"]]


def lose_records(site, bucket):
    for key, _ in contents(site, bucket, "compliance/"):
        site.s3().delete_object(Bucket=bucket, Key=key)


def set_backup_key(site, *keys):
    with (site.directory / ".env").open("a") as env:
        env.write(f"TIERING_BACKUP_KEY={','.join(keys)}\n")


def test_the_order_of_records_does_not_depend_on_clocks():
    """The second placement is dated before the first, as after a failover to a server whose clock is behind."""
    first = NOW
    second = NOW - timedelta(hours=1)
    changes = [
        HoldChange("bars", None, first, "first", "a"),
        HoldChange("bars", None, None, "closed", "a", (first,)),
        HoldChange("bars", None, second, "second", "a"),
    ]
    for order in itertools.permutations(changes):
        assert holds_in_force(order) == {("bars", None): [changes[2]]}
    assert holds_in_force(changes[:2]) == {}


def test_a_restore_neither_drops_a_hold_nor_revives_a_lifted_one(site):
    site.ok("hold", "place", "originals", "--reason", "lifted later")
    with undone.in_postgres(site):
        site.ok("hold", "lift", "originals", "--reason", "closed")
        site.ok("hold", "place", "market_bars/2024-01-05", "--reason", "case 11")
        site.ok("hold", "place", "market_bars/2024-01-05", "--reason", "case 12")
    assert reasons(site) == ["lifted later"]
    assert site.tiering("sweep").code == 1

    site.ok("hold", "place", "index_bars", "--reason", "placed while diverged")

    assert reasons(site) == ["placed while diverged", "case 11; case 12"]


@pytest.mark.slow
def test_the_backup_location_alone_brings_a_hold_back_and_hides_its_reason(site):
    old = site.setting("backup_key")
    new = base64.b64encode(os.urandom(32)).decode()
    with undone.in_postgres(site):
        site.ok("hold", "place", "originals", "--reason", "a confidential case")
        set_backup_key(site, new, old)
        site.ok("sweep")
    lose_records(site, site.setting("lake_bucket"))
    set_backup_key(site, new)

    site.ok("install")

    assert reasons(site) == ["a confidential case"]
    assert len(site.lake_keys("compliance/")) == 1
    stored = contents(site, site.setting("backup_bucket"))
    assert stored
    assert not [key for key, body in stored if b"confidential" in body or b"originals" in body + key.encode()]


@pytest.mark.slow
def test_a_region_that_is_down_blocks_no_hold_and_is_caught_up(site):
    with closing(MirrorRegion(site)) as west:
        with undone.in_postgres(site):
            with west.down():
                placed = site.ok("hold", "place", "originals", "--reason", "case 12", "--json").json
            assert [WEST in text for text in placed["warnings"]] == [True]
            assert reasons(site) == ["case 12"]
            site.ok("sweep")
        for bucket in ("lake_bucket", "backup_bucket"):
            lose_records(site, site.setting(bucket))

        site.ok("install")

        assert reasons(site) == ["case 12"]


@pytest.mark.slow
def test_holds_that_only_the_ledger_knows_are_recorded_on_first_contact(site):
    place = "INSERT INTO tiering.hold (dataset, reason, placed_by) VALUES (%s, %s, 'an earlier release')"
    site.sql(place, ("originals", "lifted later"))
    with undone.in_postgres(site):
        site.sql("UPDATE tiering.hold SET released_at = now()")
        site.sql(place, ("market_bars", "case 12"))
        site.ok("sweep")

    site.ok("install")

    assert reasons(site) == ["case 12"]


@pytest.mark.slow
def test_a_damaged_record_is_read_from_another_location(site):
    with undone.in_postgres(site):
        site.ok("hold", "place", "originals", "--reason", "case 12")
    [(key, body)] = contents(site, prefix="compliance/")
    site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=body.replace(b"originals", b"marginals"))

    site.ok("install")

    assert [(h["dataset"], h["reason"]) for h in site.ok("hold", "list", "--json").json["holds"]] == [
        ("originals", "case 12")
    ]


@pytest.mark.slow
def test_the_mirror_and_backup_retention_delete_no_record(site):
    site.ok("hold", "place", "originals", "--reason", "case 12")
    site.set_policy(("undo_window: 1d", "undo_window: 0h"))
    lake = site.setting("lake_bucket")
    for key in ("stays", "goes"):
        site.s3().put_object(Bucket=lake, Key=key, Body=b"any")
    with closing(MirrorRegion(site)) as west:
        site.ok("mirror", "--once")
        lose_records(site, lake)
        site.s3().delete_object(Bucket=lake, Key="goes")
        for _ in range(2):
            site.ok("mirror", "--once")
        site.ok("backups", "retention")

        assert contents(site, west.bucket, "goes") == []
        assert len(contents(site, west.bucket, "compliance/")) == 1
        assert len(contents(site, site.setting("backup_bucket"), "compliance/")) == 1


@pytest.mark.parametrize("first_lifted", ["case 1", "case 2"])
def test_holds_with_the_same_start_are_lifted_separately_even_across_a_restore(site, first_lifted):
    ends = {"case 1": "2024-03-01", "case 2": "2024-02-01"}
    for case in (*ends, "case 2"):
        site.ok("hold", "place", "market_bars", "--from", "2024-01-01", "--to", ends[case], "--reason", case)

    def held():
        holds = site.ok("hold", "list", "--json").json["holds"]
        return [(sorted(hold["reason"].split("; ")), hold["end"][:10]) for hold in holds]

    lift = ("hold", "lift", "market_bars/2024-01-01", "--reason", "closed")
    for selection in ((), ("--case", "case 3")):
        ran = site.tiering(*lift, *selection)
        assert (ran.code != 0, "--case 'case 1' or --case 'case 2'" in ran.err) == (True, True), ran.err
    assert held() == [(["case 1", "case 2"], "2024-03-01")]

    site.ok(*lift, "--case", first_lifted)
    del ends[first_lifted]
    assert held() == [([*ends], *ends.values())]
    with undone.in_postgres(site):
        site.ok("hold", "place", "market_bars/2024-01-01", "--reason", "case 4")
    site.ok(*lift, "--case", "case 4")
    assert held() == [([*ends], *ends.values())]
    site.ok(*lift)
    assert held() == []
