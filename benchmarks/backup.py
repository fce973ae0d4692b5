"""PostgreSQL backups: ours, encrypted into the bucket, beside pg_basebackup to local disk and barman-cloud-backup.

Ours hashes, compresses and encrypts, and is published once its WAL is archived. pg_basebackup does none of that.
barman-cloud-backup uploads with its defaults, without encryption. All three read the same server in alternation, each
in its own process. Python's start-up time counts, except in the first row.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

from psycopg2 import sql
from pydantic import SecretStr

from benchmarks.child import catalogue_of
from benchmarks.ground import BenchmarkContext, libpq_environment
from benchmarks.rows import Group, Row, alternate, lower
from benchmarks.world import PROJECT
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.postgres.wal.stream import WalReceiver
from tiering.backup.stores.postgres.programs import PgTools
from tiering.backup.stores.postgres.wal import WalServer
from tiering.embedded.s3 import BUCKETS, REGION
from tiering.model.backup import Backup, BackupKind
from tiering.stores.objects.directory import BackupDirectory

NAME = "bench_backup"
ROWS_PER_SCALE = 37_000
"""pgbench's scale for the bench's rows: 65, about 1 GB, for all of them."""

BARMAN = "barman==3.19.1"
PAIRS_RAW_MAX = 1.4
PAIRS_BARMAN_MAX = 1.0
INCREMENT_MAX = 1.3
CHURN = 0.02
BLOCK_BYTES = 8192


def backups(ground: BenchmarkContext) -> Iterator[Row]:
    """Take full backups with the three programs, and an incremental backup after a known amount of change."""
    scale = max(3, ground.rows // ROWS_PER_SCALE)
    ground.create(NAME)
    place = BackupTools(ground)
    place.pgbench("-i", "-q", "-s", str(scale))
    ground.admin("VACUUM (FREEZE)", NAME)
    with place.streaming():
        ground.settle()
        found = alternate(place.ours, place.raw, ground.pairs, warm_up=ground.is_full)
        pairs, whole = ([(ours[key], raw) for ours, raw in found] for key in ("seconds", "process_seconds"))
        yield lower("backup.full_vs_pg_basebackup", "s", pairs, "pg_basebackup -D", PAIRS_RAW_MAX, place.told())
        yield lower("backup.full_whole_process", "s", whole, "pg_basebackup -D", 1.0, "the same with our start-up")
        barman = alternate(place.ours_whole, place.barman, ground.repeats, warm_up=ground.is_full)
        note = "default: uploaded as it comes, neither compressed nor encrypted by it"
        yield lower("backup.full_vs_barman", "s", barman, "barman-cloud-backup", PAIRS_BARMAN_MAX, note)
        yield place.incremental(scale)
    ground.drop(NAME)


def _children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


class BackupTools:
    """The server, the bucket and the three programs."""

    def __init__(self, ground: BenchmarkContext, vault_dir: Path | None = None) -> None:
        self._ground = ground
        stack = ground.stack
        self._url = SecretStr(stack.postgres.url(NAME))
        self._tools = PgTools(stack.postgres.bin)
        self._key = b64encode(os.urandom(32)).decode()
        if vault_dir:
            BackupDirectory(vault_dir).initialize()
            self._store = {"directory": str(vault_dir)}
        else:
            access, secret = stack.s3.credentials
            self._store = {
                "url": stack.s3.url,
                "bucket": BUCKETS[1],
                "access": access,
                "secret": secret,
                "region": REGION,
            }
        self._catalogue: Catalogue = catalogue_of(self._store, self._key)
        self._libpq = {**os.environ, **libpq_environment(self._url.get_secret_value())}
        self.last: Backup | None = None

    @contextmanager
    def streaming(self) -> Iterator[None]:
        """Stream WAL, as in production; yield once it has caught up."""
        receiver = WalReceiver(self._catalogue, self._url, "main")
        stop = threading.Event()
        thread = threading.Thread(target=receiver.run, args=(stop,))
        thread.start()
        try:
            flushed = WalServer(self._url).flush_lsn()
            wait_until(lambda: receiver.progress.stored >= flushed, "the WAL is archived")
            yield
        finally:
            stop.set()
            thread.join()

    def pgbench(self, *arguments: str) -> None:
        subprocess.run([self._tools.program("pgbench"), *arguments], env=self._libpq, check=True, capture_output=True)

    def ours(self) -> dict[str, float]:
        """Take a full backup; return the seconds of the backup itself and of its process."""
        return self._backup(BackupKind.FULL)[1]

    def ours_whole(self) -> float:
        """Take a full backup; return the seconds of the whole process."""
        return self._backup(BackupKind.FULL)[1]["process_seconds"]

    def cpu_seconds_in(self, project: Path) -> float:
        """Take a full backup with the code of a checkout; return the CPU seconds of its process."""
        arguments = {"url": self._url.get_secret_value(), "store": self._store, "key": self._key}
        before = _children_cpu_seconds()
        done = self._ground.child("backup", project=project, kind=BackupKind.FULL, **arguments)
        seconds = _children_cpu_seconds() - before
        self.last = self._catalogue.entry(done["backup_id"]).backup
        return seconds

    def restore(self, into: Path, project: Path = PROJECT) -> dict[str, float]:
        """Restore the newest backup in a process of its own; return the seconds, as `ours` does."""
        assert self.last is not None
        arguments = {"into": str(into), "programs": str(self._tools.bin), "lsn": self.last.ends}
        return self._ground.child("restore", project=project, store=self._store, key=self._key, **arguments)

    def restore_cpu_seconds_in(self, project: Path) -> float:
        """Restore the newest backup with the code of a checkout; return the CPU seconds of its processes."""
        into = self._ground.directory / "restored"
        before = _children_cpu_seconds()
        self.restore(into, project)
        seconds = _children_cpu_seconds() - before
        shutil.rmtree(into)
        return seconds

    def raw(self) -> float:
        """Run pg_basebackup onto the disk; return the seconds."""
        target = self._ground.directory / "raw"
        arguments = [self._tools.program("pg_basebackup"), "-D", str(target), "-X", "none", "-c", "fast"]
        seconds = self._timed(lambda: subprocess.run(arguments, env=self._libpq, check=True, capture_output=True))
        shutil.rmtree(target)
        return seconds

    def barman(self) -> float:
        """Run barman-cloud-backup into the same bucket; return the seconds."""
        stack = self._ground.stack
        access, secret = stack.s3.credentials
        environment = self._libpq | {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret}
        environment |= {"AWS_DEFAULT_REGION": REGION, "PYTHONPATH": str(self._barman)}
        program = [sys.executable, "-c", "from barman.clients.cloud_backup import main; main()"]
        options = ["--endpoint-url", stack.s3.url, "--immediate-checkpoint", f"s3://{BUCKETS[1]}/barman", "bench"]
        return self._timed(
            lambda: subprocess.run([*program, *options], env=environment, check=True, capture_output=True)
        )

    def incremental(self, scale: int) -> Row:
        """Change a known fraction of the blocks, and compare the incremental backup's size with it."""
        idle, _ = self._backup(BackupKind.INCREMENTAL)
        self._ground.admin(
            sql.SQL("UPDATE pgbench_accounts SET filler = 'changed' WHERE aid <= {}").format(
                sql.Literal(int(scale * 100_000 * CHURN))
            ),
            NAME,
        )
        changed, took = self._backup(BackupKind.INCREMENTAL)
        ideal = self._changed_bytes(changed)
        grown = float(changed.size_bytes - idle.size_bytes)
        assert self.last is not None
        note = (
            f"{CHURN:.0%} of the rows changed: {ideal >> 20} MiB of blocks, backup {changed.size_bytes >> 20} MiB"
            f" of which {idle.size_bytes >> 20} MiB without any change, full {self._full_bytes() >> 20} MiB;"
            f" {took['seconds']:.1f} s"
        )
        pairs = [(grown / 1e6, ideal / 1e6)]
        return lower("backup.increment_vs_changed_blocks", "MB", pairs, "changed blocks", INCREMENT_MAX, note)

    def told(self) -> str:
        """Describe the size of what was measured."""
        assert self.last is not None
        size = self.last.size_bytes >> 20
        stored = self.last.stored_bytes >> 20
        return f"{size} MiB, {stored} MiB stored; CRC32C, zstd and AES-256-GCM included"

    def _backup(self, kind: BackupKind) -> tuple[Backup, dict[str, float]]:
        """Take a backup in its own process, like a flow run; return it and the process's measurements."""
        self._ground.settle()
        url = self._url.get_secret_value()
        done = self._ground.child("backup", url=url, store=self._store, key=self._key, kind=kind)
        self.last = self._catalogue.entry(done["backup_id"]).backup
        return self.last, done

    def _full_bytes(self) -> int:
        return max(entry.backup.size_bytes for entry in self._catalogue.entries())

    def _changed_bytes(self, increment: Backup) -> int:
        """Count the bytes that changed since the full backup, according to the server's WAL summaries."""
        parent = self._catalogue.entry(str(increment.parent_id)).backup
        statement = """
            SELECT count(*) FROM (
                SELECT DISTINCT c.relfilenode, c.reltablespace, c.reldatabase, c.relforknumber, c.relblocknumber
                FROM pg_available_wal_summaries() s,
                     LATERAL pg_wal_summary_contents(s.tli, s.start_lsn, s.end_lsn) c
                WHERE s.end_lsn > %s::pg_lsn AND s.start_lsn < %s::pg_lsn AND NOT c.is_limit_block) d"""
        with self._ground.stack.postgres.connect(NAME) as connection, connection.cursor() as cursor:
            cursor.execute(statement, (parent.begins, increment.begins))
            return int(cursor.fetchall()[0][0]) * BLOCK_BYTES

    def _timed(self, run: Callable[[], object]) -> float:
        self._ground.settle()
        began = time.monotonic()
        run()
        return time.monotonic() - began

    @cached_property
    def _barman(self) -> Path:
        """Install Barman in a separate directory. It requires psycopg2 from source, but works with the wheel."""
        target = self._ground.directory / "barman"
        arguments = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(target), BARMAN]
        subprocess.run(arguments, check=True)
        return target


NAMES = (
    "backup.full_vs_pg_basebackup",
    "backup.full_whole_process",
    "backup.full_vs_barman",
    "backup.increment_vs_changed_blocks",
)
GROUPS = (Group(NAMES, backups, full_only=NAMES),)
