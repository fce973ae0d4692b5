"""The guard prevents split-brain when it is killed, paused or cut off."""

from __future__ import annotations

import multiprocessing
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
import pytest

from tests.regions.guards import EAST, OPEN, SHUT, WEST, config_of, lease_in, running_guard
from tests.support.directory_objects import DirectoryObjects
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.regions.guard import FencingWatchdog, LeaseGuard, _await_other_guard, uptime_seconds
from tiering.regions.lease import RegionLease
from tiering.regions.stores.fence import PostgresFence

NOW = datetime(2026, 12, 21, 2, tzinfo=UTC)


def state(directory: Path, region: str = EAST) -> str:
    file = directory / f"{region}.fence"
    return file.read_text() if file.exists() else ""


def cut(bucket: Path) -> None:
    bucket.rename(f"{bucket}-away")
    bucket.write_text("")


def mend(bucket: Path) -> None:
    bucket.unlink()
    Path(f"{bucket}-away").rename(bucket)


def _be_guard(directory: Path) -> None:
    config = config_of(directory)
    watchdog = FencingWatchdog(config)
    LeaseGuard(config, watchdog.set_deadline).run(threading.Event())


def start_guard(directory: Path) -> multiprocessing.process.BaseProcess:
    process = multiprocessing.get_context("spawn").Process(target=_be_guard, args=(directory,), daemon=True)
    process.start()
    return process


@pytest.mark.slow
def test_hung_guard_does_not_cause_split_brain(tmp_path: Path) -> None:
    guard = start_guard(tmp_path)
    lease = lease_in(tmp_path)
    assert guard.pid
    try:
        wait_until(lambda: state(tmp_path) == OPEN)
        os.kill(guard.pid, signal.SIGSTOP)
        wait_until(lambda: state(tmp_path) == SHUT, "its watchdog fences while it hangs")
        os.kill(guard.pid, signal.SIGCONT)
        wait_until(lambda: state(tmp_path) == OPEN, "no region took over, so it is unfenced")

        os.kill(guard.pid, signal.SIGSTOP)
        first = lease.current_tenure()
        assert first is not None
        lease.revoke(first, WEST)

        def takes_over() -> bool:
            try:
                return lease.take(WEST, NOW).epoch == 2
            except errors.LeaseHeld:
                return False

        wait_until(takes_over)
        assert state(tmp_path) == SHUT, "the old region is fenced before its lease expires"
        os.kill(guard.pid, signal.SIGCONT)
        wait_until(lambda: f"{WEST} holds the lease, epoch 2" in (tmp_path / f"{EAST}.log").read_text())
        assert state(tmp_path) == SHUT
    finally:
        guard.kill()
        guard.join()


def wait_renewed(directory: Path) -> None:
    """Wait until the guard has replaced all current renewals."""
    witness = DirectoryObjects(directory / "witness")
    beats = {stat.key for stat in witness.list() if "beat" in stat.key}
    wait_until(lambda: not beats & {stat.key for stat in witness.list()})


@pytest.mark.slow
def test_region_of_a_killed_guard_is_fenced_unless_another_guard_runs(tmp_path: Path) -> None:
    first = start_guard(tmp_path)
    wait_until(lambda: state(tmp_path) == OPEN)
    second = start_guard(tmp_path)
    wait_until(lambda: (tmp_path / f"{EAST}.log").read_text().count("the primary") == 2)
    first.kill()
    first.join()
    for _ in range(4):  # a new guard unfences three times, because the old watchdog may still be fencing
        wait_renewed(tmp_path)
    (tmp_path / f"{EAST}.fence").write_text("untouched")
    wait_renewed(tmp_path)
    assert state(tmp_path) == "untouched"
    second.kill()
    second.join()
    wait_until(lambda: state(tmp_path) == SHUT)


def _renew_and_die(directory: Path) -> None:
    config = config_of(directory)
    watchdog = FencingWatchdog(config)
    LeaseGuard(config, lambda _: None).check()
    watchdog.set_deadline(0.5 + uptime_seconds())  # the deadline of an earlier renewal
    watchdog.detach()


@pytest.mark.slow
def test_the_last_renewal_of_a_dead_guard_does_not_count_as_another_guard(tmp_path: Path) -> None:
    guard = multiprocessing.get_context("spawn").Process(target=_renew_and_die, args=(tmp_path,))
    guard.start()
    guard.join()
    assert guard.exitcode == 0
    wait_until(lambda: state(tmp_path) == SHUT)


