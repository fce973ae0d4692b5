"""A full backup and its restore beside pgBackRest with two processes and zstd.

Both encrypt, keep their backups in a directory on the same disk, and end a restore with its files synced. Only ours
waits for its WAL and restores it: pgBackRest runs without an archive. It must be on PATH, and support the server.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median

from benchmarks.backup import NAME, ROWS_PER_SCALE, BackupTools
from benchmarks.ground import BenchmarkContext, libpq_environment
from benchmarks.rows import Group, Row, alternate, lower

RATIO_MAX = 1.0
CONFIGURATION = """\
[global]
process-max=2
compress-type=zst
repo1-path={directory}/repository
repo1-bundle=y
repo1-cipher-type=aes-256-cbc
repo1-retention-full=99
start-fast=y
archive-check=n
lock-path={directory}/lock
spool-path={directory}/spool
log-level-file=off
[bench]
pg1-path={data}
pg1-socket-path={sockets}
pg1-port={PGPORT}
pg1-user={PGUSER}
"""

Times = dict[str, float]


def compare_with_pgbackrest(ground: BenchmarkContext) -> Iterator[Row]:
    """Back up one pgbench database with both programs in turn, and then restore it."""
    if not shutil.which("pgbackrest"):
        ground.say("pgbackrest is not on PATH")
        return
    peer = PgBackRest(ground)
    try:
        peer.run("stanza-create")
    except RuntimeError as exc:
        ground.say(f"{peer.version} cannot back up this server: {exc}")
        return
    ground.admin(f"CREATE DATABASE {NAME}")
    ours = BackupTools(ground, vault_dir=ground.directory / "vault")
    ours.pgbench("-i", "-q", "-s", str(max(3, ground.rows // ROWS_PER_SCALE)))
    ground.settle()
    into = ground.directory / "restored"

    def measure(work: Callable[[], Times]) -> Times:
        shutil.rmtree(into, ignore_errors=True)
        ground.settle()
        os.sync()
        before = os.times()
        times = work()
        after = os.times()
        cpu_seconds = after.children_user + after.children_system - before.children_user - before.children_system
        return times | {"cpu_seconds": cpu_seconds}

    def compare(name: str, work: Callable[[], Times], *peer_words: str) -> Row:
        measure_peer = partial(measure, partial(peer.run, *peer_words))
        pairs = alternate(partial(measure, work), measure_peer, ground.repeats)
        note = (
            f"whole processes; {median(times['seconds'] for times, _ in pairs):.1f} s without our start-up; "
            f"{median(times['cpu_seconds'] for times, _ in pairs):.1f} CPU seconds against "
            f"{median(times['cpu_seconds'] for _, times in pairs):.1f}, without the server's; {ours.told()}"
        )
        seconds = [(times["process_seconds"], peer_times["process_seconds"]) for times, peer_times in pairs]
        return lower(name, "s", seconds, peer.version, RATIO_MAX, note)

    with ours.streaming():
        yield compare(NAMES[0], ours.ours, "backup", "--type=full")
    yield compare(NAMES[1], partial(ours.restore, into), "restore", f"--pg1-path={into}")


class PgBackRest:
    """pgBackRest with a configuration and a repository of its own."""

    def __init__(self, ground: BenchmarkContext) -> None:
        with ground.stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute("SELECT current_setting('data_directory'), current_setting('unix_socket_directories')")
            [(data, sockets)] = cursor.fetchall()
        login = libpq_environment(ground.stack.postgres.url("postgres"))
        self._file = ground.directory / "pgbackrest.conf"
        self._file.write_text(CONFIGURATION.format(directory=ground.directory, data=data, sockets=sockets, **login))
        self._environment = {
            "PATH": os.environ["PATH"],
            "PGPASSWORD": login["PGPASSWORD"],
            "PGBACKREST_REPO1_CIPHER_PASS": secrets.token_hex(16),
            "PGBACKREST_ALLOW_ROOT": "y",
        }
        self.version = subprocess.check_output(["pgbackrest", "version"], text=True).strip()

    def run(self, *words: str) -> Times:
        """Run a command, and return its time; raise RuntimeError if it fails."""
        arguments = ["pgbackrest", f"--config={self._file}", "--stanza=bench", *words]
        began_at = time.monotonic()
        result = subprocess.run(arguments, env=self._environment, capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(" ".join((result.stderr + result.stdout).split()))
        return {"process_seconds": time.monotonic() - began_at}


NAMES = ("pgbackrest.full_backup", "pgbackrest.restore")
GROUPS = (Group(NAMES, compare_with_pgbackrest, full_only=NAMES, services=("postgres",)),)
