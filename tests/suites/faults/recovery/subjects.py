"""What is backed up and restored under faults: one subject per kind of backup, on small servers with steady data.

A subject backs up into any bucket, restores to its own destination, and returns the contents, which must equal the
source's.
"""

from __future__ import annotations

import io
import random
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Any

import psycopg2
from pydantic import SecretStr
from pymongo import MongoClient
from redis import RedisCluster

from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import DATABASE, MEMORY, SOURCE, ArchivedPostgres
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.chunks import ChunkReader
from tiering.backup.files import restore as restore_files
from tiering.backup.files import take as backup_files
from tiering.backup.files.take import SnapshotSources
from tiering.backup.lake import take as backup_lake
from tiering.backup.lake.inventory import read_inventory, stream_version
from tiering.backup.listing import read_chunks
from tiering.backup.mongo import restore as restore_mongo
from tiering.backup.mongo import take as backup_mongo
from tiering.backup.plan.wal import RecoveryTarget, TargetKind
from tiering.backup.postgres import restore as restore_postgres
from tiering.backup.postgres import take as backup_postgres
from tiering.backup.postgres.restore import check_target_reached
from tiering.backup.redis import restore as restore_redis
from tiering.backup.redis import take as backup_redis
from tiering.backup.stores.postgres.programs import PgTools
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded import Stack
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.embedded.scratch.redis import scratch_redis
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.model.backup import Backup, BackupKind, StoreName
from tiering.stores.mongo.server.position import OplogPosition

ROWS = 50
Contents = dict[str, object]


@dataclass(frozen=True)
class Subject(ABC):
    """One kind of backup.

    Attributes:
        name: in words.
        url: of the server, or empty.
        place: a directory for its own files.
    """

    name: str
    url: SecretStr
    place: Path

    @abstractmethod
    def backup(self, catalogue: Catalogue, now: datetime) -> Backup:
        """Take a backup."""

    @abstractmethod
    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        """Restore it, below `near` where that is given, start what runs on it, and read everything."""

    def needed(self, catalogue: Catalogue, backup: Backup) -> list[str]:
        """Name the objects without which it cannot be restored."""
        objects = [*backup.objects, *read_chunks(catalogue.vault, backup)]
        return [stored.name for stored in objects if "/changes." not in stored.name]


@dataclass(frozen=True)
class PostgresSubject(Subject):
    """A full or incremental backup, restored to its own end."""

    programs: Path
    kind: BackupKind = BackupKind.FULL

    def backup(self, catalogue: Catalogue, now: datetime) -> Backup:
        return backup_postgres.take_postgres_backup(catalogue, self.url, SOURCE, self.kind, now)

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        timeline = int(str(backup.facts["timeline"]))
        target = RecoveryTarget(TargetKind.LSN, None, backup.ends, inclusive=False, timeline=timeline)
        return self.bring(catalogue, target, backup.backup_id, near)

    def bring(self, catalogue: Catalogue, target: RecoveryTarget, backup_id: str | None, near: Path | None) -> Contents:
        """Restore to a target and read the journal."""
        scratch = LocalScratchPostgres(near or MEMORY)
        with scratch.directory() as private:
            restored = restore_postgres.restore_directory(
                catalogue, target, private / "data", SOURCE, PgTools(self.programs), backup_id=backup_id
            )
            with scratch.start(restored.directory, "tiering") as server:
                check_target_reached(restored, server)
                return rows_of(server.url(DATABASE))


@dataclass(frozen=True)
class PostgresLogSubject(PostgresSubject):
    """A full backup and the WAL after it, restored to the end of the WAL."""

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        return self.bring(catalogue, RecoveryTarget(TargetKind.LATEST), backup.backup_id, near)

    def needed(self, catalogue: Catalogue, backup: Backup) -> list[str]:
        # Leave out the last one: an archive without it just ends earlier, as if it had never been written.
        logs = catalogue.logs(StoreName.POSTGRESQL, SOURCE)
        return [one.stored.name for one in logs if one.ends > backup.begins][:-1]


