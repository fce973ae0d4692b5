"""Make sure that the WAL written during a base backup is not lost before it reaches the WAL archive.

A temporary replication slot retains the WAL from before the backup's start. The slot advances as WAL is uploaded, so
that hours of WAL do not pile up on the server.

Usually the WAL archiver uploads the WAL. If it does not, the WAL is first stored among the backup's own objects, and is
added to the archive only when the backup ends. Otherwise a failed backup would leave WAL after a gap in the archive,
and `latest` could no longer be restored.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import closing, suppress
from dataclasses import replace

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import WalRange
from tiering.backup.postgres.wal.archive import STORE, stored_until
from tiering.backup.stores.postgres.temporary_slot import TemporarySlot
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import ServerPosition, WalStream
from tiering.errors import AlreadyExists, NotFound, TieringError, TimedOut, VerificationError
from tiering.model.backup import lsn_text
from tiering.stores.activity import ignore_this_thread

log = logging.getLogger(__name__)

ARCHIVER_SECONDS = 5.0
"""How long a running backup waits for the WAL archiver to make progress before it uploads the WAL itself."""

PIECE_BYTES_MAX = 16 << 20
_TICK_SECONDS = 1.0
_SILENT_SECONDS_MAX = 60.0
_LOST_HINT = "Leave a replication slot free for the backup, or raise max_slot_wal_keep_size. Then repeat the backup."


class WalKeeper:
    """Retains the WAL of one base backup until it is archived.

    Enter the context before BASE_BACKUP is sent, call `start` once the start LSN is known, and call `finish` before
    publishing the backup.
    """

    def __init__(
        self, catalogue: Catalogue, url: SecretStr, source: str, server: ServerPosition, segment_bytes: int, prefix: str
    ) -> None:
        self._catalogue = catalogue
        self._url = url
        self._source = source
        self._server = server
        self._segment_bytes = segment_bytes
        self._piece_bytes = min(segment_bytes, PIECE_BYTES_MAX)
        self._prefix = prefix
        self._slot = TemporarySlot(WalServer(url))
        self._staged: dict[int, str] = {}
        self._kept_until = 0
        self._archived_at = 0.0
        self._problem: TieringError | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._follow_server, name="backup WAL", daemon=True)

    def __enter__(self) -> WalKeeper:
        # The first call creates the slot. LSN 0 releases no WAL.
        self._slot.advance(0)
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_thread()
        self._slot.close()

    @property
    def is_started(self) -> bool:
        """Whether `start` was called."""
        return self._thread.ident is not None

    def start(self, begins: int) -> None:
        """Start a thread that makes sure that the server's WAL is uploaded, from the backup's start LSN on."""
        # Recovery reads a segment from its first page, so the WAL before the start LSN is needed too.
        self._kept_until = begins - begins % self._segment_bytes
        self._archived_at = time.monotonic()
        self._thread.start()

    def check(self) -> None:
        """Raise if the backup's WAL is lost, so that a useless backup does not run for hours."""
        if self._problem:
            raise self._problem

    def read_wal_end(self) -> int:
        """Return the LSN up to which the server can send WAL now."""
        with closing(WalStream(self._url, "tiering backup")) as stream:
            return stream.identify().flushed

    def finish(self, wal_range: WalRange) -> None:
        """Make sure that the archive has the backup's WAL, without which no server can start on it.

        Raises:
            NotFound: the server has removed WAL that is not stored.
        """
        self._stop_thread()
        position = self._await_archiver(wal_range)
        if self._staged:
            # Copying hours of staged WAL takes long, and the slot would retain all that the server writes meanwhile. So
            # the remaining pieces are staged first, and the slot is dropped before the copy.
            self._kept_until = self._archived_until(self._catalogue, max(position, self._kept_until))
            while self._kept_until < wal_range.ends:
                self._stage_next_piece(self._catalogue, wal_range.ends)
            self._slot.close()

        while position < wal_range.ends:
            begins = position - position % self._piece_bytes
            if begins in self._staged:
                data = self._catalogue.vault.read(self._staged[begins])
            else:
                data = self._read_piece(self._catalogue, begins, wal_range.ends)
            position = begins + len(data)
            if data:
                range_key = (self._server.system_id, self._server.timeline, lsn_text(begins), lsn_text(position))
                self._catalogue.put_log(STORE, self._source, *range_key, data)
            if position not in self._staged:
                position = self._archived_until(self._catalogue, position)
        if self._staged:
            self._catalogue.vault.discard(list(self._staged.values()))

    def _stop_thread(self) -> None:
        self._stop.set()
        if self.is_started:
            self._thread.join()

    def _await_archiver(self, wal_range: WalRange) -> int:
        """Wait for the WAL archiver to upload the backup's WAL, and return the LSN that it has reached.

        The wait ends early if the archiver makes no progress.
        """
        position = wal_range.begins - wal_range.begins % self._segment_bytes
        idle_seconds = 0.0
        while True:
            archived = self._archived_until(self._catalogue, position)
            if archived > position:
                position = archived
                idle_seconds = 0.0
            is_staged = position - position % self._piece_bytes in self._staged
            if position >= wal_range.ends or is_staged or idle_seconds >= ARCHIVER_SECONDS:
                return position
            pause_seconds = min(0.05 + idle_seconds / 2, 0.5)
            time.sleep(pause_seconds)
            idle_seconds += pause_seconds

    def _follow_server(self) -> None:
        ignore_this_thread()
        # Under the rate limit the WAL could fall behind for good. After an outage, the next tick repeats the request.
        catalogue = replace(self._catalogue, vault=self._catalogue.vault.without_waits())
        while not self._stop.wait(_TICK_SECONDS):
            try:
                self._keep_new_wal(catalogue)
            except (NotFound, VerificationError) as exc:
                # The WAL is gone or the server was replaced, so a retry cannot help. `check` ends the backup.
                self._problem = exc
                return
            except TieringError as exc:
                log.debug("%s: the backup's WAL stays on the server for now: %s", self._source, exc)
                self._archived_at = time.monotonic()  # the archiver needs time to recover too

    def _keep_new_wal(self, catalogue: Catalogue) -> None:
        """Let the server discard the WAL that has been uploaded, and upload it here if the archiver has stalled."""
        while not self._stop.is_set():
            begins = self._kept_until - self._kept_until % self._piece_bytes
            ends = begins + self._piece_bytes
            # While the server has not completed the piece, the archiver is not late, so its timer restarts.
            if self._slot.advance(begins) < ends:
                self._archived_at = time.monotonic()
                return
            archived = self._archived_until(catalogue, self._kept_until)
            if archived > self._kept_until:
                self._kept_until = archived
                self._archived_at = time.monotonic()
                return
            if time.monotonic() - self._archived_at < ARCHIVER_SECONDS:
                return
            self._stage_next_piece(catalogue, ends)

    def _stage_next_piece(self, catalogue: Catalogue, needed_until: int) -> None:
        begins = self._kept_until - self._kept_until % self._piece_bytes
        if data := self._read_piece(catalogue, begins, needed_until):
            name = f"{self._prefix}wal.{begins:016x}"
            with suppress(AlreadyExists):  # an earlier response was lost
                catalogue.vault.put(name, data)
            self._staged[begins] = name
        self._kept_until = begins + self._piece_bytes

    def _archived_until(self, catalogue: Catalogue, position: int) -> int:
        """Return how far the archive continues from `position` without a gap."""
        archive_key = (self._source, self._server.system_id, self._server.timeline)
        return max(position, stored_until(catalogue, *archive_key, position - position % self._segment_bytes))

    def _read_piece(self, catalogue: Catalogue, begins: int, needed_until: int) -> bytes:
        """Read one block of WAL (at most 16 MB) from the server, from `begins` up to at least `needed_until`.

        Return b"" if the server has removed that WAL but the archive already has it.
        """
        ends = min(needed_until, begins + self._piece_bytes)
        try:
            return read_server_wal(self._url, self._server, begins, ends)[: self._piece_bytes]
        except NotFound as exc:
            if self._archived_until(catalogue, begins) >= ends:
                return b""
            raise NotFound(
                "back up",
                self._source,
                f"the server no longer has the WAL that this backup needs: {exc.cause}",
                _LOST_HINT,
            ) from exc


def read_server_wal(url: SecretStr, server: ServerPosition, begins: int, ends: int) -> bytes:
    """Read WAL from the server, from `begins` up to at least `ends`.

    A new connection is used, because a connection that is kept open could time out during an upload.
    """
    blocks = []
    with closing(WalStream(url, "tiering fill")) as stream:
        current = stream.identify()
        if (current.system_id, current.timeline) != (server.system_id, server.timeline):
            raise server_changed_error("PostgreSQL")
        stream.start(None, begins, server.timeline)
        received_at = time.monotonic()
        while stream.position < ends:
            if block := stream.read(0.05):
                blocks.append(block)
                received_at = time.monotonic()
            elif time.monotonic() - received_at > _SILENT_SECONDS_MAX:
                cause = f"the server sent nothing for {_SILENT_SECONDS_MAX:.0f} s"
                raise TimedOut("read WAL at", lsn_text(stream.position), cause, "Repeat the backup.")
    return b"".join(blocks)


def server_changed_error(subject: str) -> VerificationError:
    """Build the error for a server that was replaced or promoted during its backup."""
    cause = (
        "the server's system identifier or timeline changed during the backup, as happens after a failover or a restore"
    )
    return VerificationError("back up", subject, cause, "Repeat the backup.")
