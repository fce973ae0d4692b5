"""The WAL archiver neither weakens the owner's synchronous replication, nor delays a restart, nor fills a disk."""

import os
import signal
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import KEY, SOURCE, lsn, open_world
from tests.support.setups.postgres_cluster import postgres_cluster
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import merge_spans
from tiering.backup.postgres.wal.archive import STORE
from tiering.backup.postgres.wal.members import advance_standby_slots
from tiering.backup.postgres.wal.slot import release_slot
from tiering.backup.postgres.wal.stream import WalReceiver
from tiering.backup.stores.postgres.base_backup import open_base_backup
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import WalStream
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.errors import TransientError

pytestmark = pytest.mark.slow

WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
REPORTED = "SELECT FROM pg_stat_replication WHERE application_name = 'tiering' AND write_lsn >= %s"


@pytest.fixture(scope="module")
def server():
    with tempfile.TemporaryDirectory(prefix="tiering-cluster-") as name:
        directory = Path(name)
        directory.chmod(0o711)
        with open_world(directory, DirectoryObjects(directory)) as opened:
            yield opened


@pytest.fixture
def world(server, tmp_path):
    """The server without a slot, and with a new vault."""
    (tmp_path / "objects").mkdir()
    (tmp_path / "bucket").symlink_to("objects")
    server.catalogue = Catalogue(Vault(DirectoryObjects(tmp_path / "bucket"), Keyring(KEY)))
    wait_until(lambda: not server.execute("SELECT FROM pg_replication_slots WHERE active AND slot_name = 'tiering'"))
    WalServer(server.url).drop_slot("tiering")
    server.execute("TRUNCATE entries; SELECT pg_switch_wal()")
    server.execute("CHECKPOINT")
    yield server
    set_standbys(server, "")


def set_standbys(world, names):
    world.execute("ALTER SYSTEM SET synchronous_standby_names = %s", names)
    world.execute("SELECT pg_reload_conf()")
    wait_until(lambda: world.execute("SHOW synchronous_standby_names") == [(names,)])
    for _ in range(2):  # commits wait only when the checkpointer has read the setting
        world.execute("CHECKPOINT")


def await_report(world):
    """Wait until the archiver has reported all the WAL so far."""
    [(lsn,)] = world.execute("SELECT pg_current_wal_flush_lsn()")
    wait_until(lambda: world.execute(REPORTED, lsn))


@contextmanager
def pending_commit(world):
    """Yield the future of a commit once it waits for a standby, or has ended."""
    with ThreadPoolExecutor(1) as pool:
        commit = pool.submit(world.insert, 0, 1)
        try:
            wait_until(lambda: commit.done() or world.execute(WAITING))
            yield commit
        finally:
            set_standbys(world, "")


@contextmanager
def bucket_outage(directory):
    def lead_to(target):
        (directory / "link").symlink_to(target)
        (directory / "link").replace(directory / "bucket")

    lead_to("bucket")  # a loop
    try:
        yield
    finally:
        lead_to("objects")


def shut_down(world):
    """Request a fast shutdown, and never force it."""
    lock = world.data / "postmaster.pid"
    os.kill(int(lock.read_text().split()[0]), signal.SIGINT)
    wait_until(lambda: not lock.exists(), "PostgreSQL has stopped")


def archived_spans(world, receiver):
    return merge_spans(world.catalogue.covered_ranges(STORE, SOURCE, receiver.incarnation))[1]


@pytest.mark.parametrize("names_before", ["*", "", "tiering"])
def test_the_archiver_does_not_satisfy_a_wildcard(world, names_before):
    set_standbys(world, names_before)
    with world.streaming():
        await_report(world)
        set_standbys(world, "*")
        with pending_commit(world):
            await_report(world)
            assert world.execute(WAITING)
            assert world.execute("SELECT DISTINCT sync_state FROM pg_stat_replication") == [("async",)]


def test_a_commit_that_waits_for_a_lost_standby_is_released_only_by_the_archivers_name(world):
    """Patroni's strict mode replaces the name of a lost standby by `*`."""
    set_standbys(world, "west")
    with world.streaming(), pending_commit(world) as commit:
        await_report(world)
        set_standbys(world, "*")
        await_report(world)
        assert world.execute(WAITING)

        set_standbys(world, "west, tiering")
        wait_until(commit.done)


def test_under_a_wildcard_the_slot_follows_the_archive(world):
    set_standbys(world, "*")
    slots = WalServer(world.url)
    with world.streaming() as receiver:
        for _ in range(2):
            slots.write_empty_commit()
            segment_end = slots.switch_segment()
            wait_until(lambda: slots.slot("tiering").restart >= segment_end)  # noqa: B023
        restart = slots.slot("tiering").restart
        [(_, archived_end)] = archived_spans(world, receiver)
    assert restart <= archived_end


