"""The service that continuously archives MongoDB's oplog to the backup repository."""

from __future__ import annotations

import threading
from contextlib import suppress
from datetime import UTC, datetime
from typing import override

from tiering import errors
from tiering.backup.catalogue import open_catalogue
from tiering.backup.mongo import oplog
from tiering.backup.mongo.standalone import lacks_oplog
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.sources import choose_source
from tiering.backup.upload_pace import UploadPace
from tiering.model.backup import PLATFORM, StoreName
from tiering.process.service import Reporter, Service
from tiering.settings import load_settings
from tiering.stores.mongo.server.connection import MongoServer

RETRY_SECONDS = 30.0


class OplogArchiveService(Service):
    """The background service that uploads MongoDB's majority-committed oplog entries within a second or two.

    With `full`, the service also takes a full backup whenever the newest oplog could not be restored from any existing
    backup. That happens at first, after a gap in the archive, and after the server was restored or replaced.
    """

    def __init__(
        self, report: Reporter, source: str | None = None, full: bool = True, again_seconds: float = RETRY_SECONDS
    ) -> None:
        self._report = report
        self._full = full
        self._again_seconds = again_seconds
        settings = load_settings()
        self.source, self._url = choose_source(settings, StoreName.MONGODB, source)
        self._catalogue = open_catalogue(settings)
        self._backup_catalogue = open_catalogue(settings, for_transfer=True)
        self._archived: oplog.OplogProgress | None = None
        self._pace = UploadPace(settings)
        self._gaps = 0
        self._is_check_due = full
        self._checking = threading.Lock()
        self._trouble = ""
        self._is_ready = False

    @override
    def run(self, stop: threading.Event) -> None:
        # The platform's server is usually standalone, and may start after us.
        is_platform = self.source == PLATFORM
        if self._is_standalone(default=is_platform):
            condition = "is a replica set that Tiering can read" if is_platform else "is a replica set"
            self._report(f"not archiving until MongoDB {self.source} {condition}: it has only full backups")
            self._is_ready = True
            while not stop.wait(self._again_seconds) and self._is_standalone(default=True):
                pass
            if stop.is_set():
                return
        self._report(f"archiving the oplog of MongoDB {self.source}; press Ctrl-C to stop")

        def on_archived(progress: oplog.OplogProgress) -> None:
            self._archived = progress
            self._is_ready = True
            # The backup starts only after a range is stored, because an earlier one could end before the archive
            # begins. It runs in a thread, so that archiving continues.
            if self._is_check_due:
                self._is_check_due = False
                threading.Thread(target=self._ensure_backup, args=[stop], name="full backup", daemon=True).start()

        with self._pace.follow_other_archivers():
            oplog.stream_oplog(
                self._catalogue, self._url, self.source, clock=lambda: datetime.now(UTC), stop=stop,
                on_archived=on_archived, on_gap=self._on_gap, on_error=self._on_error, pace=self._pace,
            )  # fmt: skip
        self._backup_catalogue.vault.transfer.stop_waiting()

    @override
    def is_ready(self) -> bool:
        return self._is_ready

    @override
    def status(self) -> str:
        if self._archived is None:
            return "nothing archived yet"
        return f"archived through {self._archived.through}, {self._archived.lag.total_seconds():.1f} s behind"

    @override
    def result(self) -> dict[str, object]:
        through = self._archived.through if self._archived else ""
        return {"source": self.source, "through": through, "gaps": self._gaps}

    def _is_standalone(self, *, default: bool) -> bool:
        with suppress(errors.TransientError), MongoServer(self._url, self.source, oplog.TIMEOUT_SECONDS) as server:
            return lacks_oplog(server)
        return default

    def _on_gap(self, gap: oplog.OplogGap) -> None:
        self._gaps += 1
        self._report(f"ALARM {self.source}: a gap in the archive after {gap.after or 'its end'}: {gap.reason}")
        self._is_check_due = self._full

    def _on_error(self, error: errors.TransientError) -> None:
        self._is_ready = False
        if str(error) != self._trouble:
            self._trouble = str(error)
            self._report(f"{self.source}: {error}")

    def _ensure_backup(self, stop: threading.Event) -> None:
        """Take a full backup if needed, retrying until it succeeds, because the oplog is useless without a backup."""
        with self._checking:
            while not stop.is_set():
                try:
                    if self._archived and oplog.needs_backup(self._catalogue, self._archived):
                        new_backup = take_mongo_backup(
                            self._backup_catalogue, self._url, self.source, datetime.now(UTC)
                        )
                        self._report(f"{self.source}: took full backup {new_backup.backup_id}")
                    return
                except errors.LeaseHeld as exc:
                    self._report(f"{self.source}: the full backup has to wait: {exc}")
                except errors.TieringError as exc:
                    self._report(f"ALARM {self.source}: no full backup could be taken: {exc}")
                stop.wait(self._again_seconds)
