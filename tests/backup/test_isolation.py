"""A restored PostgreSQL touches nothing that the original server uses: tablespaces, publishers, archives and paths."""

from __future__ import annotations

import hashlib
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import (
    DATABASE,
    SOURCE,
    ArchivedPostgres,
    drop_spare_databases,
    open_world,
    query,
)
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.interface import RestoreRequest
from tiering.backup.postgres.wal.fetch import fetch_wal_file
from tiering.backup.stores.postgres.wal import WalServer
from tiering.embedded import Stack
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, chown_to_nobody, is_running, spawn, stop_process
from tiering.model.backup import lsn_number

SEGMENT_BYTES = 16 << 20
PAGE_BYTES = 8192
BALANCES = "SELECT count(*), sum(balance) FROM accounts"


@contextmanager
def own_server() -> Iterator[ArchivedPostgres]:
    with tempfile.TemporaryDirectory(prefix="tiering-iso-") as name:
        directory = Path(name)
        directory.chmod(0o711)
        with open_world(directory, DirectoryObjects(new_directory(directory / "bucket"))) as opened:
            yield opened


@pytest.fixture
def world() -> Iterator[ArchivedPostgres]:
    with own_server() as opened:
        yield opened


@pytest.fixture
def ground(world: ArchivedPostgres) -> Path:
    return world.stack.directory.parent


@pytest.fixture(scope="module")
def tablespace() -> Iterator[tuple[ArchivedPostgres, datetime, str]]:
    """A server with a tablespace from after its backup, the time of `fill_tablespace`, and that WAL segment."""
    with own_server() as world:
        drop_spare_databases(world.stack)
        with world.streaming() as receiver:
            world.backup()
            at = fill_tablespace(world, world.stack.directory.parent / "big")
            segment = str(world.execute("SELECT pg_walfile_name(pg_current_wal_lsn())")[0][0])
            world.await_stored(receiver)
        yield world, at, segment


def new_directory(path: Path) -> Path:
    path.mkdir(parents=True)
    chown_to_nobody([path])
    return path


@contextmanager
def started(world: ArchivedPostgres, data: Path) -> Iterator[str]:
    """Start a restored directory as the guide does, with only another port, and yield its URL."""
    chown_to_nobody([data, *data.rglob("*")])
    port = choose_port(set())
    log = data.with_suffix(".log")
    words = [world.stack.postgres.bin / "postgres", "-D", data, "-p", str(port)]
    process = spawn(ServerCommand("copy", words, log, bare_environment(data), data, unprivileged=True))
    url = f"{world.url.get_secret_value()}?port={port}"

    def is_open() -> bool:
        assert is_running(process), log.read_text()
        with suppress(psycopg2.OperationalError):
            return query(url, "SELECT pg_is_in_recovery()") == [(False,)]
        return False

    try:
        wait_until(is_open, "the restored server accepts connections")
        yield url
    finally:
        stop_process(process, signal.SIGINT, 60.0)


def side_copy(world: ArchivedPostgres, into: Path, to: str = "latest") -> str:
    return str(world.backups.restore(RestoreRequest(to, str(into), datetime.now(UTC), is_side_copy=True)))


def digests(directory: Path) -> dict[Path, str]:
    return {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in directory.rglob("*") if file.is_file()}


def fill_tablespace(world: ArchivedPostgres, location: Path) -> datetime:
    """Create a tablespace with a table, and return a time at which its balances were 100. Afterwards they are 200."""
    world.execute(f"CREATE TABLESPACE big LOCATION '{new_directory(location)}'")
    world.execute("CREATE TABLE accounts (id int, balance int) TABLESPACE big")
    world.execute("INSERT INTO accounts SELECT n, 100 FROM generate_series(1, 1000) n")
    at = world.insert(0, 1)[0].at
    world.execute("UPDATE accounts SET balance = 200")
    world.execute(BALANCES)
    world.execute("CHECKPOINT")
    return at