def test_the_archiver_resumes_without_a_wait_if_its_second_connection_is_ended(world):
    set_standbys(world, "tiering")
    world.told.clear()
    with world.streaming():
        await_report(world)
        world.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'tiering watch'")
        wait_until(lambda: world.told)
        world.insert(0, 1)
    assert "shutting down" not in world.told[0]


def test_a_slot_that_is_still_in_use_is_a_transient_error(world):
    with world.streaming() as receiver, closing(WalStream(world.url, "tiering")) as second:
        with pytest.raises(TransientError):
            WalServer(world.url).advance_slot("tiering", receiver.progress.stored)
        with pytest.raises(TransientError):
            second.start("tiering", receiver.progress.stored, 1)


def test_postgres_restarts_while_the_bucket_is_away(world, tmp_path):
    with world.streaming() as receiver:
        await_report(world)
        with bucket_outage(tmp_path):
            unstored_lsn = lsn(world.insert(0, 20)[0])
            shut_down(world)
            world.stack.restart("postgres")
            assert WalServer(world.url).slot("tiering").restart < unstored_lsn
        world.await_stored(receiver)
    assert len(archived_spans(world, receiver)) == 1


def test_postgres_restarts_beside_a_frozen_archiver_and_backup(world):
    with closing(WalStream(world.url, "tiering")) as stream, open_base_backup(world.url, "suspended"):
        world.execute("ALTER SYSTEM SET wal_sender_timeout = 0")
        world.execute("SELECT pg_reload_conf()")
        stream.start(None, stream.identify().flushed, 1)
        shut_down(world)
    world.stack.restart("postgres")
    assert world.insert(0, 1)


def test_the_slot_on_a_standby_is_advanced_and_finally_dropped(world):
    world.stack.set_replicas(1)
    [(replica,)] = world.execute("SHOW tiering.replicas")
    standby_address = "127.0.0.1:" + replica.partition(":")[2]
    primary_address = f"127.0.0.1:{world.stack.port('postgres')}"
    url = world.url.get_secret_value()
    both = SecretStr(
        url.replace(primary_address, f"{standby_address},{primary_address}") + "?target_session_attrs=read-write"
    )
    standby = WalServer(SecretStr(url.replace(primary_address, standby_address)))
    left_at = standby.create_slot("tiering").restart
    with world.streaming() as receiver:
        stored_lsn = lsn(world.insert(0, 1)[0])
        await_report(world)
        advance_standby_slots(both, "tiering", "another cluster", stored_lsn)
        assert standby.slot("tiering").restart == left_at

        def is_advanced():
            assert advance_standby_slots(both, "tiering", receiver.incarnation, stored_lsn) == []
            return standby.slot("tiering").restart == stored_lsn

        wait_until(is_advanced)

    list(release_slot(world.catalogue, both, SOURCE))
    assert standby.slot("tiering") is None

    world.stack.set_replicas(0)
    [problem] = advance_standby_slots(both, "tiering", receiver.incarnation, stored_lsn)
    assert standby_address in problem


def test_a_slot_that_is_missing_or_not_ours_is_not_dropped(world):
    assert list(release_slot(world.catalogue, world.url, SOURCE)) == []

    WalServer(world.url).create_slot("tiering")
    list(release_slot(world.catalogue, world.url, SOURCE))
    assert WalServer(world.url).slot("tiering")

    with world.streaming():
        await_report(world)
        [message] = release_slot(world.catalogue, world.url, SOURCE)
    assert "in use by another archiver" in message


def test_a_promoted_standby_fills_the_gaps_that_the_lost_primary_left_in_the_archive():
    with postgres_cluster() as cluster, tempfile.TemporaryDirectory() as directory:
        objects = DirectoryObjects(Path(directory))
        catalogue = Catalogue(Vault(objects, Keyring(KEY)))
        told = []

        def archive_until_now(port):
            """Archive a new table, in at least one new range."""
            url = SecretStr(cluster.member_url(port, "admin"))
            receiver = WalReceiver(catalogue, url, SOURCE, report=told.append)
            stop = threading.Event()
            with ThreadPoolExecutor() as pool:
                running = pool.submit(receiver.run, stop)
                try:
                    wait_until(lambda: receiver.is_streaming or running.done())
                    cluster.sql(port, "CREATE TABLE filler (); DROP TABLE filler")
                    flushed = WalServer(url).flush_lsn()
                    wait_until(lambda: receiver.progress.stored >= flushed or running.done())
                finally:
                    stop.set()
            running.result()
            return merge_spans(catalogue.covered_ranges(STORE, SOURCE, receiver.incarnation))[1]

        for _ in range(3):
            [(begins, ends)] = archive_until_now(cluster.primary)
        unmirrored = catalogue.logs(STORE, SOURCE)[-2]
        catalogue.vault.discard([unmirrored.stored.name])
        cluster.await_replay()
        cluster.fail_over()

        [(new_begins, new_ends)] = archive_until_now(cluster.primary)

        assert (new_begins, new_ends >= ends) == (begins, True), told
