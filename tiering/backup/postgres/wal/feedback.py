"""Report the WAL archiver's progress to PostgreSQL.

The reports must not make the archiver pass for a synchronous standby, or delay the server's shutdown.
"""

from __future__ import annotations

import math
import time

from tiering.backup.plan.synchronous import is_named_standby, may_report_flush
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import WalStream
from tiering.errors import StoreUnavailable, TransientError

SHUTDOWN_SECONDS = 8.0
"""How long the archiver may delay PostgreSQL's shutdown in order to upload the last WAL.

The replication slot keeps any WAL that is not uploaded by then.
"""

_REPORT_SECONDS = 1.0
_ADVANCE_SECONDS = 2.0


class ServerFeedback:
    """Tells PostgreSQL how much WAL has been uploaded, and keeps the replication slot from passing that LSN.

    A second, idle replication connection reads `synchronous_standby_names`. That connection also reveals a shutdown,
    because PostgreSQL ends idle WAL senders at once, but waits until the other senders' receivers have confirmed
    everything.
    """

    def __init__(self, stream: WalStream, slot: str, segment_bytes: int) -> None:
        self._stream = stream
        self._slot = slot
        self._segment_bytes = segment_bytes
        self._watcher = WalStream(stream.member_url, "tiering watch")
        self._reported_lsn = 0
        self._reported_at = -math.inf
        self._slot_lsn = 0
        self._advanced_at = time.monotonic()
        self._disconnect_at: float | None = None
        self.is_synchronous = False

    def report(self, stored_lsn: int) -> None:
        """Tell PostgreSQL that the WAL up to `stored_lsn` has been uploaded.

        A new LSN is sent at once. An unchanged LSN is repeated every second, so that wal_sender_timeout does not end
        the stream.

        Raises:
            StoreUnavailable: The stream was closed, because it delayed the server's shutdown, or because the second
                connection, which reads the server's settings, was lost.
        """
        now = time.monotonic()
        if stored_lsn == self._reported_lsn and now - self._reported_at < _REPORT_SECONDS:
            return
        self._reported_lsn = stored_lsn
        self._reported_at = now
        if self._disconnect_at is not None and now > self._disconnect_at:
            self._stream.close()
            cause = (
                "PostgreSQL seems to be shutting down, so Tiering disconnected to keep a pending upload from "
                "delaying the shutdown"
            )
            raise StoreUnavailable(
                "stream WAL from",
                "the server",
                cause,
                "The replication slot keeps the WAL. Streaming resumes when the server is running again.",
            )

        # The setting is read after the WAL was stored, so it is at least as new as every commit in that WAL.
        standby_names = self._read_standby_names()
        if standby_names is None:
            self._stream.confirm(stored_lsn, is_flushed=False)
            return
        self.is_synchronous = is_named_standby(standby_names, self._stream.application_name)
        is_flushed = may_report_flush(standby_names, self._stream.application_name)
        self._stream.confirm(stored_lsn, is_flushed=is_flushed)
        if is_flushed:
            self._slot_lsn = stored_lsn
        elif now - self._advanced_at > _ADVANCE_SECONDS:
            self._advance_slot(stored_lsn)

    def close(self) -> None:
        """Close the extra replication connection that is used to read the server's settings."""
        self._watcher.close()

    def _read_standby_names(self) -> str | None:
        """Return `synchronous_standby_names`, or None while the server is shutting down."""
        if self._disconnect_at is None:
            try:
                return self._watcher.read_standby_names()
            except TransientError:
                if self._accepts_connections():  # no shutdown, and commits may be waiting for a new stream
                    self._stream.close()
                    raise
                self._disconnect_at = time.monotonic() + SHUTDOWN_SECONDS
        return None

    def _accepts_connections(self) -> bool:
        try:
            WalStream(self._stream.member_url, "tiering check").close()
        except TransientError:
            return False
        return True

    def _advance_slot(self, stored_lsn: int) -> None:
        """Pause the stream, and advance the replication slot to `stored_lsn` with SQL.

        If no flush position is reported, only SQL can advance a slot, and only while no stream uses the slot.
        """
        if stored_lsn // self._segment_bytes == self._slot_lsn // self._segment_bytes:
            return  # the server could not remove another file
        with self._stream.paused():
            WalServer(self._stream.member_url).advance_slot(self._slot, stored_lsn)
        self._slot_lsn = stored_lsn
        self._advanced_at = time.monotonic()
