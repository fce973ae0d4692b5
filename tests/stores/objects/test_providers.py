"""The probe, and the product on stand-ins for OSS, COS, B2, R2 and Google Cloud Storage."""

from __future__ import annotations

import io
import os
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Barrier

import pytest
from pydantic import SecretStr

from tests.stores.objects.buckets import made, on_seaweed
from tests.stores.objects.contract_objects import fetched, put
from tests.stores.objects.tutorial import LAKE_BACKUPS, Tutorial, under
from tests.support.servers.http_proxy import Answer, http_proxy
from tests.support.servers.s3_providers import DOMAINS, error, forward_signed, stand_in
from tests.support.wait import run_program
from tiering import errors
from tiering.context import load_policies
from tiering.query.stores import duck
from tiering.regions.stores.witness import PlainRecords
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.objects.backups import require_backup_capability
from tiering.stores.objects.client import TEMPORARY
from tiering.stores.objects.probe import probe_bucket
from tiering.stores.opening import open_stores
from tiering.stores.owner.holders import BucketClaims
from tiering.stores.owner.plan import LAKE, DatabaseIdentity, OwnerClaim


@pytest.fixture(scope="module")
def plain_bucket(settings):
    return made(on_seaweed(settings))


@pytest.fixture
def location(plain_bucket):
    return replace(plain_bucket, bucket=f"{plain_bucket.bucket}/{secrets.token_hex(4)}")


@pytest.mark.parametrize("name", DOMAINS)
def test_objects_are_written_once_listed_and_deleted(name, settings, location, monkeypatch):
    with stand_in(name, settings, monkeypatch) as url:
        store = replace(location, endpoint_url=url)
        probe_bucket(store)
        for key, writer in {"parts": replace(store, whole_bytes_max=0), "whole": store}.items():
            put(writer, key, b"first")
            with pytest.raises(errors.AlreadyExists):
                put(writer, key, b"second")
            with pytest.raises(errors.CorruptCopy):
                writer.put_new("damaged", io.BytesIO(b"x"), 1, "0" * 64)
            assert fetched(store, key) == b"first"
        assert [version.key for version in store.versions()] == ["parts", "whole"]
        store.delete(["parts", "whole", "missing"])
    assert [*location.versions(), *location.versions(TEMPORARY)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("oss", "403 SecondLevelDomainForbidden"),
        ("cos", "addressing=virtual"),
        ("b2", "create-only writes do not work: 501 NotImplemented: A header you provided"),
        ("gcs", "create-only writes do not work: the store ignored"),
        ("r2", ""),
    ],
)
def test_tutorial_is_refused_without_the_providers_options_and_passes_with_them(
    name, reason, fresh_settings, location, tmp_path, monkeypatch
):
    with stand_in(name, fresh_settings, monkeypatch) as url:
        site = Tutorial(fresh_settings, tmp_path, LAKE_BACKUPS, s3_url=url.partition("?")[0], **under(location.bucket))
        if reason:
            assert reason in site.refusal()
            assert site.tiering("doctor").code != 0
            assert list(location.versions()) == []
        site.configure(s3_url=url)
        if name in ("b2", "gcs"):
            assert "backups need create-only writes" in site.refusal()
            site.configure(backup_dir=tmp_path / "backups")
            site.ok("backups", "init")
        site.tier()
        assert "PROVEN" in site.ok("backup", "lake", "--json").out
        site.leave()


@pytest.mark.slow
def test_no_row_moves_to_a_store_that_was_never_probed_and_refuses_writes(fresh_settings, tmp_path, monkeypatch):
    site = Tutorial(fresh_settings, tmp_path)
    site.ok("install")
    with stand_in("b2", fresh_settings, monkeypatch) as url:
        site.configure(s3_url=url.partition("?")[0])
        result = site.tiering("run", "to-cold")
    assert (result.code, site.table()) == (1, site.rows)
    assert "501" in result.err + result.out


@pytest.mark.slow
@pytest.mark.parametrize("is_new_bucket", [False, True])
def test_no_row_moves_to_a_store_that_install_has_not_accepted(fresh_settings, location, tmp_path, is_new_bucket):
    is_down = not is_new_bucket

    def ignore_conditions(request):
        request.headers.pop("if-none-match", None)
        return error(500, "InternalError") if is_down else forward_signed(request, fresh_settings)

    with http_proxy(fresh_settings.s3_url, ignore_conditions) as url:
        prefix = f"new-{secrets.token_hex(4)}" if is_new_bucket else location.bucket
        site = Tutorial(fresh_settings, tmp_path, s3_url=url, **under(prefix))
        assert bool(site.tiering("install").code) == is_new_bucket
        is_down = False
        with site.entered():  # in a new process, because this one skips a lake that was just unreachable
            result = run_program([sys.executable, "-m", "tiering.cli", "run", "to-cold"], tmp_path, os.environ)
        assert (result.returncode, site.table()) == (1, site.rows)
        assert "create-only writes do not work" in " ".join(result.stderr.split())
        site.configure(s3_url=f"{url}?create_only=none")
        site.tier()


def test_the_probe_finds_what_versioning_breaks_at_oss_and_at_google(settings, monkeypatch):
    bucket = made(on_seaweed(settings), versioned=True)
    with stand_in("gcs", settings, monkeypatch) as url, pytest.raises(errors.Unsupported, match="listings of versions"):
        probe_bucket(replace(bucket, endpoint_url=url))
    with stand_in("oss", settings, monkeypatch) as url:
        probe_bucket(store := replace(bucket, endpoint_url=url))
        with pytest.raises(errors.Unsupported, match="in a versioned bucket"):
            require_backup_capability(store)
        with pytest.raises(errors.Unsupported, match="a failover needs"):
            PlainRecords(store).put("lease", b"")


