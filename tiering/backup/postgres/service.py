"""The service that continuously archives PostgreSQL's WAL to the backup repository."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from typing import override

from tiering.backup.catalogue import open_catalogue
from tiering.backup.postgres.take import take_postgres_backup
from tiering.backup.postgres.wal.idle import IdleCheckFilter
from tiering.backup.postgres.wal.members import advance_standby_slots
from tiering.backup.postgres.wal.stream import WalReceiver
from tiering.backup.postgres.wal.watch import ArchiveWatch
from tiering.backup.sources import choose_source
from tiering.backup.upload_pace import UploadPace
from tiering.errors import TieringError
from tiering.model.backup import BackupKind, StoreName
from tiering.process.service import Reporter, Service
from tiering.settings import load_settings
from tiering.stores.operators.patroni import Patroni, open_patroni
from tiering.stores.owner.guard import standalone_guard
from tiering.stores.owner.plan import VAULT

STANDBY_SLOT_SECONDS = 10.0
PATRONI_RETRY_SECONDS = 60.0
SHUTDOWN_SECONDS = 5.0
"""How long the WAL archiver waits for a running full backup when it shuts down.

If the backup is abandoned, the retention job later deletes its partial data.
"""


class WalArchiveService(Service):
    """Streams WAL over a replication connection, and checks the archive for gaps and lag at least once a minute.

    The replication slot is created if it is missing. `name` is the application name for synchronous_standby_names. With
    `full` the service takes a full backup when the archive has a gap.
    """

    def __init__(
        self,
        report: Reporter,
        source: str | None = None,
        slot: str = "tiering",
        name: str = "tiering",
        full: bool = True,
    ) -> None:
        self._report = report
        settings = load_settings()
        self._settings = settings
        self.source, self._url = choose_source(settings, StoreName.POSTGRESQL, source)
        self._patroni = open_patroni(settings, self.source)
        # The archiver has to report an outage of the bucket at once, whereas a full backup waits it out.
        self._catalogue = open_catalogue(settings)
        self._backup_catalogue = open_catalogue(settings, for_transfer=True)
        self._receiver = WalReceiver(
            self._catalogue,
            self._url,
            self.source,
            slot,
            name,
            report,
            UploadPace(settings),
            require_owner=self._require_owner,
        )
        take_full = self._take_full if full else None
        self._watch = ArchiveWatch(
            self._catalogue, self._url, self.source, report=report, take_full=take_full, recent=self._receiver.recent,
            idle_filter=IdleCheckFilter(slot=slot),
        )  # fmt: skip

    @override
    def run(self, stop: threading.Event) -> None:
        self._report(f"streaming the WAL of PostgreSQL {self.source}; press Ctrl-C to stop")
        stop_threads = threading.Event()
        watcher = threading.Thread(target=self._watch.run, args=(stop_threads,), name="watch", daemon=True)
        watcher.start()
        threading.Thread(target=self._advance_standby_slots, args=(stop_threads,), name="members", daemon=True).start()
        if self._patroni:
            threading.Thread(
                target=self._declare_slot, args=(self._patroni, stop_threads), name="slot", daemon=True
            ).start()
        try:
            with self._receiver.pace.follow_other_archivers():
                self._receiver.run(stop)
        finally:
            stop_threads.set()
            self._backup_catalogue.vault.transfer.stop_waiting()
            watcher.join(SHUTDOWN_SECONDS)

    @override
    def is_ready(self) -> bool:
        return self._receiver.is_streaming

    @override
    def status(self) -> str:
        return str(self._receiver.progress)

    @override
    def result(self) -> dict[str, object]:
        progress = self._receiver.progress
        document = {"source": self.source, "timeline": progress.timeline, "objects": progress.objects}
        return document | {"stored": progress.stored_lsn, "behind_bytes": progress.received - progress.stored}

    def _declare_slot(self, patroni: Patroni, stop: threading.Event) -> None:
        """Once streaming has begun, tell Patroni to keep the replication slot. Streaming does not wait for this."""
        while not stop.wait(0.1):
            if self._receiver.progress.timeline:
                try:
                    patroni.set_slot(self._receiver.slot, is_kept=True)
                    return
                except TieringError as exc:
                    self._report(f"{self.source}: Patroni may drop replication slot {self._receiver.slot}: {exc}")
                    stop.wait(PATRONI_RETRY_SECONDS)

    def _advance_standby_slots(self, stop: threading.Event) -> None:
        receiver = self._receiver
        reported: list[str] = []
        while not stop.wait(STANDBY_SLOT_SECONDS):
            if receiver.is_streaming:
                problems = advance_standby_slots(
                    self._url, receiver.slot, receiver.incarnation, receiver.progress.stored
                )
                for problem in problems:
                    if problem not in reported:
                        self._report(f"{self.source}: ALARM: {problem}")
                reported = problems

    def _require_owner(self) -> None:
        """Check again that the configured database is the one that is allowed to write to the backup repository.

        The repository's built-in check is repeated only when its ownership record changes, and so would not notice a
        different server.
        """
        standalone_guard(self._settings, VAULT)(False)

    def _take_full(self) -> None:
        self._require_owner()
        new_backup = take_postgres_backup(
            self._backup_catalogue, self._url, self.source, BackupKind.FULL, datetime.now(UTC)
        )
        self._report(f"{self.source}: took full backup {new_backup.backup_id}")
