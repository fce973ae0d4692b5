# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""A client for the replication command BASE_BACKUP, which yields a data directory's tar stream and its manifest.

The program pg_basebackup is not used, because piping its output alone costs a sixth of a backup's time. The program's
other features help only when a backup is written to a directory.

Source: https://www.postgresql.org/docs/18/protocol-replication.html#PROTOCOL-REPLICATION-BASE-BACKUP

A backup is hashed, compressed, encrypted and uploaded while the server sends it. Tiering sends `BASE_BACKUP` itself, so
only a restore needs PostgreSQL's programs. Each block is compressed with zstd, or with snappy and then zstd, whichever
works better on a sample. That stores a pgbench database in 13 MB instead of 46.

Rejected alternatives:

- LZ4: it is fast, but stores 2.5 times as many bytes.
- A different zstd level: the time depends on the number of matches, not on the level.
- Server-side compression: it would use the trading database's CPU.
- SHA-256 in the manifest: it limits a backup to one core's hash rate, and the backup's encryption already authenticates
  each byte.
"""

from __future__ import annotations

import io
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, override

import numpy as np
import psycopg2
from psycopg2.extensions import QuotedString
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.backup.stores.postgres.wal_stream import connect_replication
from tiering.errors import CorruptCopy, PermanentError
from tiering.stores.native.compiled import compiled
from tiering.stores.native.memory import copy_memory, load_u8
from tiering.stores.postgres.copy.libpq import CopyStream
from tiering.stores.postgres.copy.receive import MESSAGE, free_message, next_message
from tiering.stores.postgres.sessions import watch_statements

_BUFFER, _AT, _LENGTH, _KIND = range(4)
_ENDED = -1
_FAILED = -2
_ARCHIVE, _DATA, _MANIFEST, _PROGRESS = b"ndmp"


class BaseBackup(io.RawIOBase):
    """A PostgreSQL base backup that is being streamed by the replication command BASE_BACKUP.

    Read the tar archive to its end first, and then the manifest. Any thread may close the backup.
    """

    def __init__(self, connection: Connection, copy: CopyStream) -> None:
        super().__init__()
        self._connection = connection
        self._copy = copy
        self._in_use = threading.Lock()
        self._state = np.zeros(4, np.int64)
        self._source = copy.source()
        self._receive(memoryview(bytearray()))
        self._expect_message(_ARCHIVE)

    @override
    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Fill the buffer from the archive. Only the last read is short.

        Raises:
            TieringError: the server aborted the backup, or found a damaged page.
        """
        return self._receive(memoryview(buffer)) if self._state[_KIND] == _DATA else 0

    def manifest(self) -> bytes:
        """Read the manifest, which has a CRC32C for every file, and wait for the server to finish.

        Raises:
            TieringError: the server aborted the backup, or found a damaged page.
            CorruptCopy: the archive has not ended, or no manifest follows it.
        """
        self._expect_message(_MANIFEST)
        data = self.readall()
        self._expect_message(_ENDED)
        return data

    def close(self) -> None:
        """Close the stream. A thread that is blocked reading it gets an error."""
        if not self._in_use.acquire(blocking=False):
            with socket.fromfd(self._copy.socket, socket.AF_INET, socket.SOCK_STREAM) as wire, suppress(OSError):
                wire.shutdown(socket.SHUT_RDWR)
            self._in_use.acquire()
        if self._state[_BUFFER]:
            free_message(self._source, int(self._state[_BUFFER]))
            self._state[_BUFFER] = 0
        super().close()
        self._in_use.release()

    def _receive(self, target: memoryview) -> int:
        view = np.frombuffer(target, np.uint8)
        with self._in_use:
            if self.closed:
                raise ValueError("read of a closed backup")
            offset = receive_payloads(self._source, self._state, view)
            if self._state[_KIND] == _FAILED:
                raise self._copy.error(None)
            if self._state[_KIND] == _ENDED:
                self._finish()
        return int(offset)

    def _finish(self) -> None:
        """Wait for the server to finish the base backup.

        If the backup failed because of damaged pages, name them in the error. PostgreSQL names them only in warnings.
        """
        try:
            self._copy.finish()
        except PermanentError as exc:
            with suppress(psycopg2.Error):
                self._connection.cursor().execute("IDENTIFY_SYSTEM")  # makes psycopg2 collect the warnings
            damaged = [text.strip() for text in self._connection.notices if "verification failed" in text]
            if not damaged:
                raise
            hint = (
                "These pages are damaged on the server. Older backups are not affected. To restore from an older "
                "backup, see docs/runbooks/restore.md."
            )
            raise PermanentError(exc.operation, exc.subject, "; ".join(damaged[:3]), hint) from exc

    def _expect_message(self, kind: int) -> None:
        if self._state[_KIND] != kind:
            cause = "the server did not send exactly one archive and its manifest"
            raise CorruptCopy("back up", self._copy.subject, cause, "Repeat the backup.")
        if kind != _ENDED:
            self._state[_KIND] = _DATA