def test_primary_continues_without_the_witness_while_other_regions_accept_renewals(tmp_path: Path) -> None:
    deadlines: list[float] = []
    config = config_of(tmp_path, fence_after=0.0)
    guard = LeaseGuard(config, deadlines.append)
    guard.check()
    assert (guard.state, state(tmp_path)) == ("primary", OPEN)

    cut(tmp_path / "witness")
    guard.check()
    assert (guard.state, state(tmp_path)) == ("primary", OPEN)
    cut(tmp_path / WEST)
    guard.check()
    assert (guard.state, state(tmp_path)) == ("fenced", SHUT)
    mend(tmp_path / WEST)
    guard.check()
    assert (guard.state, state(tmp_path)) == ("primary", OPEN)
    mend(tmp_path / "witness")

    first = config.lease.current_tenure()
    assert first is not None
    config.lease.revoke(first, WEST)
    guard.check()
    assert (guard.state, state(tmp_path)) == ("not the primary", SHUT)
    assert config.lease.take(WEST, NOW).epoch == 2, "confirmed fencing makes waiting for the TTL unnecessary"
    late = LeaseGuard(config_of(tmp_path), deadlines.append)
    late.check()
    assert late.state == "not the primary", "a guard that restarts in the old region stays fenced"


def test_a_guard_that_starts_without_a_lease_fences_at_once(tmp_path: Path) -> None:
    config = config_of(tmp_path, fence_after=3600)
    LeaseGuard(config, lambda _: None).check()
    cut(tmp_path / "witness")
    cut(tmp_path / WEST)

    LeaseGuard(config, lambda _: None).check()

    assert state(tmp_path) == SHUT


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_guard_that_starts_without_the_witness_asks_the_other_regions(tmp_path: Path, is_revoked: bool) -> None:
    config = config_of(tmp_path, fence_after=3600)
    LeaseGuard(config, lambda _: None).check()
    if is_revoked:
        config.lease.revoke(config.lease.current_tenure(), WEST)
    cut(tmp_path / "witness")

    guards = [LeaseGuard(config_of(tmp_path, region, 3600), lambda _: None) for region in (EAST, WEST)]
    for guard in guards:
        guard.check()

    assert [guard.state == "primary" for guard in guards] == [not is_revoked, False]
    assert state(tmp_path) == (SHUT if is_revoked else OPEN)


def test_the_holder_of_the_lease_lifts_a_fence_that_another_process_has_set(tmp_path: Path) -> None:
    config = config_of(tmp_path, fence_after=3600)
    with running_guard(config):
        wait_until(lambda: state(tmp_path) == OPEN)
        for _ in range(4):  # a new guard unfences three times anyway
            wait_renewed(tmp_path)
        config.fence()
        wait_until(lambda: state(tmp_path) == OPEN)


def test_a_watchdog_sees_a_new_guard_that_cannot_reach_the_witness(tmp_path: Path) -> None:
    config = config_of(tmp_path, fence_after=3600)
    LeaseGuard(config, lambda _: None).check()
    cut(tmp_path / "witness")
    assert not _await_other_guard(config, uptime_seconds(), 1)
    with running_guard(config):
        assert _await_other_guard(config, uptime_seconds(), 600)


def test_guard_paused_after_a_renewal_does_not_unfence(tmp_path: Path) -> None:
    class PausedAfterRenewal(RegionLease):
        def publish_epoch(self, tenure) -> None:
            self.revoke(tenure, WEST)
            self.confirm_fenced(tenure)
            self.take(WEST, NOW)

    config = config_of(tmp_path)
    lease = PausedAfterRenewal(config.lease.witness, config.lease.buckets)
    guard = LeaseGuard(replace(config, lease=lease), lambda until: None)
    config.fence()
    guard.check()
    assert state(tmp_path) == SHUT


def test_watchdog_is_armed_before_unfencing_and_disarmed_after_fencing(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    fences = []
    guard = LeaseGuard(config, lambda until: fences.append(state(tmp_path)))
    config.fence()
    guard.check()
    assert state(tmp_path) == OPEN
    config.lease.revoke(config.lease.current_tenure(), WEST)
    guard.check()
    assert set(fences) == {SHUT}


@pytest.fixture(scope="module")
def server() -> Iterator[Stack]:
    """A dedicated PostgreSQL server, because fencing would affect other tests."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-fence-"))
    with Stack(directory, services={"postgres", "s3"}) as running:
        yield running
    shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.slow
def test_fenced_server_rejects_writes_from_old_and_new_sessions(server: Stack) -> None:
    settings = server.settings()
    url = settings.hot_pg_url.get_secret_value()
    fence = PostgresFence("postgresql/main", settings.hot_pg_url)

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
            fence.block_writes()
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
    fence.block_writes()
    assert not writes()
    with pytest.raises(errors.StoreUnavailable):
        fence.allow_writes(
            confirm=fence.block_writes
        )  # as if paused after confirming, while the server is fenced again
    assert not writes()
    fence.allow_writes()
    wait_until(writes)

    with closing(psycopg2.connect(url)) as person, person.cursor() as cursor:
        person.autocommit = True
        cursor.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        cursor.execute("SELECT pg_reload_conf()")
        wait_until(lambda: not writes())
        fence.allow_writes()
        assert not writes(), "an administrator's setting is left in place"
