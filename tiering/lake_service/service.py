"""Run the lake service, through which PostgreSQL reads the Parquet files on S3, as a background service.

The service starts listening only once a dataset needs it.
"""

from __future__ import annotations

import threading
from contextlib import closing
from dataclasses import replace
from typing import override

from tiering.context import load_policies
from tiering.lake_service.limits import ServiceLimits, ServiceUsage
from tiering.model import ColdRows
from tiering.process.service import Reporter, Service
from tiering.settings import Settings, load_settings
from tiering.stores.opening import Stores, open_stores

POLICY_POLL_SECONDS = 2.0


class LakeService(Service):
    """The background service that lets PostgreSQL read rows on S3 through postgres_fdw.

    It follows edits of the policy file, and stays idle until a dataset needs it.
    """

    def __init__(self, report: Reporter, settings: Settings | None = None) -> None:
        self._report = report
        self._settings = settings or load_settings()
        limits = ServiceLimits(self._settings.lake_service_readers, self._settings.lake_service_reader_bytes)
        self._usage = ServiceUsage(limits)
        self._is_ready = False

    @override
    def run(self, stop: threading.Event) -> None:
        if not self._is_needed():
            self._report("idle until a dataset has `cold_rows: read`")
            self._is_ready = True
        while not self._is_needed():
            if stop.wait(POLICY_POLL_SECONDS):
                return
        self._is_ready = False
        self._serve(stop)

    def _is_needed(self) -> bool:
        return any(dataset.cold_rows is ColdRows.READ for dataset in load_policies(self._settings.policies).datasets)

    def _serve(self, stop: threading.Event) -> None:
        from tiering.lake_service.listener import LakeListener  # imports DuckDB, which an idle service does not need

        settings = self._settings
        with open_stores(settings, load_policies(settings.policies), migrates=False) as stores:

            def current_stores() -> Stores:
                return replace(stores, policies=load_policies(settings.policies))

            with closing(LakeListener(settings, current_stores, self._usage, self._report)):
                self._report(f"listening on {settings.lake_service_listen}")
                self._is_ready = True
                stop.wait()

    @override
    def is_ready(self) -> bool:
        return self._is_ready

    @override
    def status(self) -> str:
        return ", ".join(f"{name}: {count:,}" for name, count in self._usage.counts.items())

    @override
    def result(self) -> dict[str, object]:
        return dict(self._usage.counts)
