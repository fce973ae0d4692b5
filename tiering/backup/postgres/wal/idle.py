"""Detect an idle PostgreSQL server, so that archive checks can be skipped or can tolerate deferred uploads.

The server's own WAL is read, so the checks do not have to trust the archiver.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from pydantic import SecretStr

from tiering.backup.plan.idle_wal import IDLE_BYTES_MAX, WalActivity, classify_wal, context_start
from tiering.backup.postgres.wal.keeper import read_server_wal
from tiering.backup.postgres.wal.stream import SLOT
from tiering.backup.stores.postgres.idle import read_idle_writers, read_receiver
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import ServerPosition, WalStream
from tiering.errors import TieringError
from tiering.model.backup import IDLE_UPLOAD_SECONDS_MAX

IDLE_CHECK_SECONDS = 900.0
_DEFERRED_MAX = timedelta(seconds=IDLE_UPLOAD_SECONDS_MAX + 5)


def is_upload_deferred(url: SecretStr, archived_end: int) -> bool:
    """Return whether the WAL after `archived_end` holds only heartbeats that are not yet due for upload."""
    heartbeat_at = _read_activity(url, archived_end).heartbeat_at
    return heartbeat_at is not None and WalServer(url).now() - heartbeat_at < _DEFERRED_MAX


@dataclass(frozen=True, slots=True)
class _StreamState:
    sender_pid: int
    stored: int
    flushed: int
    listed_at: float


class IdleCheckFilter:
    """Skips a periodic archive check while the server is idle, to save requests to the bucket.

    After a check has passed, further checks are skipped for up to `seconds`. A real commit, a reconnection of the
    archiver or a late upload makes the next check run.
    """

    def __init__(self, seconds: float = IDLE_CHECK_SECONDS, slot: str = SLOT) -> None:
        self._seconds = seconds
        self._slot = slot
        self._passed: dict[SecretStr, _StreamState] = {}

    def run(self, url: SecretStr, check: Callable[[], Sequence[str]]) -> Sequence[str]:
        """Run `check` and return its problems, or skip it if the server has been idle since it last passed."""
        before = self._passed.pop(url, None)
        state = None
        with suppress(TieringError):  # the check reports it
            state = self._read_state(url)
            if before and state and self._is_idle(url, before, state):
                self._passed[url] = replace(state, listed_at=before.listed_at)
                return ()
        problems = check()
        if state and not problems:
            self._passed[url] = state
        return problems

    def _read_state(self, url: SecretStr) -> _StreamState | None:
        with WalServer(url).open_connection("inspect") as connection:
            receiver = read_receiver(connection, self._slot)
        return _StreamState(*receiver, _identify(url).flushed, time.monotonic()) if receiver else None

    def _is_idle(self, url: SecretStr, before: _StreamState, state: _StreamState) -> bool:
        if state.sender_pid != before.sender_pid or state.listed_at - before.listed_at >= self._seconds:
            return False
        if _read_activity(url, before.flushed).is_urgent:
            return False
        return state.stored >= state.flushed or is_upload_deferred(url, state.stored)


def _identify(url: SecretStr) -> ServerPosition:
    with closing(WalStream(url, "tiering check")) as stream:
        return stream.identify()


def _read_activity(url: SecretStr, since: int) -> WalActivity:
    server = WalServer(url)
    with suppress(TieringError):  # the server may have removed that WAL
        with server.open_connection("inspect") as connection:
            writers = read_idle_writers(connection)
        position = _identify(url)
        if writers.heartbeat_file and 0 <= position.flushed - since <= IDLE_BYTES_MAX:
            begins = max(context_start(since), since - since % server.segment_bytes())
            return classify_wal(read_server_wal(url, position, begins, position.flushed), begins, since, writers)
    return WalActivity(is_urgent=True)
