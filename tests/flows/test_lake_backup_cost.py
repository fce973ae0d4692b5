"""The cost of a lake backup follows the change: not the lake's size, its largest object, or the number of backups."""

from __future__ import annotations

import tracemalloc
from contextlib import closing
from datetime import timedelta

import pytest

import tiering.sql
from flows.backup import backup as backup_flow
from tests.backup.lake.small_lake import SmallLake, put_random
from tests.support.servers.faulty_proxy import CountingProxy
from tests.support.setups.flow_runs import environment
from tests.support.setups.postgres_backup import KEY
from tiering.backup.catalogue import mirror_to_postgres
from tiering.backup.lake.backups import LakeBackups
from tiering.backup.lake.restore import restore_in_place
from tiering.model.backup import BackupState, StoreName
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres, execute


@pytest.fixture
def ledger(fresh_settings):
    with closing(Postgres(fresh_settings.warm_pg_url, "warm PostgreSQL")) as database:
        with database.transaction("prepare", "ledger") as connection:
            execute(connection, tiering.sql.read("ledger"))
        yield database


def open_bucket(settings, name):
    return S3Objects(settings.s3_url, name, settings.s3_access_key, settings.s3_secret_key)


def peak_bytes(action):
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_flow_downloads_at_most_a_twentieth_of_an_unchanged_lake(prefect, ledger, fresh_settings, monkeypatch):
    lake_bytes = 100_000_000
    for number in range(20):
        put_random(open_bucket(fresh_settings, fresh_settings.files_bucket), f"chart{number}", lake_bytes // 20)
    with closing(CountingProxy(fresh_settings.s3_url)) as proxy:
        variables = {"TIERING_S3_URL": proxy.url, "TIERING_BACKUP_KEY": KEY.get_secret_value()}
        for name, value in (environment(fresh_settings) | variables).items():
            monkeypatch.setenv(name, value)
        backup_flow(StoreName.LAKE)
        assert proxy.downloaded_bytes > 2 * lake_bytes, "what is new is copied and read back"
        proxy.downloaded_bytes = 0

        [entry] = backup_flow(StoreName.LAKE).proven
        routine_bytes = proxy.downloaded_bytes
        monkeypatch.setenv("TIERING_BACKUP_REREAD_PERCENT", "100000")  # all within an hour
        backup_flow(StoreName.LAKE, at=entry.backup.began_at + timedelta(hours=1))
        reread_bytes = proxy.downloaded_bytes - routine_bytes

    print(f"downloaded {routine_bytes:,} of {lake_bytes:,} bytes")
    assert entry.state is BackupState.PROVEN
    assert entry.backup.size_bytes > lake_bytes
    assert routine_bytes < lake_bytes / 20
    assert lake_bytes < reread_bytes < 1.1 * lake_bytes


def test_record_does_not_grow_with_the_lake(tmp_path):
    lake = SmallLake(tmp_path)
    backups = [lake.take(f"object{number}") for number in range(20)]
    sizes = [len(lake.vault.read(f"catalogue/lake/main/{backup.backup_id}/UPLOADED")) for backup in backups]
    assert sizes[19] < 1.1 * sizes[1]


def test_backup_and_mirror_read_the_same_records_among_ten_times_as_many(tmp_path, ledger):
    lake = SmallLake(tmp_path)
    counts = []
    for total in range(1, 41):
        lake.take()
        assert mirror_to_postgres(lake.catalogue, ledger) == total
        counts.append(len(lake.pop_reads("catalogue/")))
    assert counts[39] == counts[3]


@pytest.mark.slow
def test_large_object_is_not_held_in_memory(tmp_path, ledger, fresh_settings):
    size = 160 << 20
    lake = SmallLake(tmp_path)
    put_random(lake.bucket, "lake/large", size)
    backup = lake.take()
    target = open_bucket(fresh_settings, fresh_settings.lake_bucket)
    with ledger.transaction("prepare", "ledger") as connection:
        insert = "INSERT INTO tiering.joined VALUES (%s, 'events', now(), now(), 1, %s, %s, '{}')"
        execute(connection, insert, (target.location("lake/large"), size, lake.bucket.stat("lake/large").sha256))

    peaks = [
        peak_bytes(lambda: LakeBackups(lake.catalogue).prove(backup, lake.now)),
        peak_bytes(lambda: restore_in_place(lake.catalogue, ledger, target)),
    ]

    print(f"peaks {peaks}")
    assert target.digest("lake/large") == lake.bucket.stat("lake/large").sha256
    assert max(peaks) < size / 2
