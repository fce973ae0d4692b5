"""A backup bucket with every kind of object in it, from real servers, and the steps by which a restore reads each.

A step is the product's own restore code for that object; nothing here checks for damage itself. The objects that a step
reads are found by observing it, so that no flip lands where nothing reads.
"""

from __future__ import annotations

import random
import tempfile
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import IO, BinaryIO

from pydantic import SecretStr
from pymongo import MongoClient
from redis import RedisCluster

from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.setups.postgres_backup import MEMORY, SOURCE, ArchivedPostgres
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tests.support.setups.table_dataset import open_world as open_lake_world
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.chunks import ChunkReader
from tiering.backup.files import restore as restore_files
from tiering.backup.files import take as backup_files
from tiering.backup.files.take import SnapshotSources
from tiering.backup.lake import take as backup_lake
from tiering.backup.lake.inventory import read_inventory, stream_version
from tiering.backup.mongo import restore as restore_mongo
from tiering.backup.mongo import take as backup_mongo
from tiering.backup.postgres import restore as restore_postgres
from tiering.backup.postgres.wal.archive import LogArchive, newest_backup
from tiering.backup.postgres.wal.stream import SLOT
from tiering.backup.redis import restore as restore_redis
from tiering.backup.redis import take as backup_redis
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded import Stack
from tiering.embedded.s3 import REGION
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.errors import CorruptCopy
from tiering.model import Transition
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName, lsn_number
from tiering.model.hash_slots import Slots
from tiering.recovery import baseline, evidence
from tiering.stores.ledger.lake_catalog import read_table_pointers
from tiering.stores.objects.s3 import S3Objects

KEY = SecretStr(b64encode(bytes(range(32))).decode())
SIGNER = evidence.EvidenceSigner.from_secret(bytes(range(32)))
RECORDS = "catalogue: "
KEYS = 300
DOCUMENTS = 400
FILES = 12


@dataclass(frozen=True)
class Noting(S3Objects):
    """A bucket that notes which objects were read, in whichever way."""

    read: set[str] = field(default_factory=set, compare=False)

    def open(self, key: str) -> BinaryIO:
        self.read.add(key)
        return super().open(key)

    def fetch(self, key: str, file: IO[bytes]) -> None:
        self.read.add(key)
        super().fetch(key, file)


@dataclass(frozen=True)
class Step:
    """What a restore does with some objects.

    Attributes:
        name: in words.
        run: raises where a restore would end with an error.
        reads: the names of what it opens.
        seconds: that it takes where all is well.
    """

    name: str
    run: Callable[[], object]
    reads: frozenset[str] = frozenset()
    seconds: float = 0.0

    def judges(self, name: str) -> bool:
        """Return whether corrupting this object must make the step fail.

        Not for another backup's record: steps read every backup's record, and rightly skip a corrupt one.
        """
        if name not in self.reads:
            return False
        _, place, backup_id = self.name.rpartition(RECORDS)
        return not name.startswith("catalogue/") or (bool(place) and f"/{backup_id}/" in name)