@pytest.mark.parametrize(
    ("capability", "word", "answer"),
    [
        ("consistent listings", "list-type=2", Answer(200, b"<ListBucketResult></ListBucketResult>")),
        ("deletes", "?delete", Answer(200, b"<DeleteResult/>")),
        ("uploads", "x-amz-checksum-sha256", error(400, "InvalidArgument", "Unsupported header")),
        ("reads of a range", "bytes=1-", Answer(200, b"the whole object " * 9)),
    ],
)
def test_probe_names_the_missing_capability(location, capability, word, answer):
    with (
        http_proxy(location.endpoint_url, lambda request: answer if word in str(request) else None) as url,
        pytest.raises(errors.Unsupported, match=f"{capability} do not work"),
    ):
        probe_bucket(replace(location, endpoint_url=url))
    assert list(location.versions()) == [], "no backup or mirror sees a leftover"
    assert len(list(location.list(TEMPORARY))) == (capability == "deletes")


@pytest.fixture
def read_error(settings):
    """Return a function that gives the error of a query."""

    def read(store, key):
        file = LiveObject("orders", None, store.location(key), 1000, "")
        with open_stores(settings, load_policies(settings.policies)) as stores, duck.duckdb_connection() as engine:
            duck.add_lake_files(engine, replace(stores, objects=store), [file])
            with pytest.raises(errors.TieringError) as caught, duck.map_stream_errors("read", "orders"):
                duck.run_select(engine, f"FROM read_parquet('{file.location}')").to_arrow_table()
        assert "Traceback" not in str(caught.value)
        assert store.secret_key.get_secret_value() not in str(caught.value)
        return caught.value

    return read


@pytest.mark.parametrize("field", ["access_key", "secret_key"])
def test_a_query_with_a_wrong_key_is_not_worth_a_retry(location, read_error, field):
    put(location, "orders.parquet", b"rows")
    failure = read_error(replace(location, **{field: SecretStr("mistyped")}), "orders.parquet")
    assert type(failure) is errors.AccessDenied
    assert "TIERING_S3_SECRET_KEY" in failure.hint or "accepts your credentials" in failure.hint


def test_a_query_with_an_expired_key_says_how_to_renew_it(location, read_error):
    put(location, "orders.parquet", b"rows" * 10)
    refusal = error(400, "ExpiredToken")
    with http_proxy(location.endpoint_url, lambda request: refusal if request.method == "GET" else None) as url:
        assert "Renew the temporary keys" in read_error(replace(location, endpoint_url=url), "orders.parquet").hint


def test_a_query_during_an_outage_is_worth_a_retry(location, read_error):
    failure = read_error(replace(location, endpoint_url="http://127.0.0.1:1", timeout_seconds=1), "orders.parquet")
    assert type(failure) is errors.StoreUnavailable
    assert "is running" in failure.hint


def test_a_query_recognizes_a_missing_file_whatever_its_name(location, read_error):
    failure = read_error(location, "gone (HTTP 403 Forbidden).parquet")
    assert type(failure) is errors.StoreUnavailable
    assert duck.is_missing_file(failure)


@pytest.mark.parametrize("code", ["InvalidObjectState", "ObjectNotInActiveTierError"])
def test_a_query_does_not_blame_the_key_for_a_file_in_glacier(location, read_error, code):
    put(location, "orders.parquet", b"rows" * 10)
    refusal = error(403, code)
    with http_proxy(location.endpoint_url, lambda request: refusal if request.method == "GET" else None) as url:
        assert type(read_error(replace(location, endpoint_url=url), "orders.parquet")) is errors.InDeepArchive


@pytest.mark.slow
@pytest.mark.parametrize("has_retention", [False, True])
def test_probe_leaves_no_version_under_object_lock(fresh_settings, tmp_path, has_retention):
    site = Tutorial(fresh_settings, tmp_path)
    s3 = site.s3()
    address = {"Bucket": fresh_settings.lake_bucket}
    if has_retention:
        lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
        s3.put_object_lock_configuration(**address, ObjectLockConfiguration=lock)
    site.ok("install")
    before = s3.list_object_versions(**address)
    assert site.remarks("probe") == [("ok", "passed")]
    after = s3.list_object_versions(**address)
    assert (after["Versions"], after.get("DeleteMarkers")) == (before["Versions"], None)
    assert TEMPORARY not in str(after)


def test_one_database_claims_a_bucket_without_create_only_writes(location):
    holder = BucketClaims(LAKE, replace(location, endpoint_url=f"{location.endpoint_url}?create_only=none"))
    unclaimed = holder.read(is_needed=True)
    start = Barrier(4)

    def claim(name):
        own_claim = OwnerClaim(name, 1, name, DatabaseIdentity(name, 1, "", ("here",), ""))
        start.wait(60)
        for _ in range(30):
            if (has_won := holder.write(own_claim, unclaimed)) or holder.read(is_needed=True).claim:
                return name if has_won else ""
        return "starved"

    with ThreadPoolExecutor(4) as pool:
        assert "".join(pool.map(claim, "abcd")) == holder.read(is_needed=True).claim.installation_id
    assert list(location.list(TEMPORARY)) == []
