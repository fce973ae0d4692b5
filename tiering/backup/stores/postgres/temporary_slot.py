"""A temporary physical replication slot, which retains WAL until it is advanced or its session ends."""

from __future__ import annotations

import logging
import secrets
from contextlib import ExitStack
from typing import Any

from tiering.backup.stores.postgres.wal import ADVANCE_SLOT, WalServer
from tiering.errors import TieringError
from tiering.model.backup import lsn_number, lsn_text
from tiering.stores.postgres.connection import execute, fetch, map_errors
from tiering.stores.postgres.liveness import hold_session

log = logging.getLogger(__name__)

_OPERATION = "retain WAL on"
_CREATE = "SELECT pg_create_physical_replication_slot(%s, immediately_reserve => true, temporary => true)"
_WAL_END = "SELECT (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END)"
_NO_SLOT = "the backup has no replication slot, and fails if a checkpoint removes its WAL before that is copied: %s"


class TemporarySlot:
    """A temporary replication slot that keeps the server from deleting WAL during a backup. Not thread-safe.

    WAL is retained from the last checkpoint on. If the server refuses to create the slot, only a warning is logged.
    """

    def __init__(self, server: WalServer) -> None:
        self._server = server
        self._session = ExitStack()
        self._connection: Any = None
        self._name = ""

    def advance(self, lsn: int) -> int:
        """Release the WAL before `lsn`, and return the end of the server's WAL.

        The replication slot is created by the first call, and created again by the first call after an error.
        """
        try:
            with map_errors(_OPERATION, "server"):
                if self._connection is None:
                    self._open()
                execute(self._connection, ADVANCE_SLOT, (lsn_text(lsn), self._name, lsn_text(lsn)))
                return lsn_number(fetch(self._connection, _WAL_END)[0][0])
        except TieringError:
            self.close()  # any error drops a session's temporary slots
            raise

    def close(self) -> None:
        """End the session, which drops the slot."""
        self._connection = None
        self._session.close()

    def _open(self) -> None:
        self._connection = self._session.enter_context(self._server.open_connection(_OPERATION))
        self._name = f"tiering_backup_{secrets.token_hex(4)}"
        hold_session(self._connection)
        try:
            with map_errors(_OPERATION, "server"):
                execute(self._connection, _CREATE, (self._name,))
        except TieringError as exc:
            log.warning(_NO_SLOT, exc.cause)
