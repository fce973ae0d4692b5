"""Run a command in a process that is killed, or overtaken by another operation, just before its n-th change.

The process reaches each server through a relay that dies with it, so the request at which it dies is never sent. A
change is the commit of a PostgreSQL transaction that has written, a MongoDB write, or an S3 request that is no read.
"""

from __future__ import annotations

import multiprocessing
import re
import signal
import socket
import sys
import threading
from contextlib import suppress
from contextvars import Context
from functools import partial
from urllib.parse import urlsplit

from tests.support.fakes import Tripwire
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.lifecycle import document_effects, table_effects  # noqa: F401 - or each fork would import them

SERVERS = ("hot_pg_url", "hot_mongo_url", "s3_url", "azure_connection_string")
PAUSE_SECONDS_MAX = 5
_PAUSED = "paused"
_SQL_WRITE = re.compile(rb"\b(INSERT INTO|UPDATE \S+ (\w+ )?SET|DELETE FROM|ALTER TABLE|DROP TABLE|FROM STDIN)\b")
_CHANGE = re.compile(
    rb"^(PUT|POST|DELETE) /|[\x02\x10](insert|update|delete|drop|renameCollection|commitTransaction)\0"
)


def run_killed(world, words, change):
    """Return None if the command was killed, and otherwise its result."""
    return _run_forked(world, words, change)[0]


def run_overtaken(world, words, change, other):
    """Pause a command before a change, call `other`, and return the command's result.

    If `other` waits for a lock that the command holds, both go on. If the command has fewer changes, it is not called.
    """
    return _run_forked(world, words, change, other)[0]


def count_changes(world, words):
    """Run a command that must succeed, and return the number of its changes."""
    result, count = _run_forked(world, words, None)
    assert result.code == 0, result.err
    return count


def _run_forked(world, words, change, other=None):
    # A fork has the imports and the compiled kernels already. The relays' ports give it connections of its own.
    forks = multiprocessing.get_context("fork")
    results, theirs = forks.Pipe(duplex=False)
    resumed = forks.Event() if other else None
    process = forks.Process(target=_run, args=(world, words, change, theirs, resumed))
    process.start()
    theirs.close()
    try:
        message = results.recv()
        if message == _PAUSED:
            _overtake(other, resumed)
            message = results.recv()
        return message
    except EOFError:
        process.join()
        assert process.exitcode == -signal.SIGKILL, f"tiering {words} crashed"
        _end_transactions(world)
        return None, change
    finally:
        process.join()


def _overtake(other, resumed):
    # Each order of the two is valid, so the timer decides only which one is tested.
    timer = threading.Timer(PAUSE_SECONDS_MAX, resumed.set)
    timer.start()
    try:
        other()
    finally:
        timer.cancel()
        resumed.set()


def _run(world, words, change, results, resumed):
    def pause():
        results.send(_PAUSED)
        resumed.wait()

    wire = Tripwire(pause) if resumed else Tripwire()
    wire.arm(change)
    settings = (world.site.directory / ".env").read_text()
    if "TIERING_LAKE=" in settings:
        sys.addaudithook(partial(_count_file_change, wire))
    for name in filter(lambda name: f"TIERING_{name.upper()}=" in settings, SERVERS):
        port = urlsplit(world.site.setting(name).rpartition("BlobEndpoint=")[2]).port
        settings = re.sub(rf"(?<=127\.0\.0\.1:){port}\b", str(_start_relay(port, wire)), settings)
    site = Installation(world.directory / "killed")
    site.directory.mkdir(exist_ok=True)
    (site.directory / ".env").write_text(settings)
    result = Context().run(site.tiering, *words)  # an empty context does not have the parent's connections
    results.send((result, len(wire.calls)))


def _count_file_change(wire, event, arguments):
    if event == "os.link" or (event == "os.remove" and str(arguments[0]).endswith(".parquet")):
        wire.enter(event)


def _start_relay(port, wire):
    """Forward connections to a local port, and return the relay's own port."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept():
        while True:
            client = listener.accept()[0]
            server = socket.create_connection(("127.0.0.1", port))
            threading.Thread(target=_forward, args=(client, server, wire), daemon=True).start()
            threading.Thread(target=_forward, args=(server, client, None), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]


def _forward(source, sink, wire):
    has_written = False
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            has_written |= bool(_SQL_WRITE.search(data))
            if wire and (_CHANGE.search(data) or (has_written and data.endswith(b"COMMIT\0"))):
                has_written = False
                wire.enter("change")
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


def _end_transactions(world):
    """Wait until PostgreSQL has noticed the kill, and abort what MongoDB would keep open for another 90 seconds."""
    others = """SELECT pid FROM pg_stat_activity
                WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() AND datname = current_database()
                  AND application_name = 'tiering' AND pid IN (SELECT pid FROM pg_locks)"""
    for database in ("hot", "warm"):
        wait_until(lambda database=database: not world.site.sql(others, database=database), "its sessions have ended")
    admin = world.mongo("hot").client.admin
    open_transactions = [{"$currentOp": {"allUsers": True}}, {"$match": {"transaction": {"$exists": True}}}]
    if sessions := [{"id": found["lsid"]["id"]} for found in admin.aggregate(open_transactions)]:
        admin.command("killSessions", sessions)
