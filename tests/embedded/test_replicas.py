"""PostgreSQL replicas are added and removed under write load, and an interrupted change is completed later.

This file has its own server, because the tests stop and start it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg2
import pytest

from tests.support.children import DONE, GO, Child
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.postgres import EmbeddedPostgres
from tiering.embedded.processes import find_server, is_running

SLOTS = "SELECT slot_name FROM pg_replication_slots ORDER BY 1"
NUMBERS = "SELECT number FROM written ORDER BY 1"


@pytest.fixture(scope="module")
def running(stack_directory: Path) -> Iterator[Stack]:
    with Stack(stack_directory / "replicated", services={"postgres"}) as stack:
        with stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
            cursor.execute("CREATE TABLE written (number bigint PRIMARY KEY)")
        yield stack


@pytest.fixture(autouse=True)
def none_left(running: Stack) -> Iterator[None]:
    yield
    running.set_replicas(0)


def query(server: EmbeddedPostgres, statement: str) -> list[Any]:
    with server.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return [value for (value,) in cursor.fetchall()]


@contextmanager
def writing(stack: Stack) -> Iterator[list[int]]:
    """Insert rows continuously during the block; yield the list of acknowledged ones."""
    acknowledged = query(stack.postgres, NUMBERS)
    until = threading.Event()
    problems = list[Exception]()

    def write() -> None:
        try:
            with stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
                while not until.wait(0.01):
                    number = len(acknowledged)
                    cursor.execute("INSERT INTO written VALUES (%s)", (number,))
                    acknowledged.append(number)
        except psycopg2.Error as exc:
            problems.append(exc)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield acknowledged
    finally:
        until.set()
        writer.join()
    assert not problems


@pytest.mark.slow
def test_replicas_are_added_and_removed_under_write_load(running: Stack) -> None:
    with writing(running) as acknowledged:
        before = len(acknowledged)
        running.set_replicas(2)
        assert running.replicas.are_settled()
        assert query(running.postgres, SLOTS) == ["tiering_replica_1", "tiering_replica_2"]
        assert None not in running.status().values()
        first, second = running.replicas.list_configured()
        running.set_replicas(1)
        assert query(running.postgres, SLOTS) == ["tiering_replica_1"], "a leftover slot would fill the disk with WAL"
        assert find_server(running.directory / second.name) is None
        assert not list(running.directory.glob("replica-2*"))
        assert len(acknowledged) > before, "writes went on"
    assert query(running.postgres, NUMBERS) == acknowledged
    wait_until(lambda: query(first, NUMBERS) == acknowledged, "the other one has all of it")
    with pytest.raises(psycopg2.errors.ReadOnlySqlTransaction):
        query(first, "INSERT INTO written VALUES (-1) RETURNING number")


@pytest.mark.slow
def test_replicas_stop_and_restart_with_the_stack(running: Stack) -> None:
    running.set_replicas(1)
    (replica,) = running.replicas.list_configured()
    running.down()
    assert find_server(running.directory / replica.name) is None
    running.up()
    with writing(running) as acknowledged:
        running.kill("replica-1")
        assert running.status()["replica-1"] is None
        assert not running.replicas.are_settled()
    running.up()
    wait_until(lambda: query(replica, NUMBERS) == acknowledged)
    running.change_secret("postgres", lambda: None)
    running.restart("replica-1")
    assert running.replicas.are_settled(), "it knows the new password"


@pytest.mark.slow
def test_replica_without_its_slot_is_rebuilt(running: Stack) -> None:
    running.set_replicas(1)
    (replica,) = running.replicas.list_configured()
    running.stop("replica-1")
    replica.drop_slot()
    with writing(running) as acknowledged:
        running.up()
    assert query(running.postgres, SLOTS) == [replica.slot]
    wait_until(lambda: query(replica, NUMBERS) == acknowledged)


def _change(line: Any, directory: Path, count: int) -> None:
    line.send(GO)
    Stack(directory, services={"postgres"}).set_replicas(count)
    line.send(DONE)


def _slots(stack: Stack) -> int:
    return len(query(stack.postgres, SLOTS))


ADDED: dict[str, Callable[[Stack], object]] = {
    "slot": _slots,
    "copying": lambda stack: list(stack.directory.glob("replica-1.*.new/base")),
    "copied": lambda stack: (stack.directory / "replica-1").exists(),
    "started": lambda stack: find_server(stack.directory / "replica-1"),
}
REMOVED: dict[str, Callable[[Stack], object]] = {
    "noted": lambda stack: stack.replicas.count == 0,
    "stopped": lambda stack: not find_server(stack.directory / "replica-1"),
    "slot": lambda stack: not _slots(stack),
}


@pytest.mark.slow
@pytest.mark.parametrize("moment", ADDED)
def test_kill_while_adding_a_replica(running: Stack, moment: str) -> None:
    child = Child(_change, running.directory, 1)
    assert child.hear() == GO
    wait_until(lambda: ADDED[moment](running))
    child.kill()
    with writing(running) as acknowledged:
        running.up()
    assert running.replicas.are_settled()
    assert _slots(running) == 1
    (replica,) = running.replicas.list_configured()
    wait_until(lambda: query(replica, NUMBERS) == acknowledged)
    assert not list(running.directory.glob("replica-1.*"))


@pytest.mark.slow
@pytest.mark.parametrize("moment", REMOVED)
def test_kill_while_removing_a_replica(running: Stack, moment: str) -> None:
    running.set_replicas(1)
    server = running.state.process("replica-1")
    child = Child(_change, running.directory, 0)
    assert child.hear() == GO
    wait_until(lambda: REMOVED[moment](running))
    child.kill()
    running.up()
    assert running.replicas.are_settled()
    assert not is_running(server)
    assert not _slots(running)
    assert not list(running.directory.glob("replica-*"))
    assert "replica-1" not in running.status()
