"""`python -m tests.suites.faults.recovery.postgres_recovery [--targets N] [--kills N]`: adds to build/faults.json.

Rows: `recovery.postgres.pitr` (PITR to random targets of every kind, with the rows on both sides of each compared),
`recovery.postgres.rpo` and `recovery.postgres.rpo_sync` (servers killed and deleted under load, with only the bucket
left).
"""

from __future__ import annotations

import argparse
import json
import random
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import IO, Any

import psycopg2
from pydantic import SecretStr

from tests.suites.faults.rows import OUT, merge
from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import MEMORY, SOURCE, ArchivedPostgres, Entry, open_world
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.plan.wal import RecoveryTarget, TargetKind, parse_target
from tiering.backup.postgres.clusters import open_wal_scan
from tiering.backup.postgres.restore import ResolvedTarget, RestoredDirectory, resolve_target
from tiering.backup.stores.postgres.wal import WalServer
from tiering.embedded import Stack
from tiering.embedded.s3 import BUCKETS, REGION
from tiering.model.backup import BackupKind, lsn_text
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.restore_settings import configure_recovery

ROWS_PER_ROUND = 600
TARGETS_PER_ROUND = 60
LIVES_PER_FULL = 10
LIVES_PER_FULL_SYNC = 3
WRITERS = 4
# Mostly longer than the RPO targets, so that a server that archived nothing fails them.
LOAD_SECONDS = 1.0, 7.0
RPO_P99_MAX = 1.0
RPO_MAX = 5.0
LATEST = RecoveryTarget(TargetKind.LATEST)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.faults.recovery.postgres_recovery", description=__doc__
    )
    parser.add_argument("--targets", type=int, default=300, help="moments to restore (default 300)")
    parser.add_argument("--kills", type=int, default=100, help="servers to kill (default 100)")
    parser.add_argument("--sync-kills", type=int, default=30, help="of them in synchronous mode, besides (default 30)")
    parser.add_argument("--seed", type=int, default=None, help="of an earlier campaign, to repeat its choices")
    parser.add_argument("--out", type=Path, default=OUT, help="where the numbers go")
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    rows = []
    if arguments.targets:
        rows.append(pitr(seed, arguments.targets))
    if arguments.kills:
        rows.append(rpo("recovery.postgres.rpo", seed, arguments.kills, is_synchronous=False))
    if arguments.sync_kills:
        rows.append(rpo("recovery.postgres.rpo_sync", seed, arguments.sync_kills, is_synchronous=True))
    merge(arguments.out, rows)
    return 0 if all(row["ok"] for row in rows) else 1


