"""Receive WAL over a replication connection.

This module calls libpq directly instead of using psycopg2's replication cursor. That cursor answers a keepalive by
reporting the server's own position as flushed. The server would then acknowledge synchronous commits, and discard WAL,
that the archiver has not stored yet.

Source: https://www.postgresql.org/docs/18/protocol-replication.html#PROTOCOL-REPLICATION-START-REPLICATION
"""

from __future__ import annotations

import ctypes
import re
import select
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg2
from psycopg2.errorcodes import OBJECT_IN_USE
from psycopg2.extras import REPLICATION_PHYSICAL, PhysicalReplicationConnection
from pydantic import SecretStr

from tiering.errors import AccessDenied, CommitConflict, CorruptCopy, NotFound, StoreUnavailable, TieringError
from tiering.model.backup import lsn_number, lsn_text
from tiering.stores.postgres import pq
from tiering.stores.postgres.connection import KEEPALIVES, map_errors, translate_error
from tiering.stores.postgres.sessions import track_session
from tiering.stores.postgres.urls import member_urls, parse_url

_DATA_HEADER = struct.Struct("!xQQ8x")  # the data's LSN, the end of the server's WAL
_KEEPALIVE = struct.Struct("!xQ8x?")  # the end of the server's WAL, whether it requests a reply
_STATUS = struct.Struct("!cQQQqx")  # the written, flushed and applied LSNs, the time
_POSTGRES_EPOCH_SECONDS = 946_684_800
_COPY_ENDED = -1
# A shutdown waits for a frozen receiver until this timeout.
_STREAM_OPTIONS = "-c wal_sender_timeout=15s"


@dataclass(frozen=True, slots=True)
class ServerPosition:
    """A server's system identifier, timeline and flush LSN."""

    system_id: str
    timeline: int
    flushed: int


