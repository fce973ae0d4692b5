"""An operation that needs an object in deep archive reports when it will be ready, and resumes then (on moto)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from tests.lifecycle.archived_units import DEEP, IA, OLD, make_cold_unit, unit, with_ladder
from tests.lifecycle.few_datasets import open_bars
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.setups.personal_data import PERSON, PersonalDatasets, open_people
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, with_retention
from tiering import errors
from tiering.erasure.api import erase_person, verify_erasure
from tiering.erasure.plan import DataSubject
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.lake import deep_archive as restores
from tiering.lifecycle.lake import readable
from tiering.lifecycle.lake.lake_file import open_lake_file
from tiering.lifecycle.maintenance import rehydrate
from tiering.lifecycle.plan.storage_class import restore_ready_at
from tiering.lifecycle.retention.unusual_expiry import accept_expiries
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, State, StorageClass, Tier, Transition
from tiering.policy.spans import parse_span
from tiering.settings import Settings
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres import partitions

pytestmark = pytest.mark.slow

LOOKS = 30

READY = NOW + timedelta(hours=12)
REQUESTED = f"archived data .* The restore was requested, and should be ready about {READY:%Y-%m-%d %H:%M}Z"


@pytest.fixture(scope="module")
def moto() -> Iterator[Moto]:
    with Moto() as running:
        running.restore_in_steps(LOOKS)
        yield running


@pytest.fixture
def glacier(fresh_settings: Settings, moto: Moto) -> Iterator[InstalledTable]:
    """A store whose restores take time, with the old unit in deep archive."""
    changed = {"s3_url": moto.url, "s3_access_key": SecretStr(ACCESS_KEY), "s3_secret_key": SecretStr(SECRET_KEY)}
    settings = fresh_settings.model_copy(update=changed)
    with open_bars(settings) as opened:
        opened.stores.objects.ensure_bucket(versioned=True)
        opened.stores.files.ensure_bucket(versioned=True)
        make_cold_unit(opened)
        deep = with_ladder(opened, (IA, Span(months=36)), (DEEP, Span(months=60)))
        deep.run(Transition.ARCHIVE)
        assert unit(deep).storage_class is DEEP
        yield deep


def look(world: InstalledTable, times: int) -> None:
    for _ in range(times):
        world.stores.objects.stat(world.stores.key(unit(world).location))


def read(world: InstalledTable) -> None:
    with open_lake_file(world.stores, unit(world)):
        pass


def test_reading_deep_archive_fails_fast_and_requests_one_restore(glacier: InstalledTable) -> None:
    stores = glacier.stores
    now = glacier.now
    with pytest.raises(errors.InDeepArchive, match="deep archive"):
        read(glacier)
    look(glacier, LOOKS)
    expected = restore_ready_at(now, "Standard")
    for later in (now, now + timedelta(hours=1)):
        with pytest.raises(
            errors.InDeepArchive, match=f"restore was requested, and should be ready about {expected:%Y-%m-%d %H:%M}Z"
        ) as e:
            readable.require_readable(stores, unit(glacier), later)
        assert (e.value.is_requested, e.value.ready_about) == (True, expected)
    (row,) = restores.find_objects(stores, dataset=glacier.dataset)
    assert (row.restore_state.value, row.asked_at, row.ready_at) == ("REQUESTED", now, expected)
    assert restores.poll_restores(stores, now, "test") == []
    look(glacier, LOOKS)
    (change,) = restores.poll_restores(stores, now + timedelta(hours=12), "test")
    assert change.record.restore_state.value == "AVAILABLE"
    assert change.record.until
    assert restores.poll_restores(stores, now + timedelta(hours=12), "test") == [], "each change is reported once"
    readable.require_readable(stores, unit(glacier), now + timedelta(hours=13))
    read(glacier)
    assert len(glacier.cold_rows()) == 60


def test_restore_is_requested_by_range_or_prefix(glacier: InstalledTable) -> None:
    stores = glacier.stores
    now = glacier.now
    look(glacier, LOOKS)
    after = OLD + timedelta(days=1)
    assert restores.find_objects(stores, dataset=glacier.dataset, begin=after) == []
    assert restores.find_objects(stores, dataset=glacier.dataset, end=OLD) == []
    assert restores.find_objects(stores, prefix="lake/other") == []
    found = restores.find_objects(stores, dataset=glacier.dataset, begin=OLD, end=after, prefix="lake/market_bars/")
    (asked,) = restores.request_restores(stores, found, now, "test", days=2, speed="Bulk")
    assert (asked.restore_state.value, asked.ready_at) == ("REQUESTED", now + timedelta(hours=48))
    (again,) = restores.request_restores(stores, found, now + timedelta(hours=5), "test", days=2, speed="Bulk")
    assert again.ready_at == now + timedelta(hours=48)
    with pytest.raises(errors.PermanentError, match="Standard or Bulk"):
        restores.request_restores(stores, found, now, "test", days=2, speed="Warp")


def test_an_archived_unit_expires_without_being_read(glacier: InstalledTable) -> None:
    at = datetime.now(UTC)  # the snapshots that refer to the file have the real time
    location = unit(glacier).location
    receipts = with_retention(glacier, Span(months=60)).run(Transition.EXPIRE, at=at)
    assert [r.state for r in receipts if r.unit.begin == OLD] == [State.COMMITTED]
    assert unit(glacier).tier is Tier.EXPIRED
    accept_expiries(glacier.stores, glacier.dataset, "test")  # the retention was shortened
    run_sweep(glacier.stores, at + timedelta(days=34), "test")
    assert list(glacier.stores.objects.versions(glacier.stores.key(location))), "within the restore window"
    run_sweep(glacier.stores, at + timedelta(days=37), "test")
    assert list(glacier.stores.objects.versions(glacier.stores.key(location))) == []


def test_deep_archive_restore_is_requested_and_a_later_run_continues(glacier: InstalledTable) -> None:
    range_of = (glacier.stores, glacier.dataset, OLD, OLD + timedelta(days=1))
    look(glacier, LOOKS)
    [first] = rehydrate.rehydrate(*range_of, NOW, Span(days=7), "test")
    ready = NOW + timedelta(hours=48)
    assert (first.state, first.ready_about) == ("waiting", ready)
    assert first.text == f"cold, restore requested, ready about {ready:%Y-%m-%d %H:%M}Z"
    [again] = rehydrate.rehydrate(*range_of, NOW + timedelta(hours=1), Span(days=7), "test")
    assert (again.state, again.ready_about) == ("waiting", ready), "requested only once"
    with glacier.stores.warm.transaction("list", "copies") as connection:
        assert not list_copies(connection, "market_bars")
        assert not partitions.child_tables(connection, partitions.warm_parent("market_bars"))
    look(glacier, LOOKS)
    [done] = rehydrate.rehydrate(*range_of, ready, Span(days=7), "test")
    assert (done.state, done.row_count) == ("copied", 60)


def put_back(world: InstalledTable) -> None:
    """Let the restore of the old unit's object expire."""
    objects = world.stores.objects
    key = world.stores.key(unit(world).location)
    objects._client.copy_object(
        Bucket=objects.bucket,
        Key=key,
        CopySource={"Bucket": objects.bucket, "Key": key},
        StorageClass=DEEP,
        MetadataDirective="COPY",
    )


