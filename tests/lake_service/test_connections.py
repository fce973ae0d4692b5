"""The lake service's login, TLS, cancellation, limits and restart."""

import multiprocessing
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import psycopg2
import pytest
from cryptography.hazmat.primitives.serialization import NoEncryption

from tests.lake_service.fuzz import DECLARE, STARTUP, bind, mutate
from tests.lake_service.slices import FILES, POLICY
from tests.support.seeds import choose_seed
from tests.support.wait import wait_until
from tiering.lake_service.plan import wire
from tiering.lake_service.service import LakeService
from tiering.lake_service.tls import self_signed_pem
from tiering.stores.postgres.lake_server import SERVER, LakeEndpoint, ensure_server, read_server_options

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")]
COUNT = "SELECT count(id) FROM slice.cold"


def connect(service):
    return socket.create_connection((service.endpoint.host, service.endpoint.port), timeout=120)


def exchange(client, content):
    """Send bytes, and return all that comes until the service closes the connection."""
    reply = b""
    with client, suppress(ConnectionError):
        client.settimeout(120)
        client.sendall(content)
        with suppress(OSError):
            client.shutdown(socket.SHUT_WR)
        while piece := client.recv(1 << 16):
            reply += piece
    return reply


def socket_of(cursor):
    return socket.socket(fileno=socket.dup(cursor.connection.fileno()))


def cancel(cursor):
    """Cancel from another process: psycopg2 holds the GIL while it waits for the service, which runs in this one."""
    child = multiprocessing.get_context("fork").Process(target=cursor.connection.cancel)
    child.start()
    try:
        wait_until(lambda: not child.is_alive())
    finally:
        child.kill()


def declare(table, cursor, name="c1"):
    statement = f'DECLARE {name} CURSOR FOR\nSELECT f1 FROM t."0_2000000000" WHERE ((files <> %s::text))'
    cursor.execute(statement, table.sql(f"SELECT {FILES}")[0])


def test_only_the_present_password_logs_in(table):
    with table.served() as service:
        table.sql(f"ALTER USER MAPPING FOR CURRENT_USER SERVER {SERVER} OPTIONS (SET password 'rotated')")
        with pytest.raises(psycopg2.OperationalError, match="authentication failed"), table.direct(service):
            pass
        assert b"08P01" in exchange(connect(service), wire.message(b"", STARTUP) + b"Q")
        assert service.counts["connections"] == 0
        assert table.sql(COUNT) == [(2500,)]
        assert len(service.log) == 1


def test_tls_needs_no_certificate_and_is_required_with_one(table, tmp_path):
    elsewhere = table.settings.model_copy(update={"lake_service_address": "lake.example:1"})
    assert LakeEndpoint.from_settings(elsewhere) == LakeEndpoint("lake.example", 1, requires_tls=True)
    with table.served() as service, table.session() as cursor:
        ensure_server(cursor.connection, replace(service.endpoint, requires_tls=True))
        assert read_server_options(cursor.connection)["channel_binding"] == "require"
        table.assert_same()
    (file := tmp_path / "service.pem").write_bytes(self_signed_pem(NoEncryption()))
    with table.served(table.settings.model_copy(update={"lake_service_tls_file": file})) as service:
        assert table.sql(COUNT) == [(2500,)]
        with table.direct(service, sslmode="verify-ca", sslrootcert=file):
            assert b"TLS is required" in exchange(connect(service), wire.message(b"", STARTUP))


def test_a_cancelled_cursor_does_not_look_finished(table):
    with table.served() as service, table.direct(service) as cursor, ThreadPoolExecutor(1) as pool:
        declare(table, cursor)
        with table.session() as blocker:
            blocker.execute("BEGIN; LOCK tiering.unit")
            fetching = pool.submit(cursor.execute, "FETCH 9000 FROM c1")
            wait_until(lambda: service.counts["scans"])
            cancel(cursor)
        assert fetching.exception().pgcode == "57014"
        with pytest.raises(psycopg2.errors.InvalidCursorName):
            cursor.execute("FETCH 9000 FROM c1")
        declare(table, cursor)
        cancel(cursor)  # between two statements it has no effect
        for statement in ("FETCH 10 FROM c1", "MOVE BACKWARD ALL IN c1", "FETCH 9000 FROM c1"):
            cursor.execute(statement)
        assert cursor.rowcount == 2500


