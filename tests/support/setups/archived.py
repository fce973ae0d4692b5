"""An installation with servers of its own, whose WAL and oplog are archived and which is recovered in place."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg2

from tests.support.logins import make_logins_cheap
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.backup.mongo.service import OplogArchiveService
from tiering.backup.postgres.service import WalArchiveService
from tiering.embedded import Stack
from tiering.embedded.processes import ServerCommand, bare_environment, is_running, spawn, stop_process

ROOT = Path(__file__).parents[3]
ARCHIVERS = {"postgresql": WalArchiveService, "mongodb": OplogArchiveService}
ARCHIVED = "SELECT 1 FROM pg_stat_replication WHERE application_name = 'tiering' AND flush_lsn >= %s"


class ArchivedInstallation(Installation):
    """Its PostgreSQL has a table `entries`. The numbers in it show which state a restore has reached."""

    def __init__(self, stack):
        super().__init__(stack.directory.parent)
        self.stack = stack
        self.data = stack.directory / "postgres"
        stack.write_env(self.directory / ".env")
        self.set_policy()
        self.sql("CREATE TABLE entries (id int PRIMARY KEY)")

    def insert(self, *ids):
        """Commit rows, and return a time after that commit."""
        self.sql("INSERT INTO entries SELECT unnest(%s)", (list(ids),))
        return self.sql("SELECT clock_timestamp()")[0][0]

    def ids(self):
        return {row for (row,) in self.sql("SELECT id FROM entries")}

    def streaming(self, store="postgresql"):
        return streaming(self, store)

    def recover(self, to, *options):
        """Replace the PostgreSQL by a recovery, and start it. If that is refused, start the old one again."""
        self.stack.stop("postgres")
        words = ("recover", "--to", to, "--into", f"postgresql={self.data}", *options)
        ran = self.tiering(*words)
        if phrase := re.search(r"`(overwrite .*)`", ran.err):
            ran = self.tiering(*words, "--approve", "test", "--confirm", phrase[1])
        for before in self.stack.directory.glob("postgres.before-*"):
            shutil.rmtree(before)
        hand_over(self.data)
        self.stack.restart("postgres")
        return ran

    @contextmanager
    def side_copy(self, to, *options):
        """Restore beside the primary and start the result; yield an installation whose `.env` points to it."""
        directory = Path(tempfile.mkdtemp(dir=self.directory))
        directory.chmod(0o711)
        self.ok("restore", "--store", "postgresql", "--to", to, "--into", directory / "data", *options)
        with self.started(directory / "data") as copy:
            yield copy

    @contextmanager
    def started(self, data):
        """Start a server on a data directory, as an operator would. It listens only on a socket in that directory."""
        hand_over(data)
        options = ["-D", data, "-k", data, "-p", "5432", "-c", "listen_addresses=", "-c", "shared_buffers=16MB"]
        words = [self.stack.postgres.bin / "postgres", *options]
        log = data.parent / "log"
        server = spawn(ServerCommand("copy", words, log, bare_environment(data), data, unprivileged=True))
        copy = Installation(data.parent)
        url = self.setting("hot_pg_url")
        there = f"{url.rpartition('@')[0]}@/trading?host={data}"
        (copy.directory / ".env").write_text((self.directory / ".env").read_text().replace(url, there))
        copy.set_policy()
        try:
            wait_until(lambda: not is_running(server) or _is_primary(there), "the copy has recovered")
            yield copy
        finally:
            stop_process(server, signal.SIGQUIT, 60)
            shutil.rmtree(data)

    def ids_at(self, to, *options):
        with self.side_copy(to, *options) as copy:
            return {row for (row,) in copy.sql("SELECT id FROM entries")}


@contextmanager
def streaming(site, store="postgresql"):
    """Run the service of `tiering stream` in a thread. At the end, wait until it has archived PostgreSQL's WAL."""
    messages = []
    stop = threading.Event()
    with site.entered():
        service = ARCHIVERS[store](messages.append, full=False)
    with ThreadPoolExecutor(1) as pool:
        stream = pool.submit(service.run, stop)

        def has(position):
            assert not stream.done(), f"the stream has ended: {stream.exception()}, {messages}"
            return store != "postgresql" or site.sql(ARCHIVED, (position,))

        try:
            wait_until(lambda: has("0/0"), "the stream runs")
            yield has
            [(flushed,)] = site.sql("SELECT pg_current_wal_flush_lsn()")
            wait_until(lambda: has(flushed), "the WAL is archived")
        except AssertionError as failure:
            failure.add_note(f"the archiver of {store}: {stream}, {messages}")
            raise
        finally:
            stop.set()
    stream.result()


@contextmanager
def archived(*services):
    directory = Path(tempfile.mkdtemp(prefix="tiering-arc-"))
    directory.chmod(0o711)  # under root, PostgreSQL runs as the user nobody
    try:
        with Stack(directory / ".stack", {"postgres", "s3", *services}) as stack:
            make_logins_cheap(stack)
            yield ArchivedInstallation(stack)
    finally:
        shutil.rmtree(directory)


def hand_over(data):
    if os.geteuid() == 0:
        subprocess.run(["chown", "-R", "nobody", data], check=True)


def _is_primary(url):
    try:
        with closing(psycopg2.connect(url)) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT NOT pg_is_in_recovery()")
            return cursor.fetchone()[0]
    except psycopg2.OperationalError:
        return False


def set_key(site, keys):
    file = site.directory / ".env"
    file.write_text(re.sub("(?m)^TIERING_BACKUP_KEY=.*", f"TIERING_BACKUP_KEY={keys}", file.read_text()))


def clone(site, name, *options):
    data = site.directory / name / "data"
    data.parent.mkdir(mode=0o711)
    url = site.setting("hot_pg_url")
    subprocess.run(
        [site.stack.postgres.bin / "pg_basebackup", "-d", url, "-c", "fast", "-D", data, *options], check=True
    )
    return data