class WalStream:
    """A PostgreSQL replication connection, over which WAL is received. Not thread-safe.

    The user must be allowed to replicate. `application_name` identifies the connection in synchronous_standby_names. If
    the URL lists several hosts, `member_url` is the URL of the host that accepted the connection.
    """

    def __init__(self, url: SecretStr, application_name: str) -> None:
        self.application_name = application_name
        self._connect(url)
        info = self._connection.info
        self.member_url = member_urls(url).get(f"{info.host}:{info.port}", url)
        self.position = 0
        self.server_end = 0
        self._slot: str | None = None
        self._timeline = 0
        self._server: ServerPosition | None = None
        self._written_lsn = 0
        self._flushed_lsn = 0

    def _connect(self, url: SecretStr) -> None:
        self._connection = connect_replication(url, self.application_name, _STREAM_OPTIONS)
        self._cursor = self._connection.cursor()

    def read_standby_names(self) -> str:
        """Return `synchronous_standby_names`."""
        with map_errors("stream log", "read settings"):
            self._cursor.execute("SHOW synchronous_standby_names")
            return str(self._cursor.fetchall()[0][0])

    def identify(self) -> ServerPosition:
        """Run IDENTIFY_SYSTEM."""
        with map_errors("stream log", "identify"):
            self._cursor.execute("IDENTIFY_SYSTEM")
            system_id, timeline, flushed, _ = self._cursor.fetchall()[0]
        return ServerPosition(str(system_id), int(timeline), lsn_number(flushed))

    def history(self, timeline: int) -> str:
        """Read a timeline's history file."""
        with map_errors("stream log", f"history of timeline {timeline}"):
            self._cursor.execute(f"TIMELINE_HISTORY {int(timeline)}")
            content = self._cursor.fetchall()[0][1]
        return bytes(content).decode() if isinstance(content, bytes | memoryview) else str(content)

    def start(self, slot: str | None, position: int, timeline: int) -> None:
        """Start streaming a timeline from an LSN.

        Raises:
            NotFound: the server no longer has that WAL.
            CommitConflict: the slot is in use.
        """
        self._server = self.identify()
        try:
            self._cursor.start_replication(
                slot_name=slot, slot_type=REPLICATION_PHYSICAL, start_lsn=lsn_text(position), timeline=timeline
            )
        except psycopg2.Error as exc:
            raise _stream_error(exc, slot, position) from exc
        self.position = position
        self._slot = slot
        self._timeline = timeline

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop streaming during the block, which frees the replication slot, and then resume on a new connection.

        Raises:
            StoreUnavailable: another server has the address now.
        """
        assert self._server is not None
        self.close()
        self._connect(self.member_url)
        server = self.identify()
        if (server.system_id, server.timeline) != (self._server.system_id, self._server.timeline):
            raise StoreUnavailable(
                "stream log",
                "server",
                "the PostgreSQL server was promoted or replaced",
                "Streaming restarts automatically.",
            )
        yield
        self.start(self._slot, self.position, self._timeline)
        self._send_status()

    def read(self, timeout_seconds: float) -> bytes:
        """Return the next WAL bytes from `position`, or b"" on timeout.

        Raises:
            NotFound: the server has removed the next WAL.
            StoreUnavailable: the connection was lost.
        """
        message = self._read_message(timeout_seconds)
        if not message:
            return b""
        if message.startswith(b"k"):
            server_end, is_reply_requested = _KEEPALIVE.unpack(message)
            self.server_end = max(self.server_end, server_end)
            if is_reply_requested:
                time.sleep(0.01)  # a server that shuts down answers each reply with another request
                self._send_status()
            return b""
        begins, server_end = _DATA_HEADER.unpack_from(message)
        if begins != self.position:
            hint = "Restart the stream. It resumes at the end of the archive."
            cause = f"the server sent WAL from {lsn_text(begins)}, but {lsn_text(self.position)} was expected next"
            raise CorruptCopy("stream log", "server", cause, hint)
        payload = message[_DATA_HEADER.size :]
        self.position += len(payload)
        self.server_end = max(self.server_end, server_end)
        return payload

    def confirm(self, stored_lsn: int, *, is_flushed: bool) -> None:
        """Tell the server up to which LSN the WAL is archived.

        With `is_flushed`, the report advances the replication slot, and may let commits that wait for a synchronous
        standby return. Without `is_flushed`, it does neither.
        """
        self._written_lsn = stored_lsn
        self._flushed_lsn = stored_lsn if is_flushed else 0
        self._send_status()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _read_message(self, timeout_seconds: float) -> bytes:
        address = self._connection.pgconn_ptr
        buffer = ctypes.c_void_p()
        length = pq.get_copy_data(address, ctypes.byref(buffer), True)
        if length == 0:
            select.select([self._connection], [], [], timeout_seconds)
            if not pq.consume_input(address):
                raise self._connection_error()
            length = pq.get_copy_data(address, ctypes.byref(buffer), True)
        if length == _COPY_ENDED:
            pq.clear_result(pq.get_result(address))  # reads the server's error message, if there is one
        if length < 0:
            raise self._connection_error()
        try:
            return ctypes.string_at(buffer, length)
        finally:
            pq.free_memory(buffer)

    def _send_status(self) -> None:
        address = self._connection.pgconn_ptr
        microseconds = int((time.time() - _POSTGRES_EPOCH_SECONDS) * 1e6)
        # Never report WAL as applied: remote_apply promises visibility on a standby, which a bucket cannot give.
        message = _STATUS.pack(b"r", self._written_lsn, self._flushed_lsn, 0, microseconds)
        if pq.put_copy_data(address, message, len(message)) != 1 or pq.flush(address) < 0:
            raise self._connection_error()

    def _connection_error(self) -> Exception:
        message = pq.error_message(self._connection.pgconn_ptr) or b"the server has ended the stream"
        return _stream_error(psycopg2.OperationalError(message.decode(errors="replace")), None, self.position)


def connect_replication(url: SecretStr, application_name: str, startup_options: str = "") -> Any:
    """Open a connection that speaks the replication protocol.

    Raises:
        AccessDenied: the user may not replicate.
        StoreUnavailable: the server cannot be reached.
    """
    options = {"application_name": application_name, "connect_timeout": 10}
    dsn: dict[str, Any] = KEEPALIVES | {"options": ""} | parse_url(url, "PostgreSQL") | options
    dsn["options"] = f"{dsn['options']} {startup_options}".strip()
    try:
        with map_errors("connect for replication", application_name):
            return track_session(psycopg2.connect(**dsn, connection_factory=PhysicalReplicationConnection), url)
    except TieringError as exc:
        if re.search("pg_hba.conf|start (WAL sender|walsender)", exc.cause):
            hint = (
                "The role needs REPLICATION, and a `replication` line in pg_hba.conf. To print the required changes, "
                "run `tiering doctor`."
            )
            raise AccessDenied(exc.operation, exc.subject, exc.cause, hint) from exc
        raise


def _stream_error(exc: psycopg2.Error, slot: str | None, position: int) -> Exception:
    message = " ".join(str(exc).split())
    lost_wal_texts = (
        "has already been removed",
        "can no longer",
        "cannot read from replication slot",
        "is ahead of the WAL",
        "not in this server's history",
        "invalidated",
    )
    if any(words in message for words in lost_wal_texts):
        hint = "Take a new full backup. The missing WAL cannot be recovered."
        return NotFound("stream log", lsn_text(position), message, hint)
    if exc.pgcode == OBJECT_IN_USE:
        hint = (
            "If a connection has just broken, wait a few seconds until PostgreSQL releases the slot. Otherwise stop "
            "the other archiver."
        )
        return CommitConflict("stream log", slot or lsn_text(position), message, hint)
    return translate_error(exc, "stream log", slot or lsn_text(position))
