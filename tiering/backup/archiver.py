"""The background service that archives PostgreSQL's WAL or MongoDB's oplog, for as long as the policy asks for it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import override

from tiering import errors
from tiering.backup.catalogue import open_catalogue
from tiering.backup.sources import sources_of, sources_to_back_up
from tiering.model.backup import StoreName
from tiering.policy.backups import parse_strategy
from tiering.policy.parser import parse_policies
from tiering.process.service import Reporter, Service
from tiering.settings import load_settings, read_policies

POLICY_SECONDS = 5.0


class ArchiverSupervisor(Service):
    """Starts and stops a WAL or oplog archiver as the policy file changes.

    The archiver from `make_service` runs while a server is configured and the store's policy says `log: continuous`.
    The policy file is read again every `POLICY_SECONDS`. An unreadable or invalid file never stops the archiving.

    Pass `source` for an optional server that few installations use, so that its absence is not reported.
    """

    def __init__(
        self, report: Reporter, store: StoreName, make_service: Callable[[], Service], source: str = ""
    ) -> None:
        self._report = report
        self._store = store
        self._source = source
        self._make = make_service
        self._settings = load_settings()
        self._running: Service | None = None
        self._is_idle = False

    @override
    def run(self, stop: threading.Event) -> None:
        if not self._has_server():
            if not self._source and self._should_archive(False):
                self._report(f"not archiving: backup_strategy.{self._store} has `log: continuous`, but no URL is set")
            self._is_idle = True
            stop.wait()

        while not stop.is_set():
            self._is_idle = not self._should_archive(True)
            if not self._is_idle:
                self._archive(stop)
                continue
            cause = f"backup_strategy.{self._store} has no `log: continuous` in the policy file"
            if self._store is StoreName.POSTGRESQL:
                cause += ", or leaves the archiving to pgBackRest"
            self._report(f"not archiving: {cause}")
            if self._store is StoreName.POSTGRESQL:
                self._release_slots()
            while not stop.wait(POLICY_SECONDS) and not self._should_archive(False):
                pass

    @override
    def is_ready(self) -> bool:
        archiver = self._running
        return archiver.is_ready() if archiver else self._is_idle

    @override
    def status(self) -> str:
        return self._running.status() if self._running else "idle"

    @override
    def result(self) -> dict[str, object]:
        return self._running.result() if self._running else {}

    def _has_server(self) -> bool:
        if self._source:
            return self._source in sources_to_back_up(self._settings, self._store)
        return bool(sources_of(self._settings, self._store))

    def _should_archive(self, is_archiving: bool) -> bool:
        """Return whether the policy file enables WAL or oplog archiving.

        If the file is invalid, return `is_archiving`, so that the current state does not change.
        """
        with suppress(errors.PolicyError):
            text = read_policies(self._settings.policies)
            file = str(self._settings.policies)
            if (self._store in parse_strategy(text, file).streamed) != is_archiving:
                # Validating the whole file keeps a mistyped section or a half-saved file from changing the state.
                parse_policies(text, file)
                return not is_archiving
        return is_archiving

    def _archive(self, stop: threading.Event) -> None:
        self._running = self._make()
        # The archiver has its own event, so that a policy change stops it without stopping the supervisor.
        stop_archiver = threading.Event()
        with ThreadPoolExecutor(1, "archive") as pool:
            future = pool.submit(self._running.run, stop_archiver)
            try:
                while not stop.wait(POLICY_SECONDS) and not future.done() and self._should_archive(True):
                    pass
            finally:
                stop_archiver.set()
        self._running = None
        future.result()

    def _release_slots(self) -> None:
        from tiering.backup.postgres.wal.slot import release_slot
        from tiering.stores.operators.patroni import open_patroni

        if self._settings.backup_key is not None:  # without a key, nothing was ever archived
            for source, url in sources_of(self._settings, self._store).items():
                patroni = open_patroni(self._settings, source)
                for text in release_slot(open_catalogue(self._settings), url, source, patroni):
                    self._report(f"{source}: {text}")
