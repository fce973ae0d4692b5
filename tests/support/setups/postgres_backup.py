"""A PostgreSQL server that streams its WAL to a vault, a journal of acknowledged commits, and ways to lose it."""

from __future__ import annotations

import shutil
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
from pydantic import SecretStr

from tests.support.logins import make_logins_cheap
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import RecoveryTarget, TargetKind
from tiering.backup.postgres import restore as restore_postgres
from tiering.backup.postgres import take as backup_postgres
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.restore import RestoredDirectory, RestorePurpose, check_target_reached
from tiering.backup.postgres.wal.stream import WalReceiver
from tiering.backup.stores.postgres.programs import PgTools
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded import Stack
from tiering.embedded.processes import chown_to_nobody
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.model.backup import Backup, BackupKind, lsn_number
from tiering.stores.ports import ObjectStore

KEY, OTHER_KEY = (SecretStr(b64encode(bytes([number]) * 32).decode()) for number in (1, 2))
DATABASE = "trading"
"""The user's own schema is first in search_path, so a table `journal` would be mistaken for the access client's."""
SOURCE = "main"
# Restoring a small server is dominated by creating thousands of small files.
MEMORY = Path("/dev/shm") if Path("/dev/shm").is_dir() else None


@dataclass(frozen=True)
class Entry:
    """An acknowledged transaction that inserted only the row `row`."""

    row: int
    xid: int
    at: datetime
    flushed: str


@dataclass
class ArchivedPostgres:
    """One server, one vault."""

    stack: Stack
    catalogue: Catalogue
    scratch: LocalScratchPostgres
    told: list[str] = field(default_factory=list)

    @property
    def url(self) -> SecretStr:
        return SecretStr(self.stack.postgres.url(DATABASE))

    @property
    def tools(self) -> PgTools:
        return PgTools(self.stack.postgres.bin)

    @property
    def backups(self) -> PostgresBackups:
        return PostgresBackups(self.catalogue, SOURCE, MEMORY)

    @property
    def data(self) -> Path:
        return self.stack.directory / "postgres"

    def execute(self, statement: str, *arguments: object) -> list[tuple[object, ...]]:
        connection = psycopg2.connect(self.url.get_secret_value())
        try:
            connection.autocommit = True
            with connection.cursor() as cursor:
                cursor.execute(statement, arguments or None)
                return list(cursor.fetchall()) if cursor.description is not None else []
        finally:
            connection.close()

    def backup(self, kind: BackupKind = BackupKind.FULL) -> Backup:
        return backup_postgres.take_postgres_backup(self.catalogue, self.url, SOURCE, kind, datetime.now(UTC))

    def insert(self, begin: int, count: int) -> list[Entry]:
        """Insert rows, each in a transaction of its own; return what was acknowledged."""
        found = []
        connection = psycopg2.connect(self.url.get_secret_value())
        try:
            connection.autocommit = True
            with connection.cursor() as cursor:
                for row in range(begin, begin + count):
                    cursor.execute("INSERT INTO entries VALUES (%s) RETURNING pg_current_xact_id()::text", (row,))
                    xid = int(cursor.fetchall()[0][0])
                    cursor.execute(
                        "SELECT pg_xact_commit_timestamp(%s::text::xid), pg_current_wal_flush_lsn()::text", (xid,)
                    )
                    at, flushed = cursor.fetchall()[0]
                    found.append(Entry(row, xid, at.astimezone(UTC), flushed))
        finally:
            connection.close()
        return found

    @contextmanager
    def streaming(self) -> Iterator[WalReceiver]:
        """Stream WAL while the body runs. All received WAL is stored on exit."""
        receiver = WalReceiver(self.catalogue, self.url, SOURCE, report=self.told.append)
        stop = threading.Event()
        thread = threading.Thread(target=receiver.run, args=(stop,))
        thread.start()
        try:
            wait_until(lambda: receiver.progress.timeline or not thread.is_alive(), what="the log streams")
            assert thread.is_alive()
            yield receiver
        finally:
            stop.set()
            thread.join()

    def await_stored(self, receiver: WalReceiver) -> None:
        """Wait until the server's current WAL is archived."""
        flushed = WalServer(self.url).flush_lsn()
        wait_until(lambda: receiver.progress.stored >= flushed, what="the log is stored")

    def restore(
        self, target: RecoveryTarget, into: Path, purpose: RestorePurpose = RestorePurpose.SCRATCH
    ) -> RestoredDirectory:
        return restore_postgres.restore_directory(self.catalogue, target, into, SOURCE, self.tools, purpose=purpose)

    def rows_at(self, target: RecoveryTarget) -> set[int]:
        """Restore to a target, start a server on the result, and return its rows."""
        with self.scratch.directory() as private:
            return self.rows_in(self.restore(target, private / "data"))

    def rows_in(self, restored: RestoredDirectory) -> set[int]:
        """Start a server on a restored directory, and return its rows."""
        with self.scratch.start(restored.directory, "tiering") as server:
            check_target_reached(restored, server)
            connection = psycopg2.connect(server.url(DATABASE).get_secret_value())
            try:
                with connection.cursor() as cursor:
                    cursor.execute("SELECT id FROM entries")
                    return {row for (row,) in cursor.fetchall()}
            finally:
                connection.close()

    def lose(self) -> None:
        """Simulate the loss of the machine: kill the server, and delete its data directory."""
        self.stack.kill("postgres")
        shutil.rmtree(self.data)

    def come_back(self, target: RecoveryTarget | None = None) -> RestoredDirectory:
        """Restore into the lost server's data directory, and start it."""
        restored = self.restore(target or RecoveryTarget(TargetKind.LATEST), self.data, RestorePurpose.PRIMARY)
        chown_to_nobody([self.data, *self.data.rglob("*")])
        self.stack.restart("postgres")
        return restored


@contextmanager
def open_world(directory: Path, objects: ObjectStore) -> Iterator[ArchivedPostgres]:
    """Start a dedicated server with an empty journal."""
    with Stack(directory / "stack", services={"postgres"}) as stack:
        world = ArchivedPostgres(stack, Catalogue(Vault(objects, Keyring(KEY))), LocalScratchPostgres(MEMORY))
        make_logins_cheap(stack)
        # No other process may commit between two of the test's transactions.
        world.execute("ALTER SYSTEM SET autovacuum = off")
        world.execute("SELECT pg_reload_conf()")
        world.execute("CREATE TABLE entries (id bigint PRIMARY KEY, made timestamptz DEFAULT clock_timestamp())")
        yield world


def drop_spare_databases(stack: Stack, names: tuple[str, ...] = ("prefect", "trading_warm", "template0")) -> None:
    """Spare every backup and restore their 300 files each. A restart of the stack creates its own ones again."""
    url = stack.postgres.url(DATABASE)
    for name in names:
        query(url, f"ALTER DATABASE {name} IS_TEMPLATE false")
        query(url, f"DROP DATABASE {name}")
    # Archiving starts at the segment of the last checkpoint, and this one has the WAL of CREATE DATABASE.
    query(url, "SELECT pg_switch_wal()")
    query(url, "CHECKPOINT")


def lsn(entry: Entry) -> int:
    """Return the server's LSN after the transaction was acknowledged."""
    return lsn_number(entry.flushed)


def query(url: str, statement: str) -> list[tuple[object, ...]]:
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description is not None else []