def test_a_tablespace_created_after_the_backup_is_restored_inside_the_directory(
    tablespace: tuple[ArchivedPostgres, datetime, str],
) -> None:
    world, at, _ = tablespace
    ground = world.stack.directory.parent
    before = digests(ground / "big")

    with world.backups.restore_to_scratch(at) as drilled:
        assert not world.backups.check(drilled)
    assert digests(ground / "big") == before

    summary = side_copy(world, ground / "copy", at.isoformat())
    with started(world, ground / "copy") as url:
        assert query(url, BALANCES) == [(1000, 100_000)]
    assert digests(ground / "big") == before
    assert f"the tablespace at {ground / 'big'} is restored in pg_tblspc" in summary


@pytest.mark.slow
def test_a_recovered_primary_has_the_tablespace_and_can_be_restored_again(
    world: ArchivedPostgres, ground: Path
) -> None:
    """The record spans two segments, and the new timeline repeats only the second."""
    location = ground / ("long" * 50) / ("name" * 30)
    with world.streaming() as receiver:
        world.backup()
        world.execute(f"CREATE TABLESPACE probe LOCATION '{new_directory(ground / 'probe')}'")
        world.execute("DROP TABLESPACE probe")
        # Otherwise a checkpoint can remove the first segment before pg_waldump reads it.
        world.execute("SELECT pg_create_physical_replication_slot('waldump', true)")
        advance_to_end_of_segment(world, 500)
        fill_tablespace(world, location)
        world.await_stored(receiver)
        assert any(lsn % SEGMENT_BYTES > SEGMENT_BYTES - len(str(location)) for lsn in creations(world))
    world.lose()
    before = digests(location)

    world.come_back()
    with world.streaming() as receiver:
        world.execute("UPDATE accounts SET balance = 300")
        world.await_stored(receiver)
    world.stack.kill("postgres")
    world.stack.restart("postgres")
    assert world.execute(BALANCES) == [(1000, 300_000)]
    side_copy(world, ground / "copy")
    with started(world, ground / "copy") as url:
        assert query(url, BALANCES) == [(1000, 300_000)]
    assert digests(location) == before


def advance_to_end_of_segment(world: ArchivedPostgres, left_bytes: int) -> None:
    while True:
        position = lsn_number(str(world.execute("SELECT pg_current_wal_insert_lsn()::text")[0][0]))
        excess = -position % SEGMENT_BYTES - left_bytes
        if 0 <= excess < 64:
            return
        size = excess * 9 // 10 - 56 if excess > 0 else PAGE_BYTES
        world.execute("SELECT pg_logical_emit_message(false, 'x', repeat('x', %s))", max(0, size))


def creations(world: ArchivedPostgres) -> list[int]:
    """Ask pg_waldump where the CREATE TABLESPACE records of the last two segments are."""
    last = str(world.execute("SELECT pg_walfile_name(pg_current_wal_lsn())")[0][0])
    words = [world.tools.program("pg_waldump"), "-p", world.data / "pg_wal", "-r", "Tablespace"]
    output = subprocess.run([*words, f"{int(last, 16) - 1:024X}", last], capture_output=True, text=True, check=False)
    lines = [line for line in output.stdout.splitlines() if "CREATE" in line]
    return [lsn_number(line.partition("lsn: ")[2].partition(",")[0]) for line in lines]


def test_restore_command_refuses_wal_that_links_to_a_tablespace_in_use(
    tablespace: tuple[ArchivedPostgres, datetime, str],
) -> None:
    world, _, name = tablespace
    ground = world.stack.directory.parent
    standby = new_directory(ground / "standby" / "pg_wal")

    with pytest.raises(errors.PermanentError, match=f"creates tablespace .* in {ground / 'big'}"):
        fetch_wal_file(world.catalogue, SOURCE, name, standby / "RECOVERYXLOG")
    assert not list(standby.iterdir())
    assert fetch_wal_file(world.catalogue, SOURCE, name, world.data / "pg_wal" / "RECOVERYXLOG"), (
        "the tablespace is its own"
    )
    world.stack.kill("postgres")
    shutil.rmtree(ground / "big")
    new_directory(ground / "big")  # as on another machine
    assert fetch_wal_file(world.catalogue, SOURCE, name, standby / "RECOVERYXLOG")