def test_merge_into_deep_archive_resumes_after_the_restore(glacier: InstalledTable) -> None:
    range_of = (glacier.stores, glacier.dataset, OLD, OLD + timedelta(days=1))
    glacier.insert_day(OLD, symbols=5)
    rows = glacier.rows
    assert glacier.begin(Transition.MERGE) == [], "a restore costs money and is never started implicitly"
    look(glacier, LOOKS)
    assert [b.state for b in rehydrate.rehydrate(*range_of, NOW, parse_span("7d"), "test")] == ["waiting"]
    look(glacier, LOOKS)
    assert [b.state for b in rehydrate.rehydrate(*range_of, READY, parse_span("7d"), "test")] == ["copied"]
    (move_id,) = glacier.begin(Transition.MERGE)
    put_back(glacier)
    look(glacier, LOOKS)
    for _ in range(2):
        with pytest.raises(errors.InDeepArchive, match=REQUESTED) as caught:
            lifecycle.run_move(glacier.stores, move_id, NOW, "test")
        assert caught.value.ready_about == READY, "requested only once"
    assert unit(glacier).unit.generation == 1
    look(glacier, LOOKS)
    assert lifecycle.run_move(glacier.stores, move_id, READY, "test").state is State.COMMITTED
    assert (unit(glacier).unit.generation, unit(glacier).storage_class) == (2, StorageClass.STANDARD)
    found = rows()
    assert len(found) == len(set(found)) == 60 + 40 + 60, "the old day, its late rows, and today"
    assert run_fsck(glacier.stores, READY, deep=True).is_clean


