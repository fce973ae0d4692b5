"""The data is copied to another replica set, whose oplog does not reach back to the archived position."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest
from pydantic import SecretStr

from tests.backup.mongo.orders import MONGODB, ORDERS, copy, now, write, write_archived
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.mongo_databases import drop_user_databases
from tests.support.setups.flow_runs import environment
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.oplog import needs_backup
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.service import OplogArchiveService
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.retention import expire_backups
from tiering.backup.vault.opening import open_vault
from tiering.embedded import Stack
from tiering.model.backup import BackupKind, BackupState, BackupStrategy, StoreStrategy
from tiering.recovery.plan.drill import choose_points
from tiering.recovery.recover import plan_recovery
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer
from tiering.stores.mongo.server.position import OplogPosition

pytestmark = pytest.mark.slow


def assert_restorable_but_for_the_gap(catalogue, into, before, lost):
    for entry in catalogue.entries(MONGODB):  # retention removes nothing until a backup is proven
        catalogue.mark_state(entry.backup, BackupState.PROVEN, now(), {})
    rules = StoreStrategy(MONGODB, (), {BackupKind.FULL: timedelta(days=30)}, timedelta(days=7))
    assert not expire_backups(catalogue, BackupStrategy((rules,)), now(), "test", apply=True)[0].plan.refused

    def restored(target):
        restore_server(catalogue, target, into, now=now(), is_approved=True)
        with MongoServer(into) as server:
            return set(server.collection(ORDERS).distinct("_id"))

    assert restored(str(before[0])) == restored(before[1].isoformat()) == {"before"}
    assert restored("latest") == {"before", "last archived", "not archived", "after"}
    for target in (str(lost[0]), lost[1].isoformat()):
        with pytest.raises(errors.NotFound, match="archived oplog|the archive has a gap"):
            restored(target)

    backups = MongoBackups(catalogue)
    with pytest.raises(errors.BadArgument, match="has a gap"):
        plan_recovery([backups], lost[1].isoformat(), {"mongodb": into.get_secret_value()})
    window = backups.window()
    ((begins, ends),) = window.holes
    assert before[1] <= begins < lost[1] < ends
    assert not any(begins < point.at < ends for seed in range(50) for point in choose_points([window], seed))
    for edge in (begins, ends):
        backups.recover(edge, into.get_secret_value(), is_approved=True)


def test_archiver_continues_when_its_url_points_to_a_new_replica_set(fresh_settings, urls, tmp_path, monkeypatch):
    catalogue = Catalogue(open_vault(fresh_settings))
    messages = []
    stop = threading.Event()
    with Stack(tmp_path / "old", {"mongo"}) as old, ThreadPoolExecutor() as pool, ExitStack() as until_end:
        url = SecretStr(old.mongo.url("trading"))
        settings = fresh_settings.model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})
        for name, value in environment(settings).items():
            monkeypatch.setenv(name, value)
        service = pool.submit(OplogArchiveService(messages.append, again_seconds=0.2).run, stop)
        until_end.callback(stop.set)
        wait_until(lambda: any("took full backup" in message for message in messages))
        before = write_archived(catalogue, url, "before")
        new = Stack(tmp_path / "new", {"mongo"})
        new.state.copy_secrets(old.state)
        with new:
            new_url = SecretStr(new.mongo.url(""))
            write_archived(catalogue, url, "last archived")
            copy(url, new_url, [ORDERS])
            old.down()
            lost = write(new_url, "not archived")
        (old.directory / "mongo").rename(tmp_path / "kept")
        (new.directory / "mongo").rename(old.directory / "mongo")
        with catalogue.lease(MONGODB, "main", "a backup that fails", now()):
            old.up()
            wait_until(lambda: service.done() or any("has to wait" in message for message in messages))
        assert not service.done(), service.exception()
        wait_until(lambda: len(catalogue.entries(MONGODB)) == 2, "the archiver retries its full backup")
        write_archived(catalogue, url, "after")
        with pytest.raises(errors.NotFound, match="another replica set"):
            restore_server(catalogue, "latest", urls[1], now=now(), is_approved=True)
        MongoBackups(catalogue).make_primary(url)
    service.result()
    assert sum("ALARM" in message for message in messages) == 1, messages
    assert_restorable_but_for_the_gap(catalogue, urls[1], before, lost)


def test_copy_with_the_same_incarnation_also_leaves_a_gap(urls, catalogue):
    old_url, new_url = urls
    for url in urls:
        with MongoServer(url) as server:
            drop_user_databases(server)
    take_mongo_backup(catalogue, old_url, "main", now())
    with Archiver(catalogue, old_url) as archiver:
        before = write_archived(catalogue, old_url, "before")
        write_archived(catalogue, old_url, "last archived")
    assert not needs_backup(catalogue, archiver.told[-1])
    wait_until(
        lambda: now().timestamp() > OplogPosition.parse(archiver.told[-1].through).seconds + 1, "the next second"
    )
    copy(old_url, new_url, [ORDERS, f"{RECOVERY_DATABASE}.incarnation"])
    lost = write(new_url, "not archived")
    with Archiver(catalogue, new_url) as archiver:
        wait_until(lambda: archiver.has(lost[0]))
        assert (len(archiver.gaps), needs_backup(catalogue, archiver.told[-1])) == (1, True)
        # A later entry, so that the backup ends after the refused point.
        with MongoServer(new_url) as server:
            server.database("trading").create_collection("later")
        take_mongo_backup(catalogue, new_url, "main", now())
        write_archived(catalogue, new_url, "after")
    assert not needs_backup(catalogue, archiver.told[-1])
    assert_restorable_but_for_the_gap(catalogue, old_url, before, lost)
