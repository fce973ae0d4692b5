"""Objects under S3 Object Lock cannot be deleted or replaced, and an erasure reports when the lock expires."""

from __future__ import annotations

import io
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from botocore.exceptions import ClientError

from tests.erasure.sites import open_tables
from tests.support.setups.personal_data import PERSON, PersonalDatasets
from tests.support.setups.table_dataset import NOW, days_ago
from tiering import errors
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject, ErasureRefused
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, Tier
from tiering.policy.spans import due_time
from tiering.settings import Settings
from tiering.stores.ledger.records import UnitRecord

WHO = DataSubject(PERSON)
UNIT_END = days_ago(499)
LOCK_END = UNIT_END.replace(year=max(NOW, datetime.now(UTC)).year + 5)
"""The bucket enforces a lock by the real clock, so the retention is chosen to end in its future."""


@pytest.fixture
def people(fresh_settings: Settings) -> Iterator[PersonalDatasets]:
    with open_tables(fresh_settings, lock=True) as shipped:
        retention = Span(months=12 * (LOCK_END.year - UNIT_END.year))
        audit_log = replace(shipped.audit_log, policy=replace(shipped.audit_log.policy, retention=retention))
        policies = replace(shipped.stores.policies, datasets=(shipped.activity, audit_log))
        opened = replace(shipped, stores=replace(shipped.stores, policies=policies), audit_log=audit_log)
        for days in (0, 500):
            opened.insert(days_ago(days), 5, dataset="audit_log")
        opened.insert(days_ago(0), 5)
        opened.run(opened.audit_log)
        yield opened


def cold(people: PersonalDatasets) -> UnitRecord:
    return next(r for r in people.stores.ledger.units("audit_log") if r.tier is Tier.COLD)


@pytest.mark.slow
def test_a_locked_object_can_be_neither_deleted_nor_overwritten(people: PersonalDatasets) -> None:
    record = cold(people)
    objects = people.stores.objects
    key = people.stores.key(record.location)
    client = objects._client
    retention = people.audit_log.policy.retention
    assert retention is not None
    until = due_time(record.unit.end, retention)
    assert objects.locked_until(key) == until == LOCK_END
    (version,) = objects.versions_of(key)
    with pytest.raises(errors.ObjectLocked):
        objects.delete([key])
    with pytest.raises(ClientError, match="AccessDenied|WORM|locked"):
        client.delete_object(
            Bucket=objects.bucket, Key=key, VersionId=version.version_id, BypassGovernanceRetention=True
        )
    with pytest.raises(errors.AlreadyExists):
        objects.put_new(key, io.BytesIO(b"x"), 1, "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881")
    with pytest.raises(ClientError):  # the lock cannot be shortened either
        client.put_object_retention(
            Bucket=objects.bucket,
            Key=key,
            Retention={"Mode": "COMPLIANCE", "RetainUntilDate": LOCK_END - timedelta(days=1)},
        )
    assert run_fsck(people.stores, NOW, deep=True).is_clean


@pytest.mark.slow
def test_superseded_locked_file_is_kept_until_the_lock_expires(people: PersonalDatasets) -> None:
    old = cold(people)
    people.insert(days_ago(500), 9, dataset="audit_log")
    people.run(people.audit_log)
    assert cold(people).unit.generation == 2
    later = NOW.replace(year=2027)
    swept = run_sweep(people.stores, later, "test")
    assert [s.reason for s in swept if s.location == old.location] == [f"kept: under object lock until {LOCK_END:%F}"]
    assert people.stores.objects.stat(people.stores.key(old.location)).size == old.size_bytes
    assert {f.code for f in run_fsck(people.stores, later).findings if not f.is_note} == set()


@pytest.mark.slow
def test_a_bucket_without_locks_is_refused_for_locked_datasets(fresh_settings: Settings) -> None:
    plain = fresh_settings.model_copy(update={"lake_bucket": fresh_settings.backup_bucket})
    with open_tables(plain, lock=True) as people:
        for days in (0, 500):
            people.insert(days_ago(days), 5, dataset="audit_log")
        people.run(people.audit_log, rounds=1)
        with pytest.raises(errors.PermanentError, match="object lock") as caught:
            people.run(people.audit_log, rounds=1)
        assert "tiering install --enable-object-lock" in caught.value.hint
        assert {r.tier for r in people.stores.ledger.units("audit_log")} == {Tier.WARM}


def test_an_erasure_under_lock_is_refused_with_the_date(people: PersonalDatasets) -> None:
    rows = people.persons_rows()
    before = people.others()
    with pytest.raises(ErasureRefused, match=f"{LOCK_END:%F}") as caught:
        erase_person(people.stores, WHO, "request 1", "test", NOW)
    assert [(o.dataset, o.until) for o in caught.value.obstacles] == [("audit_log", LOCK_END)]
    assert people.persons_rows() == rows
    certificate = erase_person(people.stores, WHO, "request 1", "test", NOW, except_locked=True)
    kept = [place for place in certificate["places"] if place["state"] == "KEPT"]
    assert [(place["place"], place["details"]["until"][:10]) for place in kept] == [
        (cold(people).location, f"{LOCK_END:%F}")
    ]
    assert {hit["place"] for hit in certificate["proof"]["hits"]} >= {cold(people).location}
    assert people.others() == before
    assert people.persons_rows() == 2  # of the locked unit