@pytest.fixture
def people(fresh_settings: Settings, moto: Moto) -> Iterator[PersonalDatasets]:
    """Users whose old activity is in deep archive."""
    changed = {"s3_url": moto.url, "s3_access_key": SecretStr(ACCESS_KEY), "s3_secret_key": SecretStr(SECRET_KEY)}
    with open_people(fresh_settings.model_copy(update=changed)) as opened:
        opened.stores.objects.ensure_bucket(versioned=True)
        opened.stores.files.ensure_bucket(versioned=True)
        activity = replace(opened.activity, storage=((IA, Span(months=36)), (DEEP, Span(months=60))))
        datasets = tuple(activity if d.name == activity.name else d for d in opened.stores.policies.datasets)
        stores = replace(opened.stores, policies=replace(opened.stores.policies, datasets=datasets))
        deep = replace(opened, stores=stores, activity=activity)
        for days in (2200, 2300, 1):
            deep.insert(days_ago(days), 20)
        deep.run(rounds=4)
        assert [u.storage_class for u in archived(deep)] == [DEEP, DEEP]
        yield deep


def archived(people: PersonalDatasets) -> list[UnitRecord]:
    return [u for u in people.stores.ledger.units("user_activity") if u.tier is Tier.COLD]


def test_erasure_reports_archived_objects_that_it_need_not_restore(people: PersonalDatasets) -> None:
    hits = verify_erasure(people.stores, DataSubject("user-none")).hits
    assert [hit.text for hit in hits] == ["in deep archive, which cannot be scanned"] * 2
    datasets = (replace(people.activity, subject=""), people.audit_log)
    stores = replace(people.stores, policies=replace(people.stores.policies, datasets=datasets))
    certificate = erase_person(stores, DataSubject("user-none"), "request 1", "test", NOW)
    assert certificate["complete"]
    assert "2 objects in deep archive" in certificate["text"].partition("Not covered:")[2]


def test_erasure_in_deep_archive_resumes_after_the_restore(people: PersonalDatasets) -> None:
    def look_at_all() -> None:
        for record in archived(people):
            for _ in range(LOOKS):
                people.stores.objects.stat(people.stores.key(record.location))

    look_at_all()
    before = archived(people)
    for _ in range(2):
        with pytest.raises(errors.InDeepArchive, match=f"2 objects of user_activity: {REQUESTED}"):
            erase_person(people.stores, DataSubject(PERSON), "request 1", "test", NOW)
    assert archived(people) == before
    look_at_all()
    others = people.others()
    certificate = erase_person(people.stores, DataSubject(PERSON), "request 1", "test", READY)
    assert certificate["complete"], certificate
    assert certificate["proof"]["hits"] == []
    assert people.persons_rows() == 0
    assert people.others() == others
    assert {u.storage_class for u in archived(people)} == {StorageClass.STANDARD}
    assert run_fsck(people.stores, READY, deep=True).is_clean
