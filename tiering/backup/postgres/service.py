"""The service that keeps PostgreSQL's log going into the vault."""

from __future__ import annotations

import threading
from datetime import UTC, datetime

from tiering.backup.catalogue import Catalogue
from tiering.backup.postgres.take import backup
from tiering.backup.postgres.wal.stream import Receiver
from tiering.backup.postgres.wal.watch import Watch
from tiering.backup.sources import choose_source
from tiering.backup.vault.opening import vault_of
from tiering.model.backup import BackupKind, StoreName
from tiering.service import Service, Tell
from tiering.settings import load_recovery_settings, load_settings

LEAVE_SECONDS = 5.0
"""Told to end, the service waits no longer for a full backup under way: retention removes what that has stored."""


class PostgresLog(Service):
    """Streams the log over a replication connection, and checks each minute that it is whole and keeps up.

    The slot is made when missing; `name` is the application's, for synchronous_standby_names. With `full` it takes a
    full backup by itself when the log has a hole.
    """

    def __init__(
        self, tell: Tell, source: str | None = None, slot: str = "tiering", name: str = "tiering", full: bool = True
    ) -> None:
        self._tell = tell
        self.source, self._url = choose_source(load_settings(), StoreName.POSTGRESQL, source)
        self._catalogue = Catalogue(vault_of(load_recovery_settings()))
        self._receiver = Receiver(self._catalogue, self._url, self.source, slot, name, tell=tell)
        take_full = self._take_full if full else None
        self._watch = Watch(self._catalogue, self._url, self.source, tell=tell, take_full=take_full)

    def run(self, stop: threading.Event) -> None:
        """Stream until told to end; what was received is stored first."""
        self._tell(f"streaming the log of PostgreSQL {self.source}; end with Ctrl-C")
        ending = threading.Event()
        watcher = threading.Thread(target=self._watch.run, args=(ending,), name="watch", daemon=True)
        watcher.start()
        try:
            self._receiver.run(stop)
        finally:
            ending.set()
            watcher.join(LEAVE_SECONDS)

    def status(self) -> str:
        """Say how far it is."""
        return str(self._receiver.progress)

    def result(self) -> dict[str, object]:
        """Say what was stored."""
        progress = self._receiver.progress
        document = {"source": self.source, "timeline": progress.timeline, "objects": progress.objects}
        return document | {"stored": progress.stored_lsn, "behind_bytes": progress.received - progress.stored}

    def _take_full(self) -> None:
        taken = backup(self._catalogue, self._url, self.source, BackupKind.FULL, datetime.now(UTC))
        self._tell(f"{self.source}: took full backup {taken.backup_id}")
