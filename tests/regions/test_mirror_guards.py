"""The mirror deletes no copy that may be the last one, and an incomplete mirror stops a switchover."""

import hashlib
import io
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.wait import wait_until
from tiering import errors
from tiering.lifecycle.compliance.compliance_records import _encode_record
from tiering.lifecycle.plan.compliance import COMPLIANCE_PREFIX, ErasedObjects
from tiering.regions.buckets import BucketPair
from tiering.regions.config import read_regions
from tiering.regions.mirror import BucketMirror
from tiering.regions.mirrors import MirrorService, PrimaryCheck
from tiering.regions.switchover import _drain_bucket
from tiering.settings import load_settings
from tiering.stores.objects.s3 import S3Objects

UNDO_WINDOW = timedelta(days=1)


@pytest.fixture
def pair(fresh_settings):
    keys = (fresh_settings.s3_access_key, fresh_settings.s3_secret_key)
    source = S3Objects(fresh_settings.s3_url, fresh_settings.backup_bucket, *keys)
    target = S3Objects(fresh_settings.s3_url, fresh_settings.files_bucket, *keys)
    for key in ("lake/a", "lake/b"):
        put(source, key)
    return BucketPair("lake", "us-west-2", source, target)


@pytest.fixture
def mirror(pair):
    """A mirror that has copied both objects."""
    started = BucketMirror(pair, UNDO_WINDOW, None)
    started.catch_up()
    return started


def put(bucket, key, data=b"rows"):
    bucket.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())


def record_erasure(bucket, successors):
    name, body = _encode_record(ErasedObjects("person", successors), "")
    put(bucket, COMPLIANCE_PREFIX + name, body)
    return COMPLIANCE_PREFIX + name


def copies(pair, prefix="lake/"):
    return [stat.key for stat in pair.target.list(prefix)]


def pass_undo_window(mirror):
    mirror.catch_up(now=time.time() + 2 * UNDO_WINDOW.total_seconds())


def test_a_deleted_object_stays_for_the_undo_window(pair, mirror):
    pair.source.delete(["lake/a"])

    mirror.catch_up()
    assert copies(pair) == ["lake/a", "lake/b"]

    pass_undo_window(mirror)
    assert copies(pair) == ["lake/b"]


def test_an_object_that_is_restored_within_the_undo_window_stays(pair, mirror):
    pair.source.delete(["lake/a"])
    mirror.catch_up()
    put(pair.source, "lake/a")

    pass_undo_window(mirror)

    assert copies(pair) == ["lake/a", "lake/b"]


def test_a_mirror_deletes_nothing_if_the_source_has_only_bookkeeping_objects(pair, mirror):
    pair.source.delete(["lake/a", "lake/b"])
    put(pair.source, "_marks/1")
    record_erasure(pair.source, {})

    pass_undo_window(mirror)

    assert copies(pair) == ["lake/a", "lake/b"]


def test_an_object_that_was_written_in_the_target_stays(pair, mirror):
    put(pair.target, "lake/c")

    pass_undo_window(mirror)

    assert "lake/c" in copies(pair)


def test_a_compliance_record_outlives_its_source(pair, mirror):
    key = record_erasure(pair.source, {})
    mirror.catch_up()
    pair.source.delete([key])

    pass_undo_window(mirror)

    assert copies(pair, COMPLIANCE_PREFIX) == [key]


def test_an_erased_object_stays_until_its_successor_has_arrived(pair, mirror):
    record_erasure(pair.source, {"lake/a": "lake/c"})
    pair.source.delete(["lake/a"])

    mirror.catch_up()
    assert copies(pair) == ["lake/a", "lake/b"]

    put(pair.source, "lake/c")
    mirror.catch_up()
    assert copies(pair) == ["lake/b", "lake/c"]


def test_an_erased_object_that_only_the_listing_missed_stays(pair, mirror):
    record_erasure(pair.source, {"lake/a": ""})
    mirror.catch_up()

    mirror._apply_erasures(["lake/a"])

    assert copies(pair) == ["lake/a", "lake/b"]