@dataclass(frozen=True)
class MongoSubject(Subject):
    """A full backup, restored to its own end."""

    into: SecretStr

    def backup(self, catalogue: Catalogue, now: datetime) -> Backup:
        return backup_mongo.take_mongo_backup(catalogue, self.url, SOURCE, now)

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        return self.bring(catalogue, backup.ends, backup)

    def bring(self, catalogue: Catalogue, target: str, backup: Backup) -> Contents:
        """Restore to a target on the scratch server and read it."""
        now = datetime.now(UTC)
        restore_mongo.restore_server(
            catalogue, target, self.into, now=now, source=SOURCE, is_approved=True, backup_id=backup.backup_id
        )
        return documents_of(self.into)


@dataclass(frozen=True)
class MongoLogSubject(MongoSubject):
    """A full backup and the archived oplog behind it, restored to the end of that."""

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        return self.bring(catalogue, restore_mongo.LATEST, backup)

    def needed(self, catalogue: Catalogue, backup: Backup) -> list[str]:
        logs = catalogue.logs(StoreName.MONGODB, SOURCE, backup.incarnation)
        later = [one for one in logs if OplogPosition.parse(one.ends) > OplogPosition.parse(backup.ends).following]
        return [one.stored.name for one in later][:-1]


@dataclass(frozen=True)
class RedisSubject(Subject):
    """Snapshots or append-only files of a cluster, loaded by servers of their own."""

    kind: BackupKind = BackupKind.FULL

    def backup(self, catalogue: Catalogue, now: datetime) -> Backup:
        return backup_redis.take_redis_backup(catalogue, self.url, SOURCE, now, kind=self.kind)

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        with restore_redis.open_loaded_backup(catalogue, backup, scratch_redis, near or MEMORY) as copy:
            return keys_of(copy.urls[0])


@dataclass(frozen=True)
class FilesSubject(Subject):
    """A directory of application data."""

    def backup(self, catalogue: Catalogue, now: datetime) -> Backup:
        found = backup_files.take_snapshot(
            catalogue, StoreName.APPLICATION_DATA, SnapshotSources({"": self.place}), now
        )
        assert found is not None
        return found

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        with tempfile.TemporaryDirectory(dir=near or MEMORY) as home:
            restore_files.restore_snapshot(catalogue.vault, backup, Path(home) / "restored")
            return files_of(Path(home) / "restored")


@dataclass(frozen=True)
class LakeSubject(Subject):
    """An inventory of a bucket, its copies read back."""

    def backup(self, catalogue: Catalogue, now: datetime) -> Backup:
        return backup_lake.take_inventory(catalogue, {"lake": DirectoryObjects(self.place)}, dict, now)

    def restore(self, catalogue: Catalogue, backup: Backup, near: Path | None = None) -> Contents:
        table, versions = read_inventory(catalogue.vault, backup)
        with ChunkReader(catalogue.vault, table) as reader:
            return {one.key: b"".join(stream_version(reader, one)) for one in versions}


def rows_of(url: SecretStr) -> Contents:
    """Read the journal."""
    with closing(psycopg2.connect(url.get_secret_value())) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT id FROM entries ORDER BY id")
        return {"journal": cursor.fetchall()}


def documents_of(url: SecretStr) -> Contents:
    """Read the documents."""
    with MongoClient[dict[str, object]](url.get_secret_value()) as client:
        return {"posts": list(client["faults"]["posts"].find().sort("_id"))}


def keys_of(url: SecretStr) -> Contents:
    """Read the keys."""
    client: Any = RedisCluster.from_url(url.get_secret_value())
    return {key: client.get(key) for key in client.scan_iter("fault:*", count=999)}


def files_of(root: Path) -> Contents:
    """Read the files."""
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@dataclass(frozen=True)
class BackedUpSubjects:
    """Subjects, a bucket that receives their WAL and oplog, and a backup of each.

    Attributes:
        directory: of everything.
        bucket: the folder that is the bucket.
        subjects: all of them.
        backups: by subject's name.
        expected: contents, by subject's name.
        calls: how many calls to the bucket a backup makes, by subject's name.
    """

    directory: Path
    bucket: Path
    subjects: tuple[Subject, ...]
    backups: dict[str, Backup]
    expected: dict[str, Contents]
    calls: dict[str, int] = field(default_factory=dict)


