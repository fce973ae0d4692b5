"""The guard of a region: killed, paused or blind, it leaves no second primary."""

from __future__ import annotations

import multiprocessing
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg2
import pytest

from tests.stores.objects.directory import DirectoryObjects
from tests.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.regions.guard import Ground, Guard, Watcher
from tiering.regions.lease import RegionLease
from tiering.regions.stores.fence import PostgresFence
from tiering.regions.stores.witness import PlainRecords

NOW = datetime(2026, 12, 21, 2, tzinfo=UTC)
EAST, WEST = "us-east-1", "us-west-2"
OPEN, SHUT = "open", "shut"


@dataclass(frozen=True)
class FileFence:
    """The plain fence: a file says whether the region may write."""

    file: Path
    name: str = "file"

    def shut(self) -> None:
        self.file.write_text(SHUT)

    def lift(self, confirm) -> None:
        confirm()
        self.file.write_text(OPEN)


def lease_in(directory: Path, life: timedelta = timedelta(seconds=8)) -> RegionLease:
    places = {name: PlainRecords(DirectoryObjects(directory / name)) for name in (EAST, WEST)}
    return RegionLease(PlainRecords(DirectoryObjects(directory / "witness")), places, life)


def ground_of(directory: Path, region: str = EAST, fence_after: float = 4.0) -> Ground:
    def tell(text: str) -> None:
        with (directory / f"{region}.log").open("a") as log:
            log.write(text + "\n")

    fences = [FileFence(directory / f"{region}.fence")]
    times = {"renew_every": timedelta(seconds=0.2), "fence_after": timedelta(seconds=fence_after)}
    return Ground(region, region == EAST, lease_in(directory), fences, tell, **times)


def state(directory: Path, region: str = EAST) -> str:
    file = directory / f"{region}.fence"
    return file.read_text() if file.exists() else ""


def _be_guard(directory: Path) -> None:
    ground = ground_of(directory)
    watcher = Watcher(ground)
    Guard(ground, watcher.say_until).run(threading.Event())


def start_guard(directory: Path) -> multiprocessing.process.BaseProcess:
    process = multiprocessing.get_context("spawn").Process(target=_be_guard, args=(directory,), daemon=True)
    process.start()
    return process


@pytest.mark.slow
def test_a_guard_that_hangs_or_dies_leaves_no_second_primary(tmp_path: Path) -> None:
    guard, lease = start_guard(tmp_path), lease_in(tmp_path)
    assert guard.pid
    try:
        wait_until(lambda: state(tmp_path) == OPEN)
        os.kill(guard.pid, signal.SIGSTOP)
        wait_until(lambda: state(tmp_path) == SHUT, "its watcher fences while it hangs")
        os.kill(guard.pid, signal.SIGCONT)
        wait_until(lambda: state(tmp_path) == OPEN, "nobody took over: it goes on")

        os.kill(guard.pid, signal.SIGSTOP)
        first = lease.look()
        assert first is not None
        lease.end(first, WEST)

        def takes_over() -> bool:
            try:
                return lease.take(WEST, NOW).epoch == 2
            except errors.LeaseHeld:
                return False

        wait_until(takes_over)
        assert state(tmp_path) == SHUT, "whoever waited for the lease's life finds the other region fenced"
        os.kill(guard.pid, signal.SIGCONT)
        wait_until(lambda: f"{WEST} is, since epoch 2" in (tmp_path / f"{EAST}.log").read_text())
        assert state(tmp_path) == SHUT
    finally:
        guard.kill()
        guard.join()


def wait_renewed(directory: Path) -> None:
    """Wait until whoever guards has given all the signs of life anew that are there now."""
    witness = DirectoryObjects(directory / "witness")
    beats = {stat.key for stat in witness.list() if "beat" in stat.key}
    wait_until(lambda: not beats & {stat.key for stat in witness.list()})


@pytest.mark.slow
def test_a_guard_that_is_killed_is_followed_by_another_or_by_the_fence(tmp_path: Path) -> None:
    first = start_guard(tmp_path)
    wait_until(lambda: state(tmp_path) == OPEN)
    second = start_guard(tmp_path)
    wait_until(lambda: (tmp_path / f"{EAST}.log").read_text().count("the primary") == 2)
    first.kill()
    first.join()
    for _ in range(4):  # one that has just begun lifts the fence three times: another's watcher may still be at it
        wait_renewed(tmp_path)
    (tmp_path / f"{EAST}.fence").write_text("untouched")
    wait_renewed(tmp_path)
    assert state(tmp_path) == "untouched"
    second.kill()
    second.join()
    wait_until(lambda: state(tmp_path) == SHUT)