def test_a_reader_waits_its_turn_and_an_idle_transaction_gives_way(table):
    with table.served(readers=1) as service, table.session() as first, table.session() as second:
        second.execute(COUNT)
        first.execute("BEGIN; DECLARE a CURSOR FOR SELECT id FROM slice.cold; FETCH 1 FROM a")
        with pytest.raises(psycopg2.errors.QueryCanceled):
            second.execute(f"SET LOCAL statement_timeout = '2s'; {COUNT}")
        first.execute("CLOSE a")
        second.execute(COUNT)
        assert service.counts["connections"] == 2  # without an answer to its cancellation, it would reconnect


def test_readers_sessions_cursors_and_messages_are_limited(table):
    with (
        table.served(reader_bytes=1 << 13) as service,
        table.direct(service) as cursor,
        pytest.raises(psycopg2.errors.OutOfMemory),
    ):
        list(map(lambda number: declare(table, cursor, f"c{number}"), range(1, 10)))
    with table.served(readers=1, wait_seconds=0) as service, table.direct(service) as cursor:
        declare(table, cursor)
        cursor.execute("FETCH 1 FROM c1")
        assert table.refusal().startswith("53300")
        assert table.refusal("SELECT FROM slice.t WHERE files <> (SELECT repeat('x', 99999))").startswith("53300")
        assert b"54000" in exchange(socket_of(cursor), b"Q" + (9 << 20).to_bytes(4))
        assert b"54000" in exchange(connect(service), (1 << 20).to_bytes(4))
    with table.served(sessions=1) as service, table.direct(service):
        assert "too many sessions" in table.refusal()
    with table.served(sessions=1) as service, connect(service), connect(service):
        assert exchange(connect(service), wire.message(b"", STARTUP)) == b""
    with table.served(login_seconds=0.1) as service, connect(service) as silent:
        assert silent.recv(1) == b""


def test_damaged_messages_leave_it_serving(table):
    messages = {b"P": wire.strings("", DECLARE), b"B": bind(""), b"D": b"P\0", b"E": bytes(5), b"S": b""}
    messages[b"Q"] = wire.strings("FETCH 5 FROM c1")
    request = b"".join(map(wire.message, messages, messages.values(), strict=False))
    chance = random.Random(choose_seed())
    login = wire.message(b"", STARTUP) + wire.message(b"p", b"SCRAM-SHA-256\0\0\0\0\x09n,,n=,r=a")
    with table.served(readers=1) as service:
        for _ in range(100):
            exchange(connect(service), mutate(login, chance))
            with table.direct(service) as cursor:
                exchange(socket_of(cursor), mutate(request, chance))
        table.assert_same()


def test_it_starts_once_the_policy_needs_it_and_postgresql_reconnects(table, tmp_path):
    (policy := tmp_path / "policies.yaml").write_text(POLICY.replace(", cold_rows: read", ""))
    stop = threading.Event()
    log = []
    with table.session() as cursor, ThreadPoolExecutor(1) as pool:
        with table.served() as service:
            cursor.execute(COUNT)
        settings = table.settings.model_copy(update={"lake_service_listen": service.address, "policies": policy})
        running = pool.submit(LakeService(log.append, settings).run, stop)
        try:
            wait_until(lambda: log or running.done())
            assert table.refusal().startswith("08001")
            assert table.sql("SELECT count(*) FROM t") == [(10,)]
            (edited := tmp_path / "edited.yaml").write_text(POLICY)
            edited.replace(policy)
            wait_until(lambda: "listening" in log[-1] or running.done())
            cursor.execute(COUNT)
            policy.write_text(POLICY.replace(", cold_rows: read", ""))
            assert table.refusal().startswith("42P01")
        finally:
            stop.set()
        running.result()