@pytest.mark.slow
def test_only_a_server_that_replaces_the_primary_runs_its_subscriptions(world: ArchivedPostgres, ground: Path) -> None:
    with Stack(ground / "publisher", services={"postgres"}) as other:
        publisher = other.postgres.url(DATABASE)
        query(publisher, "ALTER SYSTEM SET wal_level = logical")
        other.kill("postgres")
        other.restart("postgres")
        query(publisher, "CREATE TABLE public.feed (id int PRIMARY KEY); CREATE PUBLICATION feed FOR TABLE public.feed")
        world.execute("CREATE TABLE public.feed (id int PRIMARY KEY)")
        world.execute(f"CREATE SUBSCRIPTION feed CONNECTION '{publisher}' PUBLICATION feed WITH (copy_data = false)")

        def publish(first: int, last: int) -> None:
            query(publisher, f"INSERT INTO public.feed SELECT generate_series({first}, {last})")

        def await_row(url: str, row: int) -> None:
            wait_until(lambda: query(url, f"SELECT 1 FROM public.feed WHERE id = {row}"), f"row {row} has arrived")

        world.backup()
        world.stack.kill("postgres")
        side_copy(world, ground / "copy")
        with started(world, ground / "copy") as url:
            publish(1, 100)
            workers = "SELECT backend_type FROM pg_stat_activity WHERE backend_type LIKE 'logical replication%'"
            assert query(url, workers) == []
            world.stack.restart("postgres")
            publish(101, 101)
            await_row(world.url.get_secret_value(), 101)
            assert world.execute("SELECT count(*) FROM public.feed") == [(101,)]
            assert query(url, "SELECT count(*) FROM public.feed") == [(0,)]
            world.lose()
            world.backups.make_primary(SecretStr(url))
        new_directory(world.data)  # for the socket, which is in the original's place again
        with started(world, ground / "copy") as url:
            publish(102, 102)
            await_row(url, 102)
        world.data.rmdir()
        world.come_back()
        publish(103, 103)
        await_row(world.url.get_secret_value(), 103)


@pytest.mark.slow
def test_paths_and_commands_of_the_original_configuration_are_not_used(world: ArchivedPostgres, ground: Path) -> None:
    drop_spare_databases(world.stack)
    outside = new_directory(ground / "outside")
    (ground / "site.conf").write_text(f"data_directory = '{world.data}'\n")
    with (world.data / "postgresql.conf").open("a") as file:
        file.write(f"Data_Directory '{world.data}'\ninclude '{ground / 'site.conf'}'\n")
    for setting in (
        "logging_collector = on",
        f"log_directory = '{outside}'",
        f"external_pid_file = '{outside}/pid'",
        f"unix_socket_directories = '{outside}', '{world.data}'",
        f"recovery_end_command = 'touch {outside}/ended'",
        f"archive_cleanup_command = 'touch {outside}/cleaned'",
    ):
        world.execute(f"ALTER SYSTEM SET {setting}")
    world.backups.prove(world.backup(), datetime.now(UTC))
    side_copy(world, ground / "copy")

    with started(world, ground / "copy") as url:
        assert query(url, "SHOW data_directory") == [(str(ground / "copy"),)]
        assert not list(outside.iterdir())
        world.backups.make_primary(SecretStr(url))
        assert not WalServer(SecretStr(url)).is_side_copy()
    assert (ground / "site.conf").read_text() == f"data_directory = '{world.data}'\n"
    world.stack.kill("postgres")
    with started(world, ground / "copy") as url:
        assert {"pid", f".s.PGSQL.{url.rpartition('=')[2]}"} < {file.name for file in outside.iterdir()}