def test_an_object_that_the_target_has_erased_is_not_copied_back(pair):
    record_erasure(pair.target, {"lake/a": ""})

    BucketMirror(pair, UNDO_WINDOW, None).catch_up()

    assert copies(pair) == ["lake/b"]


def test_an_object_that_cannot_be_copied_stops_a_switchover(pair, mirror):
    pair.source._client.put_object(Bucket=pair.source.bucket, Key="lake/c", Body=b"x", Metadata={"sha256": "0" * 64})

    with pytest.raises(errors.HeldError, match="not every object could be copied"):
        _drain_bucket(mirror)


def test_a_backup_region_does_not_mirror_to_the_primary(fresh_settings, module_settings, tmp_path):
    FewDatasets.configured(without_mongo(module_settings), tmp_path, "market_bars")
    (tmp_path / ".env").rename(tmp_path / ".env.us-east-1")
    settings = without_mongo(fresh_settings).model_copy(update={"region": "us-west-2", "regions_dir": tmp_path})
    site = FewDatasets.configured(settings, tmp_path, "market_bars")
    s3 = site.s3()
    s3.put_object(Bucket=settings.lake_bucket, Key="stale", Body=b"rows")

    with site.entered(), pytest.raises(errors.HeldError, match="not the primary"):
        MirrorService(print).run_once()

    assert "Contents" not in s3.list_objects_v2(Bucket=module_settings.lake_bucket)


def test_a_round_that_outlasts_the_lease_copies_nothing_more(pair):
    answers = iter([True])

    BucketMirror(pair, UNDO_WINDOW, None, lambda *_: next(answers, False)).step(time.time())

    assert copies(pair) == []


@pytest.fixture
def east(fresh_settings, module_settings, tmp_path):
    """The primary region, which reaches the standby region and the witness through `links`."""
    with closing(FaultyProxy(fresh_settings.s3_url)) as west, closing(FaultyProxy(fresh_settings.s3_url)) as witness:
        others = {
            "us-west-2": {"s3_url": west.url},
            "eu-west-1": {"s3_url": witness.url, "hot_pg_url": None, "witness_bucket": fresh_settings.files_bucket},
        }
        for name, changes in others.items():
            FewDatasets.configured(without_mongo(module_settings).model_copy(update=changes), tmp_path, "market_bars")
            (tmp_path / ".env").rename(tmp_path / f".env.{name}")
        settings = without_mongo(fresh_settings).model_copy(update={"regions_dir": tmp_path})
        site = FewDatasets.configured(settings, tmp_path, "market_bars")
        site.links = {"west": west, "witness": witness}
        with site.entered():
            yield site


def test_a_replaced_primary_does_not_mirror_while_the_witness_is_unreachable(east):
    regions = read_regions(load_settings())
    lease = regions.lease()
    tenure = lease.take("us-east-1", datetime.now(UTC))
    is_primary = PrimaryCheck(regions)
    assert is_primary(time.time(), 0)
    with east.links["witness"].fault(Fault()):
        assert is_primary(time.time(), 0)
        with east.links["west"].fault(Fault()):
            assert not is_primary(time.time(), 0)

    lease.revoke(tenure, "us-west-2")

    with east.links["witness"].fault(Fault()):
        assert not is_primary(time.time(), 0)


@pytest.mark.slow
def test_the_service_waits_for_a_region_that_is_down(east):
    (east.directory / ".env.eu-west-1").unlink()
    stop = threading.Event()
    with east.links["west"].fault(Fault()):
        service = MirrorService(print)
        with pytest.raises(errors.TransientError):
            service.run_once()
        thread = threading.Thread(target=service.run, args=(stop,))
        thread.start()
    try:
        wait_until(lambda: len(service.mirrors) == 3)
    finally:
        stop.set()
        thread.join()