@contextmanager
def open_ground(directory: Path, seed: int, key: SecretStr) -> Iterator[BackedUpSubjects]:
    """Start servers, fill them, let their logs flow, and back all of them up."""
    bucket = directory / "bucket"
    bucket.mkdir()
    catalogue = Catalogue(Vault(DirectoryObjects(bucket), Keyring(key)))
    with ExitStack() as until_end:
        stack = until_end.enter_context(Stack(directory / "stack", services={"postgres", "mongo", "redis"}))
        into = until_end.enter_context(scratch_mongo())
        subjects = tuple(_subjects(stack, directory, into))
        pg = ArchivedPostgres(stack, catalogue, LocalScratchPostgres(MEMORY))
        pg.execute("CREATE TABLE entries (id bigint PRIMARY KEY)")
        mongo = SecretStr(stack.mongo.url("admin"))
        receiver = until_end.enter_context(pg.streaming())
        archiver = until_end.enter_context(Archiver(catalogue, mongo, SOURCE))
        _fill(pg, mongo, SecretStr(stack.redis.url), directory, random.Random(seed))
        wait_until(lambda: archiver.told, what="the archiver has begun")
        backups = {}
        expected = {}
        for subject in subjects:
            backups[subject.name] = subject.backup(catalogue, datetime.now(UTC))
        for number in range(1, 5):  # a log in several objects, behind the backups
            pg.execute("INSERT INTO entries SELECT generate_series(%s, %s)", number * ROWS, number * ROWS + ROWS - 1)
            pg.await_stored(receiver)
            seen = len(archiver.told)
            _write(mongo, number * ROWS)
            wait_until(lambda: len(archiver.told) > seen, what="more is archived")  # noqa: B023
        for subject in subjects:
            expected[subject.name] = contents_of(
                subject, is_late=isinstance(subject, PostgresLogSubject | MongoLogSubject)
            )
        yield BackedUpSubjects(directory, bucket, subjects, backups, expected)


def _subjects(stack: Stack, directory: Path, into: SecretStr) -> Iterator[Subject]:
    pg = SecretStr(stack.postgres.url(DATABASE))
    mongo = SecretStr(stack.mongo.url("admin"))
    redis = SecretStr(stack.redis.url)
    programs = stack.postgres.bin
    yield PostgresSubject("PostgreSQL full", pg, directory, programs)
    yield PostgresSubject("PostgreSQL incremental", pg, directory, programs, BackupKind.INCREMENTAL)
    yield PostgresLogSubject("PostgreSQL log", pg, directory, programs)
    yield MongoSubject("MongoDB", mongo, directory, into)
    yield MongoLogSubject("MongoDB oplog", mongo, directory, into)
    yield RedisSubject("Redis snapshots", redis, directory)
    yield RedisSubject("Redis append-only files", redis, directory, BackupKind.AOF)
    yield FilesSubject("files", SecretStr(""), directory / "files")
    yield LakeSubject("lake", SecretStr(""), directory / "lake")


def _fill(pg: ArchivedPostgres, mongo: SecretStr, redis: SecretStr, directory: Path, choice: random.Random) -> None:
    pg.execute("INSERT INTO entries SELECT generate_series(0, %s)", ROWS - 1)
    _write(mongo, 0)
    client: Any = RedisCluster.from_url(redis.get_secret_value())
    for number in range(ROWS):
        client.set(f"fault:{number}", choice.randbytes(100))
    (directory / "files").mkdir()
    lake = DirectoryObjects(directory / "lake")
    for number in range(6):
        data = choice.randbytes(choice.randrange(1, 100_000))
        (directory / "files" / f"{number}.png").write_bytes(data)
        lake.put_new(f"lake/{number}.parquet", io.BytesIO(data), len(data), sha256(data).hexdigest())


def _write(mongo: SecretStr, first: int) -> None:
    with MongoClient[dict[str, object]](mongo.get_secret_value()) as client:
        client["faults"]["posts"].insert_many({"_id": first + number} for number in range(ROWS))


def contents_of(subject: Subject, *, is_late: bool) -> Contents:
    """Say what a restore has to have: of databases what was there at the backup, or at the end of the log."""
    last = ROWS * (5 if is_late else 1)
    if isinstance(subject, PostgresSubject):
        return {"journal": [(number,) for number in range(last)]}
    if isinstance(subject, MongoSubject):
        return {"posts": [{"_id": number} for number in range(last)]}
    if isinstance(subject, RedisSubject):
        return keys_of(subject.url)
    found = files_of(subject.place)
    return {key: value for key, value in found.items() if not key.startswith(".")}
