"""Run COPY through libpq's C functions, on a connection that psycopg2 opened.

psycopg2 handles authentication, TLS and settings; the rows never become Python objects.
"""

from __future__ import annotations

import ctypes
import select
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.errors import StoreUnavailable, TieringError
from tiering.stores.hints import SERVER_DOWN_HINT
from tiering.stores.postgres import pq
from tiering.stores.postgres.connection import SESSION_SETTINGS, classify_sqlstate, map_errors
from tiering.stores.postgres.copy import receive
from tiering.stores.postgres.liveness import watch_copy

_TEXT_SETTINGS = ("client_encoding", "TimeZone", "DateStyle", "IntervalStyle", "extra_float_digits", "bytea_output")
"""The session settings that affect the text form of values."""
_COMMAND_OK = 1
_TUPLES_OK = 2
_COPY_OUT = 3
_COPY_IN = 4
_CONNECTION_OK = 0
_SQLSTATE = ord("C")
_PRIMARY = ord("M")

_KERNEL_FUNCTIONS = {
    receive.GET: pq.get_copy_data,
    receive.FREE: pq.free_memory,
    receive.POLL: ctypes.CDLL(None).poll,
}


class CopyStream:
    """One COPY in progress, with exclusive use of its connection.

    End it with `finish`; on any other exit, `open_copy_stream` closes the connection.
    """

    def __init__(self, connection: Connection, operation: str, subject: str) -> None:
        self.address: int = connection.pgconn_ptr or 0
        self.socket = connection.fileno()
        self.operation = operation
        self.subject = subject
        self.statement = ""
        self.is_done = False

    def source(self) -> Any:
        """Return an array with the addresses of libpq's functions and connection, so that Numba code can read the
        stream.
        """
        slots = np.zeros(receive.SOURCE_SIZE, np.int64)
        for slot, function in _KERNEL_FUNCTIONS.items():
            slots[slot] = ctypes.cast(function, ctypes.c_void_p).value or 0
        slots[receive.CONNECTION] = self.address
        slots[receive.WATCHED] = self.socket | select.POLLIN << 32
        return slots

    def start(self, statement: str, is_out: bool) -> None:
        """Send the COPY statement and wait until the server starts it. Ctrl-C interrupts the wait.

        Raises:
            TieringError: the server rejected the statement, or the connection broke.
        """
        self.statement = statement
        self.is_done = False
        if not pq.send_query(self.address, statement.encode()):
            raise self.error(None)
        while True:
            result = self._wait_result()
            try:
                status = pq.result_status(result)
                if status == (_COPY_OUT if is_out else _COPY_IN):
                    return
                if status != _TUPLES_OK:  # BASE_BACKUP first returns its start position
                    raise self.error(result)
            finally:
                pq.clear_result(result)

    def _wait_result(self) -> int | None:
        """Wait for a result in Python, which handles signals, rather than in libpq."""
        poller = select.poll()  # `select.select` rejects descriptors from 1,024 up
        poller.register(self.socket, select.POLLIN)
        while pq.is_busy(self.address):
            poller.poll()
            if not pq.consume_input(self.address):
                raise self.error(None)
        return pq.get_result(self.address)  # type: ignore[no-any-return]

    def put(self, address: int, length: int) -> None:
        """Send COPY IN data in pieces that libpq accepts; StoreUnavailable if the connection broke."""
        chunk_bytes = 1 << 30
        for begin in range(0, length, chunk_bytes):
            if pq.put_copy_data(self.address, address + begin, min(chunk_bytes, length - begin)) != 1:
                raise self.error(None)

    def end_input(self) -> None:
        """End a COPY IN stream; StoreUnavailable if the connection broke."""
        if pq.put_copy_end(self.address, None) != 1:
            raise self.error(None)

    def finish(self) -> int:
        """Wait for the command to complete and return the server's row count.

        Raises:
            TieringError: the command failed, possibly only at its end.
        """
        rows: int | None = None
        failure: TieringError | None = None
        while result := pq.get_result(self.address):
            try:
                if pq.result_status(result) in (_COMMAND_OK, _TUPLES_OK):
                    rows = int(pq.command_tuples(result) or b"0")
                else:
                    failure = failure or self.error(result)
                    if pq.result_status(result) in (_COPY_OUT, _COPY_IN):
                        break  # still streaming: only closing the connection ends it
            finally:
                pq.clear_result(result)
        if failure is None and (rows is None or pq.status(self.address) != _CONNECTION_OK):
            failure = self.error(None)
        if failure is not None:
            raise failure
        self.is_done = True
        assert rows is not None  # otherwise `failure` was set
        return rows

    def error(self, result: int | None) -> TieringError:
        """Return the mapped error of a result, or of the connection if there is no result."""
        state = pq.result_field(result, _SQLSTATE) if result else None
        is_broken = pq.status(self.address) != _CONNECTION_OK
        message = (pq.result_field(result, _PRIMARY) if result and state else None) or pq.error_message(self.address)
        cause = " ".join((message or b"the connection broke").decode(errors="replace").split())
        if is_broken and not state:
            return StoreUnavailable(self.operation, self.subject, cause, SERVER_DOWN_HINT)
        family, hint = classify_sqlstate((state or b"").decode())
        return family(self.operation, self.subject, cause, hint)


@contextmanager
def open_copy_stream(
    connection: Connection, statement: sql.Composable, is_out: bool, operation: str, subject: str
) -> Iterator[CopyStream]:
    """Run one COPY, with session settings under which text output can be read back exactly.

    The connection stays usable after success, and is closed in every other case, including an abandoned iterator.

    Raises:
        TieringError: psycopg2's or libpq's error, mapped.
    """
    with map_errors(operation, subject):
        prepare_session(connection, keeps_times=not is_out)
        text = statement.as_string(connection)
    stream = CopyStream(connection, operation, subject)
    with map_errors(operation, subject), watch_copy(connection):
        try:
            stream.start(text, is_out)
            yield stream
        finally:
            if not stream.is_done:
                connection.close()


def prepare_session(connection: Connection, *, keeps_times: bool = False) -> None:
    """Set the session's output formats so that values are converted to text exactly, in UTC, and alike on every server.

    With `keeps_times`, the time zone and date style are left unchanged. Use this when writing binary rows, where these
    settings only affect the table's constraints.
    """
    settings = {name: SESSION_SETTINGS[name] for name in _TEXT_SETTINGS} | {"lc_monetary": "C"}
    if keeps_times:
        del settings["TimeZone"], settings["DateStyle"]
    calls = [sql.SQL("set_config({}, {}, false)").format(sql.Literal(k), sql.Literal(v)) for k, v in settings.items()]
    with connection.cursor() as cursor:
        cursor.execute(sql.SQL("SELECT {}").format(sql.SQL(", ").join(calls)))