@dataclass
class BackedUpServers:
    """Servers, and a bucket with backups of all of them."""

    stack: Stack
    objects: Noting
    pg: ArchivedPostgres
    backups: list[Backup] = field(default_factory=list)
    taken_at: datetime = datetime.min
    lake: InstalledTable | None = None

    @property
    def vault(self) -> Vault:
        """The vault of the bucket."""
        return Vault(self.objects, Keyring(KEY))

    def catalogue(self) -> Catalogue:
        """Open the catalogue anew: nothing read before is remembered."""
        return Catalogue(self.vault)

    def names(self) -> list[str]:
        """List the bucket."""
        return [stat.key for stat in self.objects.list()]

    def steps(self) -> list[Step]:
        """Return the steps of restoring everything, each with what it reads; each is known to end well."""
        steps = [Step(f"{RECORDS}{one.backup_id}", partial(self._record, one)) for one in self.backups]
        steps += [Step(f"checks in the {RECORDS}{one.backup_id}", partial(self._checks, one)) for one in self.backups]
        steps += [Step(f"{one.store} {one.backup_id}", self._reads_of(one)) for one in self.backups]
        steps += [Step(f"log of timeline {number}", partial(self._log, number)) for number in self._timelines()]
        steps.append(Step("expected", lambda: baseline.read_around(self.vault, self.taken_at)))
        steps.append(Step("evidence", lambda: evidence.read_evidence_history(self.vault, [SIGNER.public_key])))
        return [self.watched(step) for step in steps]

    def watched(self, step: Step) -> Step:
        """Run a step and note what it reads."""
        self.objects.read.clear()
        began = time.monotonic()
        step.run()
        return replace(step, reads=frozenset(self.objects.read), seconds=time.monotonic() - began)

    def _checks(self, backup: Backup) -> None:
        assert self.catalogue().checks(backup)

    def _record(self, backup: Backup) -> None:
        catalogue = self.catalogue()
        entries = catalogue.entries(backup.store, backup.source)
        entry = next(one for one in entries if one.backup.backup_id == backup.backup_id)
        if entry.problem:
            raise CorruptCopy("read", backup.backup_id, entry.problem)
        catalogue.entry(backup.backup_id)

    def _timelines(self) -> list[int]:
        logs = self.catalogue().logs(StoreName.POSTGRESQL, SOURCE)
        return sorted({one.timeline for one in logs})

    def _log(self, timeline: int) -> None:
        catalogue = self.catalogue()
        logs = [one for one in catalogue.logs(StoreName.POSTGRESQL, SOURCE) if one.timeline == timeline]
        newest = newest_backup(catalogue, SOURCE)
        size = int(str(newest.facts["wal_segment_bytes"]))
        archive = LogArchive(catalogue, SOURCE, newest.incarnation, size, timeline)
        for begins in sorted({lsn_number(one.begins) // size * size for one in logs}):
            archive.read_segment(begins)
        assert archive.histories is not None

    def _postgres(self, backup: Backup) -> None:
        restore_postgres.verify_backup(self.catalogue(), backup)

    def _mongo(self, backup: Backup) -> None:
        restore_mongo.plan_restore(self.catalogue(), restore_mongo.OplogTarget(), backup.source, backup.backup_id)

    def _redis(self, backup: Backup) -> None:
        with suppress(Started), restore_redis.open_loaded_backup(self.catalogue(), backup, _started, MEMORY):
            raise AssertionError("unreachable")

    def _files(self, backup: Backup) -> None:
        with tempfile.TemporaryDirectory(dir=MEMORY) as home:
            restore_files.restore_snapshot(self.vault, backup, Path(home) / "restored", outside_links=True)
            restore_files.check_restored_files(backup, Path(home) / "restored")

    def _lake(self, backup: Backup) -> None:
        table, versions = read_inventory(self.vault, backup)
        with ChunkReader(self.vault, table) as reader:
            for version in versions:
                if version.sha256:
                    list(stream_version(reader, version))

    def _reads_of(self, backup: Backup) -> Callable[[], None]:
        readers = {
            StoreName.POSTGRESQL: self._postgres,
            StoreName.MONGODB: self._mongo,
            StoreName.REDIS: self._redis,
            StoreName.LAKE: self._lake,
        }
        return partial(readers.get(backup.store, self._files), backup)


class Started(Exception):
    """A server would be started now: everything was read and found right."""


@contextmanager
def _started(files: Sequence[Path], slots: Sequence[Slots], parent: Path | None) -> Iterator[Sequence[SecretStr]]:
    raise Started
    yield ()


@contextmanager
def open_rot_world(
    stack: Stack, directory: Path, seed: int, *, redis: SecretStr | None = None, is_small: bool = False
) -> Iterator[BackedUpServers]:
    """Fill servers, and back all of them up.

    Args:
        stack: PostgreSQL, MongoDB and S3.
        directory: for files.
        seed: of what is in them.
        redis: a cluster's URL; that of the stack if not given.
        is_small: leave out the slow parts: the lake, an incremental backup, and a lost server with a new timeline.
    """
    name = f"rot-{random.Random(seed).randbytes(4).hex()}"
    stack.s3.client().create_bucket(Bucket=name)  # without versions: altered bytes replace the others
    access, secret = (SecretStr(word) for word in stack.s3.credentials)
    objects = Noting(stack.s3.url, name, access, secret, REGION)
    catalogue = Catalogue(Vault(objects, Keyring(KEY)))
    world = BackedUpServers(stack, objects, ArchivedPostgres(stack, catalogue, LocalScratchPostgres(MEMORY)))
    choice = random.Random(seed)
    with ExitStack() as until_end:
        until_end.callback(_clean_postgres, world)
        _fill_postgres(world, is_small=is_small)
        _fill_mongo(world, SecretStr(stack.mongo.url("admin")))
        _fill_redis(world, redis or SecretStr(stack.redis.url), choice)
        _fill_files(world, directory, choice)
        if not is_small:
            world.lake = until_end.enter_context(open_lake_world(stack.settings()))
            _fill_lake(world, world.lake)
        _fill_records(world)
        yield world


def _fill_postgres(world: BackedUpServers, *, is_small: bool) -> None:
    pg = world.pg
    pg.execute("CREATE TABLE entries (id bigint PRIMARY KEY, made timestamptz DEFAULT clock_timestamp())")
    with pg.streaming() as receiver:
        world.backups.append(pg.backup())
        pg.insert(0, 20)
        pg.await_stored(receiver)
    if is_small:
        return
    pg.lose()
    pg.come_back()
    with pg.streaming() as receiver:
        pg.insert(100, 20)
        world.backups.append(pg.backup())
        pg.insert(200, 20)
        world.backups.append(pg.backup(BackupKind.INCREMENTAL))
        pg.insert(300, 20)
        pg.await_stored(receiver)


def _clean_postgres(world: BackedUpServers) -> None:
    WalServer(world.pg.url).drop_slot(SLOT)
    world.pg.execute("DROP TABLE entries")


def _fill_mongo(world: BackedUpServers, url: SecretStr) -> None:
    catalogue = world.catalogue()
    with Archiver(catalogue, url) as archiver, MongoClient[dict[str, object]](url.get_secret_value()) as client:
        posts = client["rot"]["posts"]
        posts.insert_many({"_id": number, "text": f"post {number}" * 20} for number in range(DOCUMENTS))
        wait_until(lambda: archiver.told, what="the archiver has begun")
        world.backups.append(backup_mongo.take_mongo_backup(catalogue, url, SOURCE, datetime.now(UTC)))
        for number in range(3):
            seen = len(archiver.told)
            posts.insert_many({"_id": DOCUMENTS * (number + 1) + n} for n in range(DOCUMENTS))
            wait_until(lambda: len(archiver.told) > seen, what="more is archived")  # noqa: B023
        client.drop_database("rot")


def _fill_redis(world: BackedUpServers, url: SecretStr, choice: random.Random) -> None:
    client = RedisCluster.from_url(url.get_secret_value())
    for number in range(KEYS):
        client.set(f"rot:{number}", choice.randbytes(choice.randrange(500)))
    catalogue = world.catalogue()
    world.backups.append(backup_redis.take_redis_backup(catalogue, url, SOURCE, datetime.now(UTC)))
    world.backups.append(backup_redis.take_redis_backup(catalogue, url, SOURCE, datetime.now(UTC), kind=BackupKind.AOF))
    for number in range(KEYS):
        client.delete(f"rot:{number}")


def _fill_files(world: BackedUpServers, directory: Path, choice: random.Random) -> None:
    tree = directory / "charts"
    tree.mkdir()
    for number in range(FILES):
        (tree / f"{number}.png").write_bytes(choice.randbytes(choice.randrange(200_000)))
    texts = {"policies.yaml": b"policies: {}\n" * 50, "server.conf": b"port = 5432\n"}
    for store, sources in (
        (StoreName.APPLICATION_DATA, SnapshotSources({"charts": tree})),
        (StoreName.CONFIGURATION, SnapshotSources(texts=texts)),
    ):
        backup = backup_files.take_snapshot(world.catalogue(), store, sources, datetime.now(UTC))
        assert backup is not None
        world.backups.append(backup)


def _fill_lake(world: BackedUpServers, lake: InstalledTable) -> None:
    for day in (1, 2200, 2201):
        lake.insert_day(days_ago(day))
    lake.run(Transition.HOT_TO_WARM)
    assert lake.run(Transition.WARM_TO_COLD)
    stores = lake.stores
    buckets = {"lake": stores.objects, "files": stores.files}
    names = {"lake": stores.objects.bucket, "files": stores.files.bucket}
    pointed = partial(read_table_pointers, stores.warm)
    found = backup_lake.take_inventory(world.catalogue(), buckets, pointed, datetime.now(UTC), names=names)
    world.backups.append(found)


def _fill_records(world: BackedUpServers) -> None:
    """Write checks of every backup, evidence of two drills, and what the primary looked like."""
    catalogue = world.catalogue()
    vault = world.vault
    for backup in world.backups:
        for state in (BackupState.VERIFIED, BackupState.FAILED, BackupState.PROVEN):
            catalogue.mark_state(backup, state, datetime.now(UTC), {"bytes": backup.size_bytes}, "of the past")
    world.taken_at = datetime.now(UTC)
    baseline.store_if_changed(
        vault, baseline.PrimaryBaseline(world.taken_at, {"hot_pg": "trading"}, {"postgresql/trading": {"table a": "b"}})
    )
    for number in range(2):
        evidence.store_record(vault, SIGNER, f"drill-{number}", {"passed": True, "rto_s": 41.2}, None)