def test_without_the_witness_it_goes_on_as_long_as_the_others_say_no(tmp_path: Path) -> None:
    said: list[float] = []
    ground = ground_of(tmp_path, fence_after=0.0)
    guard = Guard(ground, said.append)
    guard.look()
    assert (guard.state, state(tmp_path)) == ("primary", OPEN)

    def cut(name: str) -> None:
        (tmp_path / name).rename(tmp_path / f"{name}-away")
        (tmp_path / name).write_text("")

    def mend(name: str) -> None:
        (tmp_path / name).unlink()
        (tmp_path / f"{name}-away").rename(tmp_path / name)

    cut("witness")
    guard.look()
    assert (guard.state, state(tmp_path)) == ("primary", OPEN)
    cut(WEST)
    guard.look()
    assert (guard.state, state(tmp_path)) == ("fenced", SHUT)
    mend(WEST)
    guard.look()
    assert (guard.state, state(tmp_path)) == ("primary", OPEN)
    mend("witness")

    first = ground.lease.look()
    assert first is not None
    ground.lease.end(first, WEST)
    guard.look()
    assert (guard.state, state(tmp_path)) == ("not the primary", SHUT)
    assert ground.lease.take(WEST, NOW).epoch == 2, "it said that it is fenced: nobody waits for the lease's life"
    late = Guard(ground_of(tmp_path), said.append)
    late.look()
    assert late.state == "not the primary", "the old region comes back at night"


def test_a_guard_that_was_paused_with_a_good_answer_in_its_hand_lifts_no_fence(tmp_path: Path) -> None:
    class PausedAfterRenewal(RegionLease):
        def tell_others(self, tenure) -> None:
            self.end(tenure, WEST)
            self.say_fenced(tenure)
            self.take(WEST, NOW)

    ground = ground_of(tmp_path)
    lease = PausedAfterRenewal(ground.lease.witness, ground.lease.buckets)
    guard = Guard(replace(ground, lease=lease), lambda until: None)
    ground.shut()
    guard.look()
    assert state(tmp_path) == SHUT


def test_the_watcher_is_armed_before_a_fence_is_lifted_and_let_off_after_it_is_laid(tmp_path: Path) -> None:
    ground, fences = ground_of(tmp_path), []
    guard = Guard(ground, lambda until: fences.append(state(tmp_path)))
    ground.shut()
    guard.look()
    assert state(tmp_path) == OPEN
    ground.lease.end(ground.lease.look(), WEST)
    guard.look()
    assert set(fences) == {SHUT}


@pytest.fixture(scope="module")
def server() -> Iterator[Stack]:
    """A PostgreSQL of its own: fencing it would be felt by other tests."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-fence-"))
    with Stack(directory, services={"postgres", "s3"}) as running:
        yield running
    shutil.rmtree(directory, ignore_errors=True)


def test_a_fenced_server_takes_no_write_from_old_or_new_sessions(server: Stack) -> None:
    settings = server.settings()
    url, fence = settings.hot_pg_url.get_secret_value(), PostgresFence("postgresql/main", settings.hot_pg_url)

    def writes() -> bool:
        with closing(psycopg2.connect(url)) as connection, connection, connection.cursor() as cursor:
            try:
                cursor.execute(
                    "CREATE TABLE IF NOT EXISTS written (at timestamptz); INSERT INTO written VALUES (now())"
                )
                return True
            except psycopg2.errors.ReadOnlySqlTransaction:
                return False

    def is_shut() -> bool:
        try:
            fence.shut()
            return True
        except errors.StoreUnavailable:
            return False

    assert writes()
    with closing(psycopg2.connect(url)) as old, old.cursor() as cursor:
        cursor.execute("INSERT INTO written VALUES (now())")
        wait_until(is_shut)
        assert not writes()
        with pytest.raises(psycopg2.Error):
            old.commit()
    fence.shut()
    assert not writes()
    with pytest.raises(errors.StoreUnavailable):
        fence.lift(confirm=fence.shut)  # as if paused after confirming, while the fence is laid anew
    assert not writes()
    fence.lift()
    wait_until(writes)

    with closing(psycopg2.connect(url)) as person, person.cursor() as cursor:
        person.autocommit = True
        cursor.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        cursor.execute("SELECT pg_reload_conf()")
        wait_until(lambda: not writes())
        fence.lift()
        assert not writes(), "a person wants it so"
