"""What was encrypted with a lost key blocks nothing, is not deleted, and works again when the key is found."""

from __future__ import annotations

import hashlib
import io
import os
from base64 import b64encode
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from tests.backup.plan.histories import PG, make_history, restorable
from tests.backup.plan.retention_checks import kept_of, plan_of
from tests.support.directory_objects import DirectoryObjects
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.chunks import chunk_prefix
from tiering.backup.files.restore import restore_snapshot
from tiering.backup.files.take import SnapshotSources, take_snapshot
from tiering.backup.interface import verify_objects
from tiering.backup.lake.take import take_inventory as back_up_lake
from tiering.backup.postgres.wal.archive import read_histories, store_history
from tiering.backup.retention import LEFTOVER_AFTER, expire_backups
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import BackupKind, BackupState, BackupStrategy, CatalogueEntry, StoreName, StoreStrategy
from tiering.recovery import baseline, evidence

NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)
OLD, NEW = (b64encode(letter * 32).decode() for letter in (b"o", b"n"))


@pytest.fixture
def vault(tmp_path):
    return lambda *keys: Vault(DirectoryObjects(tmp_path / "vault"), Keyring(SecretStr(",".join(keys))))


def test_the_baseline_is_stored_again(vault):
    described = baseline.PrimaryBaseline(NOON, {"hot_pg": "trading"})
    baseline.store_if_changed(vault(OLD), described)
    with pytest.raises(errors.KeyMissing):
        baseline.read_newest(vault(NEW))
    again = replace(described, taken_at=NOON + timedelta(hours=1))
    assert baseline.store_if_changed(vault(NEW), again)
    assert baseline.read_around(vault(NEW), NOON) == (None, again)
    assert baseline.read_around(vault(NEW, OLD), NOON) == (described, again)


def test_the_chain_of_evidence_continues(vault):
    signer = evidence.EvidenceSigner.from_secret(bytes(32))
    for name, key in (("1", OLD), ("2", OLD), ("3", NEW), ("4", NEW)):
        evidence.store_record(vault(key), signer, name, {"passed": False}, None)
    assert [len(evidence.read_evidence_history(vault(*keys), [signer.public_key])) for keys in ([NEW], [NEW, OLD])] == [
        2,
        4,
    ]
    assert evidence.last_passed_at(vault(NEW), [signer.public_key]) is None
    vault(NEW).discard(["evidence/2.json"])
    with pytest.raises(errors.CorruptCopy, match="was removed"):
        evidence.read_evidence_history(vault(NEW, OLD), [signer.public_key])


def test_a_history_file_is_stored_again_and_still_guards_its_timeline(vault):
    text = "1\t0/20\tafter LSN 0/18\n"
    for key in (OLD, NEW, NEW):
        store_history(Catalogue(vault(key)), "main", "7", 2, text)
    assert read_histories(Catalogue(vault(NEW)), "main", "7") == {2: text}
    with pytest.raises(errors.PermanentError, match="a different timeline 2"):
        store_history(Catalogue(vault(NEW)), "main", "7", 2, "1\t0/30\tafter LSN 0/28\n")


def test_the_lake_is_copied_again_when_a_rotated_key_is_lost(vault, tmp_path):
    lake = DirectoryObjects(tmp_path / "lake")
    lake.put_new("a", io.BytesIO(b"rows"), 4, hashlib.sha256(b"rows").hexdigest())
    taken = [
        back_up_lake(Catalogue(vault(*keys)), {"lake": lake}, dict, NOON + timedelta(hours=hour))
        for hour, keys in enumerate([[OLD], [NEW, OLD], [NEW], [NEW]])
    ]
    verify_objects(vault(NEW), taken[-1], {})
    assert [backup.facts["copied"] for backup in taken] == [1, 0, 1, 0]


def test_retention_keeps_every_target_that_the_lost_key_could_restore():
    checked = 0
    for history in map(make_history, range(60)):
        lost = history.entries[: len(history.entries) // 2]
        if history.strategy.store is not PG or not lost:
            continue
        blank = {"incarnation": "", "begins": "", "ends": "", "parent_id": None, "facts": {}}
        unreadable = [
            CatalogueEntry(replace(entry.backup, **blank), BackupState.FAILED, is_key_missing=True) for entry in lost
        ]
        plan = plan_of(history, [*unreadable, *history.entries[len(lost) :]])
        entries, logs = kept_of(plan)
        assert all(entry in entries for entry in unreadable)
        older = [log for log in history.logs if log.stored_at <= lost[-1].backup.ended_at]
        assert restorable(history, lost, older)[0] <= restorable(history, lost, logs)[0]
        checked += bool(plan_of(history).removed_logs) and not plan.refused
    assert checked > 3


def test_retention_keeps_the_chunks_of_a_snapshot_whose_key_is_lost(vault, tmp_path):
    store = StoreName.APPLICATION_DATA
    taken_at = datetime(2024, 3, 4, tzinfo=UTC)
    strategy = BackupStrategy((StoreStrategy(store, (), {BackupKind.FULL: timedelta(days=90)}),))
    (data := tmp_path / "data").mkdir()
    snapshots = []
    for hour, key in enumerate((OLD, NEW)):
        (data / "note").write_text(f"written at hour {hour}")
        at = taken_at + timedelta(hours=hour)
        snapshots.append(take_snapshot(Catalogue(vault(key)), store, SnapshotSources({"": data}), at))
    unreferenced = vault(NEW).put(f"{chunk_prefix(store, 'main')}00/unreferenced", b"a crash left it").name
    for path in (tmp_path / "vault").rglob("*"):  # new chunks are never deleted
        os.utime(path, (taken_at.timestamp(),) * 2)

    def expire(*keys):
        return expire_backups(Catalogue(vault(*keys)), strategy, taken_at + 2 * LEFTOVER_AFTER, "test", apply=True)[0]

    assert expire(NEW).is_applied

    restore_snapshot(vault(NEW, OLD), snapshots[0], tmp_path / "restored")
    assert (tmp_path / "restored" / "note").read_text() == "written at hour 0"
    assert expire(NEW, OLD).leftovers == (unreferenced,)
