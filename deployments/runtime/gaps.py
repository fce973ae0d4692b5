"""A background service that checks the archived PostgreSQL WAL and MongoDB oplog for gaps and lag.

When the findings change, the service starts the Prefect flow `log-gaps`, which reports them.
"""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from typing import override

from deployments.runs import start_run
from deployments.runtime.first_backups import FirstBackups
from flows.backup import ARCHIVE_LAG_MAX
from tiering.backup import Catalogue, IdleCheckFilter, api, open_catalogue
from tiering.errors import TieringError
from tiering.process.service import Reporter, Service
from tiering.settings import Settings, load_settings

EVERY_SECONDS = 60.0
DEPLOYMENT = "log-gaps/all"


class GapWatch(Service):
    """A background service that checks the WAL and oplog archives for gaps once a minute, if configured.

    It also starts a new installation's first backups and their verification.
    """

    def __init__(self, log: Reporter) -> None:
        self._log = log
        self._idle_filter = IdleCheckFilter()
        self._known: frozenset[tuple[str, str]] = frozenset()
        self._opened: tuple[Settings, Catalogue] | None = None

    @override
    def run(self, stop: threading.Event) -> None:
        threading.Thread(target=FirstBackups(self._log).run, args=(stop,), name="first backups", daemon=True).start()
        while not stop.wait(EVERY_SECONDS):
            try:
                self.check()
            except TieringError as exc:
                self._log(f"the archives could not be checked: {exc}")

    def check(self) -> None:
        """Check the archives once."""
        settings = load_settings()
        if not api.read_strategy(settings).archived:
            self._known = frozenset()
            return
        # An open catalogue remembers the records that it has read, and how far it has listed each archive.
        if self._opened is None or self._opened[0] != settings:
            self._opened = (settings, open_catalogue(settings))
        gaps = api.check_archives(*self._opened, datetime.now(UTC), ARCHIVE_LAG_MAX, self._idle_filter)
        gap_sources = frozenset((str(gap.store), gap.source) for gap in gaps)
        if gap_sources != self._known:
            start_run(DEPLOYMENT)
        self._known = gap_sources

    @override
    def status(self) -> str:
        return ", ".join(f"{store}/{source}" for store, source in sorted(self._known)) or "no gap"

    @override
    def result(self) -> dict[str, object]:
        return {"gaps": sorted(self._known)}