@contextmanager
def ground() -> Iterator[Path]:
    """A directory for servers, in memory if enough is free, because thousands of small files are rewritten."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-pgr-", dir=MEMORY))
    directory.chmod(0o711)  # under root, PostgreSQL runs as nobody
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


# PITR.


def pitr(seed: int, targets: int) -> dict[str, object]:
    """Restore to random targets in rounds, each with its own server, backups and concurrent writer."""
    began = time.monotonic()
    outcome = Exactness()
    kinds = Counter[str]()
    done = 0
    while done < targets:
        choice = random.Random(seed + done)
        with ground() as directory:
            (directory / "bucket").mkdir()
            with open_world(directory, DirectoryObjects(directory / "bucket")) as world:
                entries, first, names = write_history(world, choice)
                chosen = [choose_moment(choice, entries, first, names) for _ in range(TARGETS_PER_ROUND)]
                chosen = chosen[: targets - done]
                kinds.update(kind for kind, _, _ in chosen)
                check_moments(world, [(target, last) for _, target, last in chosen], outcome)
        done += len(chosen)
        say(f"{done} of {targets} moments, {outcome.whole} whole restores, {len(outcome.wrong)} wrong")
    for problem in outcome.wrong[:20]:
        say(f"WRONG {problem}")
    numbers = {
        "targets": done, "sides": 2 * done, "whole_restores": outcome.whole, "wrong": len(outcome.wrong),
        "kinds": dict(kinds),
    }  # fmt: skip
    return report("recovery.postgres.pitr", seed, began, numbers, not outcome.wrong)


@dataclass
class Exactness:
    """The outcome of PITRs: the number of full restores, and the targets that came back wrong."""

    whole: int = 0
    wrong: list[str] = field(default_factory=list)


def check_moments(world: ArchivedPostgres, chosen: list[tuple[RecoveryTarget, int]], outcome: Exactness) -> None:
    """Recover to each target on its own server, and compare its rows.

    Every target is resolved as a restore resolves it. Those on the same backups share one whole restore, of the last
    of them, which has all the WAL that the others need: each recovers a copy of that directory to its own end.
    """
    together: dict[str, list[tuple[ResolvedTarget, RecoveryTarget, int]]] = {}
    for target, last in chosen:
        try:
            with world.scratch.directory() as near, open_wal_scan(world.catalogue, SOURCE, world.tools, near) as scan:
                moment = resolve_target(world.catalogue, scan, target, SOURCE)
        except errors.TieringError as exc:
            outcome.wrong.append(f"{target}: {exc}")
            continue
        together.setdefault(moment.links[-1].backup_id, []).append((moment, target, last))
    for moments in together.values():
        with world.scratch.directory() as private:
            furthest = max(moments, key=lambda one: one[0].stop)
            restored = world.restore(furthest[1], private / "data")
            outcome.whole += 1
            for moment, target, last in moments:
                found = rows_or_error(world, restored.directory, moment)
                if found != set(range(last + 1)):
                    outcome.wrong.append(f"{target}: rows to {last} expected, {differs(found, last)}")


def write_history(world: ArchivedPostgres, choice: random.Random) -> tuple[list[Entry], int, dict[str, int]]:
    """Write rows one by one beside noise, with backups in between; return them, the first to aim at, and the names."""
    names: dict[str, int] = {}
    stop = threading.Event()
    world.execute("CREATE TABLE noise (id bigint, text text)")
    noise = threading.Thread(target=make_noise, args=(world, stop))
    with world.streaming() as receiver:
        noise.start()
        try:
            entries = world.insert(0, 20)
            world.backup()
            first = len(entries)
            while len(entries) < ROWS_PER_ROUND:
                entries += world.insert(len(entries), choice.randrange(1, 25))
                if choice.random() < 0.2:
                    names[f"point {len(names)}"] = len(entries) - 1
                    world.execute(f"SELECT pg_create_restore_point('point {len(names) - 1}')")
                if choice.random() < 0.05:
                    WalServer(world.url).switch_segment()
                if len(entries) // (ROWS_PER_ROUND // 3) > len(world.catalogue.entries()) - 1:
                    world.backup(BackupKind.INCREMENTAL)
        finally:
            stop.set()
            noise.join()
        world.await_stored(receiver)
    return entries, first, names


def make_noise(world: ArchivedPostgres, stop: threading.Event) -> None:
    """Write in longer transactions beside the journal, some of them rolled back."""
    connection = psycopg2.connect(world.url.get_secret_value())
    with connection.cursor() as cursor:
        number = 0
        while not stop.wait(0.01):
            cursor.execute("INSERT INTO noise SELECT g, repeat('x', 200) FROM generate_series(1, 20) g")
            number += 1
            if number % 3 == 0:
                connection.rollback() if number % 2 else connection.commit()
    connection.close()


def choose_moment(
    choice: random.Random, entries: list[Entry], first: int, names: dict[str, int]
) -> tuple[str, RecoveryTarget, int]:
    """Choose a recovery target, and return it with the last row that it includes."""
    row = choice.randrange(first + 1, len(entries) - 1)
    entry = entries[row]
    following = entries[row + 1]
    kind = choice.choice(["time", "time between", "time exclusive", "xid", "xid exclusive", "lsn", "name"])
    if kind == "time":
        return kind, parse_target(entry.at.isoformat()), row
    if kind == "time between":
        between = entry.at + timedelta(microseconds=choice.randrange((following.at - entry.at) // timedelta.resolution))
        return kind, parse_target(between.isoformat()), row
    if kind == "time exclusive":
        return kind, parse_target(entry.at.isoformat(), inclusive=False), row - 1
    if kind == "xid":
        return kind, parse_target(f"xid:{entry.xid}"), row
    if kind == "xid exclusive":
        return kind, parse_target(f"xid:{entry.xid}", inclusive=False), row - 1
    if kind == "name" and names:
        name = choice.choice(sorted(names))
        return kind, parse_target(f"name:{name}"), names[name]
    return "lsn", parse_target(entry.flushed, inclusive=False), row


def rows_or_error(world: ArchivedPostgres, restored: Path, moment: ResolvedTarget) -> set[int] | str:
    """Recover a copy of a restored directory to a moment; return the rows, or what went wrong."""
    with world.scratch.directory() as private:
        copy = private / "data"
        subprocess.run(["cp", "-a", restored, copy], check=True)
        configure_recovery(copy, lsn_text(moment.stop), moment.timeline, is_side_copy=True)
        try:
            return world.rows_in(RestoredDirectory(copy, moment))
        except errors.TieringError as exc:
            return str(exc)


def differs(found: set[int] | str, last: int) -> str:
    """Say what was found instead."""
    if isinstance(found, str):
        return found
    return f"{sorted(set(range(last + 1)) - found)[:5]} missing, {sorted(found - set(range(last + 1)))[:5]} too many"


# Losses.


@dataclass(frozen=True)
class CutOff(S3Objects):
    """A bucket that a lost machine does not reach any more: its receiver writes nothing after the end."""

    over: threading.Event = field(default_factory=threading.Event, compare=False)

    def put_new(self, key: str, file: IO[bytes], size: int, sha256: str, **more: Any) -> None:
        if self.over.is_set():
            raise errors.StoreUnavailable("put", key, "the machine is lost")
        super().put_new(key, file, size, sha256, **more)


@dataclass
class Losses:
    """What the kills cost."""

    kills: int = 0
    acknowledged: int = 0
    lost: int = 0
    seconds: list[float] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)


def rpo(name: str, seed: int, kills: int, *, is_synchronous: bool) -> dict[str, object]:
    """Kill and delete servers under load; bring each back from the bucket, in its place, and go on with it."""
    began = time.monotonic()
    losses = Losses()
    choice = random.Random(seed)
    with ground() as directory, Stack(directory / "s3", {"s3"}) as bucket:
        access, secret = (SecretStr(word) for word in bucket.s3.credentials)
        objects = CutOff(bucket.s3.url, BUCKETS[1], access, secret, REGION)
        with open_world(directory, objects) as world:
            world.execute("CREATE TABLE load (id bigint PRIMARY KEY, text text)")
            for life in range(kills):
                live(world, choice, losses, life, is_synchronous, objects.over)
                worst = max(losses.seconds)
                say(f"{losses.kills} kills, {losses.lost} of {losses.acknowledged} lost, worst {worst:.2f} s")
    ordered = sorted(losses.seconds)
    p99 = ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))]
    for problem in losses.wrong[:20]:
        say(f"WRONG {problem}")
    numbers = {
        "kills": losses.kills, "acknowledged": losses.acknowledged, "lost_writes": losses.lost,
        "rpo_p50_s": round(ordered[len(ordered) // 2], 3), "rpo_p99_s": round(p99, 3),
        "rpo_max_s": round(ordered[-1], 3), "wrong": len(losses.wrong),
    }  # fmt: skip
    is_good = losses.lost == 0 if is_synchronous else p99 <= RPO_P99_MAX and ordered[-1] <= RPO_MAX
    return report(name, seed, began, numbers, is_good and not losses.wrong)


def live(
    world: ArchivedPostgres,
    choice: random.Random,
    losses: Losses,
    life: int,
    is_synchronous: bool,
    over: threading.Event,
) -> None:
    """One life of the server: it streams, is written to, and is lost."""
    over.clear()
    world.execute("TRUNCATE load")
    acknowledged: dict[int, float] = {}
    with world.streaming():
        # Before the setting, or the recovered server would wait for an archiver that is not running yet.
        if life % (LIVES_PER_FULL_SYNC if is_synchronous else LIVES_PER_FULL) == 0:
            world.backup()
        if is_synchronous:
            world.execute("ALTER SYSTEM SET synchronous_standby_names = 'tiering'")
            world.execute("SELECT pg_reload_conf()")
            states = "SELECT sync_state FROM pg_stat_replication WHERE application_name = 'tiering'"
            wait_until(lambda: world.execute(states) == [("sync",)], what="commits wait for the bucket")
        writers = [
            threading.Thread(target=write, args=(world, (life * WRITERS + number) * 10**7, acknowledged))
            for number in range(WRITERS)
        ]
        for writer in writers:
            writer.start()
        wait_until(lambda: len(acknowledged) > 50, what="the load writes")
        deadline = time.monotonic() + choice.uniform(*LOAD_SECONDS)
        wait_until(lambda: time.monotonic() > deadline, what="the moment has come")
        over.set()
        killed_at = time.monotonic()
        world.lose()
        for writer in writers:
            writer.join()
    over.clear()
    world.come_back()
    present = {int(str(row)) for (row,) in world.execute("SELECT id FROM load WHERE id >= %s", life * WRITERS * 10**7)}
    before = {row: at for row, at in acknowledged.items() if at <= killed_at}
    missing = set(before) - present
    losses.kills += 1
    losses.acknowledged += len(before)
    losses.lost += len(missing)
    losses.seconds.append(max((killed_at - before[row] for row in missing), default=0.0))
    for number in range(WRITERS):
        check_writer(sorted(row for row in present if row // 10**7 == life * WRITERS + number), losses)


def check_writer(rows: list[int], losses: Losses) -> None:
    """A writer's rows are there from its first on without a hole: one transaction after the other."""
    if rows and rows != list(range(rows[0] - rows[0] % 10**7, rows[-1] + 1)):
        losses.wrong.append(f"rows of one writer with a hole before {rows[-1]}")


def write(world: ArchivedPostgres, first: int, acknowledged: dict[int, float]) -> None:
    """Insert row after row, each in a transaction of its own, until the server is gone."""
    try:
        connection = psycopg2.connect(world.url.get_secret_value())
        connection.autocommit = True
        with connection.cursor() as cursor:
            for row in range(first, first + 10**7):
                cursor.execute("INSERT INTO load VALUES (%s, repeat('y', 100))", (row,))
                acknowledged[row] = time.monotonic()
    except psycopg2.Error:
        return  # lost, as it was meant


def report(name: str, seed: int, began: float, numbers: dict[str, Any], is_good: bool) -> dict[str, object]:
    """Make a row and print it."""
    row = {"name": name, "seed": seed, **numbers, "seconds": round(time.monotonic() - began), "ok": is_good}
    say(json.dumps(row))
    return row


def say(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    sys.exit(main())
