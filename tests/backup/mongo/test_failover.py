"""A forced promotion leaves two histories of one replica set. Each must be restored by itself, or not at all."""

from contextlib import closing, suppress
from datetime import timedelta

import pytest
from pydantic import SecretStr

from tests.backup.mongo.orders import MONGODB, ORDERS, now, write, write_archived
from tests.regions.mongo_writes import assert_cut_stops_replication, replicates
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.directory_objects import DirectoryObjects
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.oplog import needs_backup
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.vault.encrypted import Vault
from tiering.embedded import Stack
from tiering.embedded.regions import RegionStack
from tiering.regions.candidate import Candidate
from tiering.regions.stores.mongo import RegionMembers
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.position import OplogPosition

pytestmark = pytest.mark.slow

STORE = "mongodb/main"


class Partition:
    """Two regions with a backup repository each. The east has gone on alone, and has archived and backed up `lost`."""

    def __init__(self, east, west, catalogue, directory, into):
        self.directory = directory
        self.into = into
        self.url = SecretStr(west.mongo.url("trading"))
        self.catalogue = Catalogue(Vault(DirectoryObjects(directory / "west"), catalogue.vault._keys))
        old_url = SecretStr(east.mongo.url("trading"))
        with Archiver(catalogue, old_url):
            write_archived(catalogue, old_url, "first")
            take_mongo_backup(catalogue, old_url, "main", now())
            self.before = write_archived(catalogue, old_url, "before")
            self.mirror()
            wait_until(lambda: now() > self.before[1] + timedelta(seconds=1), "the oplog's next second")
            replicates(east, west, "not mirrored")
            assert_cut_stops_replication(east, west, "lost")
            self.lost = write_archived(catalogue, old_url, "lost too")
            write_archived(catalogue, old_url, "lost last")
        self.back_up_old = lambda: take_mongo_backup(catalogue, old_url, "main", now())
        self._old_url = old_url

    def mirror(self):
        for file in (self.directory / "objects").rglob("*"):
            name = file.relative_to(self.directory / "objects")
            copy = self.directory / "west" / name
            if file.is_file() and name.parts[0] != "lease" and not copy.exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                with suppress(FileNotFoundError):
                    copy.hardlink_to(file)

    def promote(self, *, starts_timeline):
        with closing(RegionMembers(self._old_url, STORE)) as old, closing(RegionMembers(self.url, STORE)) as new:
            old.block_writes()
            candidate = Candidate({}, [], timelines={STORE: new})
            fork = candidate.plan_forks()[STORE]
            new.take_over()
            for _ in range(2 if starts_timeline else 0):  # as if the failover were resumed
                candidate.start_timeline(STORE, fork)

    def restored(self, target, timeline=""):
        restore_server(self.catalogue, target, self.into, now=now(), is_approved=True, timeline=timeline)
        with MongoServer(self.into) as server:
            return set(server.collection(ORDERS).distinct("_id"))


@pytest.fixture
def partition(catalogue, target_url, tmp_path):
    with Stack(tmp_path / "east", {"mongo"}) as east:
        west = RegionStack(east, "west")
        west.up()
        yield Partition(east, west, catalogue, tmp_path, target_url)


SHARED = {"first", "before", "not mirrored"}


@pytest.mark.parametrize("is_mirrored_early", [False, True])
def test_each_history_is_restored_by_itself_even_before_the_next_backup(partition, is_mirrored_early):
    partition.back_up_old()
    if is_mirrored_early:
        partition.mirror()
    partition.promote(starts_timeline=True)
    catalogue = partition.catalogue
    position, written_at = write(partition.url, "after")
    with Archiver(catalogue, partition.url) as archiver:
        write_archived(catalogue, partition.url, "last")
    assert archiver.gaps == []
    assert partition.restored("latest") == SHARED | {"after", "last"}

    partition.mirror()  # as after a failback

    assert partition.restored("latest") == SHARED | {"after", "last"}
    assert partition.restored(written_at.isoformat()) == partition.restored(str(position)) == SHARED | {"after"}
    assert partition.restored(partition.before[1].isoformat()) == {"first", "before"}
    backups = MongoBackups(catalogue)
    old, new = backups.timelines().all
    assert (new.parent, backups.timelines().current) == (old.name, new)
    assert partition.restored("latest", old.name) == SHARED | {"lost", "lost too", "lost last"}
    window = backups.window()
    assert window.ends >= written_at
    assert not any(begins < written_at < ends for begins, ends in (*window.holes, *window.abandoned))
    assert any(begins < partition.lost[1] < ends for begins, ends in window.abandoned)

    take_mongo_backup(catalogue, partition.url, "main", now())
    assert partition.restored("latest") == SHARED | {"after", "last"}
    assert not any(begins < written_at < ends for begins, ends in backups.window().holes)


def test_the_new_primary_fills_a_gap_that_the_mirror_has_left(partition):
    catalogue = partition.catalogue
    partition.mirror()
    [skipped] = [
        span
        for span in catalogue.logs(MONGODB, "main")
        if OplogPosition.parse(span.begins) <= partition.before[0] < OplogPosition.parse(span.ends)
    ]
    catalogue.vault.discard([skipped.stored.name])
    partition.promote(starts_timeline=True)
    with Archiver(catalogue, partition.url):
        write_archived(catalogue, partition.url, "after")
    assert partition.restored("latest") == SHARED | {"after"}
    assert partition.restored(partition.before[1].isoformat()) == {"first", "before"}


def test_an_archive_that_an_earlier_release_has_mixed_is_refused_and_the_remedy_works(partition):
    partition.promote(starts_timeline=False)
    catalogue = partition.catalogue
    with Archiver(catalogue, partition.url) as archiver:
        _, written_at = write_archived(catalogue, partition.url, "after")
        write_archived(catalogue, partition.url, "last")
        wait_until(lambda: archiver.told)
    assert not needs_backup(catalogue, archiver.told[-1])

    partition.mirror()

    for target in ("latest", written_at.isoformat()):
        with pytest.raises(errors.NotFound, match="mixes the histories of two primaries.*tiering backup mongodb"):
            partition.restored(target)
    assert partition.restored(partition.before[1].isoformat()) == {"first", "before"}
    backups = MongoBackups(catalogue)
    assert "mixes" in backups.find_gaps(catalogue.backups(MONGODB, "main")[-1])[0]
    assert backups.window().ends < partition.lost[1]
    assert needs_backup(catalogue, archiver.told[-1])

    backup = take_mongo_backup(catalogue, partition.url, "main", now())
    assert partition.restored("latest") == SHARED | {"after", "last"}
    assert backups.find_gaps(backup) == []
    assert any(begins < written_at < ends for begins, ends in backups.window().holes)
