"""Replicas of the stack's PostgreSQL come and go while it takes writes, and whatever was cut off is ended later.

One server for this file, its own: it is stopped and started.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg2
import pytest

from tests.children import DONE, GO, Child
from tests.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.postgres import Postgres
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


def ask(server: Postgres, statement: str) -> list[Any]:
    with server.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return [value for (value,) in cursor.fetchall()]


@contextmanager
def writing(stack: Stack) -> Iterator[list[int]]:
    """Write one row after another meanwhile; yield those that were acknowledged."""
    told = ask(stack.postgres, NUMBERS)
    until, problems = threading.Event(), list[Exception]()

    def write() -> None:
        try:
            with stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
                while not until.is_set():
                    number = len(told)
                    cursor.execute("INSERT INTO written VALUES (%s)", (number,))
                    told.append(number)
        except psycopg2.Error as exc:
            problems.append(exc)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield told
    finally:
        until.set()
        writer.join()
    assert not problems


def test_they_come_and_go_under_writes(running: Stack) -> None:
    with writing(running) as told:
        before = len(told)
        running.set_replicas(2)
        assert running.replicas.are_settled()
        assert ask(running.postgres, SLOTS) == ["tiering_replica_1", "tiering_replica_2"]
        assert None not in running.status().values()
        first, second = running.replicas.wanted()
        running.set_replicas(1)
        assert ask(running.postgres, SLOTS) == ["tiering_replica_1"], "else the log would fill the disk"
        assert find_server(running.directory / second.name) is None
        assert not list(running.directory.glob("replica-2*"))
        assert len(told) > before, "writes went on"
    assert ask(running.postgres, NUMBERS) == told
    wait_until(lambda: ask(first, NUMBERS) == told, "the other one has all of it")
    with pytest.raises(psycopg2.errors.ReadOnlySqlTransaction):
        ask(first, "INSERT INTO written VALUES (-1) RETURNING number")


@pytest.mark.slow
def test_they_come_back_with_the_stack_and_go_with_it(running: Stack) -> None:
    running.set_replicas(1)
    (replica,) = running.replicas.wanted()
    running.down()
    assert find_server(running.directory / replica.name) is None
    running.up()
    with writing(running) as told:
        running.kill("replica-1")
        assert running.status()["replica-1"] is None
        assert not running.replicas.are_settled()
    running.up()
    wait_until(lambda: ask(replica, NUMBERS) == told)
    running.change_secret("postgres", lambda: None)
    running.restart("replica-1")
    assert running.replicas.are_settled(), "it knows the new password"


@pytest.mark.slow
def test_a_replica_without_its_slot_is_copied_anew(running: Stack) -> None:
    running.set_replicas(1)
    (replica,) = running.replicas.wanted()
    running.stop("replica-1")
    replica.drop_slot()
    with writing(running) as told:
        running.up()
    assert ask(running.postgres, SLOTS) == [replica.slot]
    wait_until(lambda: ask(replica, NUMBERS) == told)


def _change(line: Any, directory: Path, count: int) -> None:
    line.send(GO)
    Stack(directory, services={"postgres"}).set_replicas(count)
    line.send(DONE)


def _slots(stack: Stack) -> int:
    return len(ask(stack.postgres, SLOTS))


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
def test_killed_while_one_comes(running: Stack, moment: str) -> None:
    child = Child(_change, running.directory, 1)
    assert child.hear() == GO
    wait_until(lambda: ADDED[moment](running))
    child.kill()
    with writing(running) as told:
        running.up()
    assert running.replicas.are_settled()
    assert _slots(running) == 1
    (replica,) = running.replicas.wanted()
    wait_until(lambda: ask(replica, NUMBERS) == told)
    assert not list(running.directory.glob("replica-1.*"))


@pytest.mark.slow
@pytest.mark.parametrize("moment", REMOVED)
def test_killed_while_one_goes(running: Stack, moment: str) -> None:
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
