"""Restores of MongoDB after earlier ones, while its oplog is archived, and side copies."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from tests.backup.mongo.orders import ORDERS, now, write, write_archived
from tests.backup.mongo.orders import copy as copy_collections
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.mongo_databases import drop_user_databases
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.interface import RestoreRequest
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.oplog import needs_backup
from tiering.backup.mongo.take import take_mongo_backup
from tiering.recovery.recover import plan_recovery
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer
from tiering.stores.mongo.server.position import OplogPosition

pytestmark = pytest.mark.slow


@pytest.fixture
def servers(urls):
    def reset():
        for url in urls:
            with MongoServer(url) as server:
                drop_user_databases(server)
                server.client.drop_database(RECOVERY_DATABASE)

    reset()
    yield urls
    reset()


def restore(backups, to, url, **options):
    """Restore a server, and return the ids that it then has."""
    backups.restore(RestoreRequest(to, url.get_secret_value(), now(), is_approved=True, **options))
    with MongoServer(url) as server:
        return set(server.collection(ORDERS).distinct("_id"))


def insert(catalogue, url, identity):
    """Insert a document, and return a time at which it was the newest one."""
    at = write_archived(catalogue, url, identity)[1]
    time.sleep(0.003)  # the oplog's times have milliseconds
    return at.isoformat()


def test_a_second_restore_reaches_the_abandoned_timeline_and_latest_is_the_current_one(catalogue, servers):
    (primary, other) = servers
    backups = MongoBackups(catalogue)
    write(primary, 0)
    first = take_mongo_backup(catalogue, primary, "main", now())
    with Archiver(catalogue, primary) as archiver:
        too_early, wanted, _ = (insert(catalogue, primary, number) for number in (1, 2, 3))
        assert restore(backups, too_early, primary, is_side_copy=True) == {0, 1}
        wait_until(lambda: archiver.gaps, "the archiver has noticed the restore")
        between = insert(catalogue, primary, 10)
        with pytest.raises(errors.BadArgument, match="not on a current timeline"):
            plan_recovery([backups], "latest", {"mongodb": other.get_secret_value()})
        insert(catalogue, primary, 11)
        second = take_mongo_backup(catalogue, primary, "main", now())
        insert(catalogue, primary, 12)

    assert restore(backups, "latest", other) == {0, 1, 10, 11, 12}
    assert restore(backups, wanted, other) == {0, 1, 2}
    assert restore(replace(backups, timeline=first.incarnation), "latest", other) == {0, 1, 2, 3}
    branches = f"timeline {first.incarnation} covers .* timeline {second.incarnation} .forked from {first.incarnation}"
    for timeline, to in (("", between), (second.incarnation, wanted)):
        with pytest.raises(errors.NotFound, match=branches):
            restore(replace(backups, timeline=timeline), to, other)


def test_a_side_copy_is_backed_up_only_once_it_is_declared_the_primary(catalogue, servers):
    (primary, copy) = servers
    backups = MongoBackups(catalogue)
    write(primary, 1)
    take_mongo_backup(catalogue, primary, "main", now())
    restore(backups, "latest", copy, is_side_copy=True)
    write(copy, "stray")
    with pytest.raises(errors.PermanentError, match="side copy"):
        take_mongo_backup(catalogue, copy, "main", now())

    backups.make_primary(copy)
    taken = take_mongo_backup(catalogue, copy, "main", now())
    assert backups.timelines().current.name == taken.incarnation
    with Archiver(catalogue, primary):  # it was a mistake: the primary is still there
        for number in (2, 3):
            insert(catalogue, primary, number)
    assert restore(backups, "latest", copy) == {1, 2, 3}


def test_latest_follows_another_replica_set_only_once_it_is_declared_the_primary(catalogue, servers):
    (primary, other) = servers
    backups = MongoBackups(catalogue)
    write(primary, "production")
    first = take_mongo_backup(catalogue, primary, "main", now())
    write(other, "staging")
    second = take_mongo_backup(catalogue, other, "main", now())

    with pytest.raises(errors.NotFound, match=f"timeline {second.incarnation} comes from another replica set"):
        restore(backups, "latest", primary)
    with pytest.raises(errors.BadArgument, match="not on a current timeline"):
        plan_recovery([backups], "latest", {"mongodb": primary.get_secret_value()})
    assert restore(replace(backups, timeline=first.incarnation), "latest", primary) == {"production"}
    backups.make_primary(other)
    assert restore(backups, "latest", primary) == {"staging"}


def test_the_oplog_does_not_continue_a_backup_whose_last_writes_the_server_has_lost(catalogue, servers):
    """As after a forced failover to a member that had the archived entries, but not the backed-up ones."""
    (primary, former) = servers
    backups = MongoBackups(catalogue)
    take_mongo_backup(catalogue, primary, "main", now())
    with Archiver(catalogue, primary) as archiver:
        insert(catalogue, primary, 1)
    wait_until(
        lambda: now().timestamp() > OplogPosition.parse(archiver.told[-1].through).seconds + 1, "the next second"
    )
    copy_collections(primary, former, [ORDERS, f"{RECOVERY_DATABASE}.incarnation"])
    write(former, "lost")
    ends = OplogPosition.parse(take_mongo_backup(catalogue, former, "main", now()).ends)
    wait_until(lambda: now().timestamp() > ends.seconds + 1, "the next second")
    write(primary, 2)
    with Archiver(catalogue, primary) as archiver:
        insert(catalogue, primary, 3)
    with pytest.raises(errors.NotFound, match="has a gap"):
        restore(backups, "latest", former)
    assert needs_backup(catalogue, archiver.told[-1])
