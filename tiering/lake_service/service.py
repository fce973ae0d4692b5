"""The lake service as a long-running service."""

from __future__ import annotations

import threading
from contextlib import closing
from dataclasses import replace

from typing_extensions import override

from tiering.context import load_policies
from tiering.lake_service.limits import ServiceLimits, ServiceUsage
from tiering.lake_service.listener import LakeListener
from tiering.service import Reporter, Service
from tiering.settings import Settings, load_settings
from tiering.stores.opening import Stores, open_stores


class LakeService(Service):
    """Serves cold rows to postgres_fdw. It follows edits of the policy file, and needs no store until a login."""

    def __init__(self, report: Reporter, settings: Settings | None = None) -> None:
        self._report, self._settings = report, settings or load_settings()
        limits = ServiceLimits(self._settings.lake_service_readers, self._settings.lake_service_reader_bytes)
        self._usage = ServiceUsage(limits)

    @override
    def run(self, stop: threading.Event) -> None:
        settings = self._settings
        with open_stores(settings, load_policies(settings.policies), migrates=False) as stores:

            def current_stores() -> Stores:
                return replace(stores, policies=load_policies(settings.policies))

            with closing(LakeListener(settings, current_stores, self._usage, self._report)):
                self._report(f"listening on {settings.lake_service_listen}")
                stop.wait()

    @override
    def status(self) -> str:
        return ", ".join(f"{name}: {count:,}" for name, count in self._usage.counts.items())

    @override
    def result(self) -> dict[str, object]:
        return dict(self._usage.counts)