@contextmanager
def open_base_backup(url: SecretStr, label: str, parent_manifest: bytes | None = None) -> Iterator[BaseBackup]:
    """Start a base backup, which is incremental if `parent_manifest` is given. The user must be allowed to replicate.

    Raises:
        AccessDenied, StoreUnavailable, PermanentError: the server reported an error.
    """
    # We stop reading while the object store is away. wal_sender_timeout does not apply to this command.
    connection = connect_replication(url, "tiering backup", "-c tcp_user_timeout=0")
    watch_statements(connection, url)
    # WAIT is off: the caller checks that the WAL is archived, and a failing archive_command would block forever.
    options = (
        f"LABEL {QuotedString(label)}, CHECKPOINT 'fast', WAIT 'false', MANIFEST 'yes', MANIFEST_CHECKSUMS 'CRC32C'"
    )
    copy = CopyStream(connection, "back up", label)
    try:
        if parent_manifest is None:
            copy.start(f"BASE_BACKUP ({options})", is_out=True)
        else:
            _upload_manifest(CopyStream(connection, "back up", label), parent_manifest)
            try:
                copy.start(f"BASE_BACKUP ({options}, INCREMENTAL)", is_out=True)
            except PermanentError as exc:
                hint = "Take a full backup: the server no longer has the WAL summaries since the last one."
                raise PermanentError(exc.operation, exc.subject, exc.cause, hint) from exc
        with BaseBackup(connection, copy) as stream:
            yield stream
    finally:
        connection.close()


def _upload_manifest(copy: CopyStream, manifest: bytes) -> None:
    copy.start("UPLOAD_MANIFEST", is_out=False)
    data = np.frombuffer(manifest, np.uint8)
    copy.put(data.ctypes.data, data.size)
    copy.end_input()
    copy.finish()


@compiled
def receive_payloads(source, state, target):
    """Copy the bytes of incoming BASE_BACKUP data messages into `target`, and return how many were copied.

    Copying stops when `target` is full, or after a message of another type. `state` records that type, or `_DATA` if
    more data follows.
    """
    offset = 0
    while True:
        if state[_BUFFER] == 0:
            length = next_message(source)
            if length < 0:
                state[_KIND] = length
                return offset
            state[_BUFFER] = source[MESSAGE]
            state[_AT] = 1
            state[_LENGTH] = length
            state[_KIND] = load_u8(source[MESSAGE])
        if state[_KIND] == _DATA:
            size = min(target.size - offset, state[_LENGTH] - state[_AT])
            copy_memory(np.int64(target.ctypes.data) + offset, state[_BUFFER] + state[_AT], size)
            offset += size
            state[_AT] += size
            if state[_AT] < state[_LENGTH]:
                return offset
        free_message(source, state[_BUFFER])
        state[_BUFFER] = 0
        if state[_KIND] == _PROGRESS:  # the server interleaves one every second
            state[_KIND] = _DATA
        elif state[_KIND] != _DATA:
            return offset
