"""Run the WAL archiver and the heartbeat on the user's own servers, if the policy needs them and nobody else does.

The user may run either of them in a systemd unit of its own, or in a terminal.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import override

from tiering.backup import SLOT, WalServer, api
from tiering.context import load_policies
from tiering.context.jobs import require_valid_policy
from tiering.errors import LeaseHeld, PolicyError
from tiering.model.backup import StoreName
from tiering.policy.recovery import find_objectives
from tiering.process.service import Reporter, Service
from tiering.settings import Settings, load_settings

EVERY_SECONDS = 15.0


def _explain_idle_archiver(settings: Settings) -> str:
    if StoreName.POSTGRESQL not in api.read_strategy(settings).streamed:
        return "the policy has no `log: continuous`"
    slot = WalServer(settings.hot_pg_url).slot(SLOT)
    return "another archiver is running" if slot and slot.is_active else ""


def _explain_idle_heartbeat(settings: Settings) -> str:
    file = settings.policies
    is_needed = find_objectives(require_valid_policy(file), str(file)) or load_policies(file).regions
    return "" if is_needed else "the policy has no drill"


_EXPLAINERS = {"postgresql-log": _explain_idle_archiver, "heartbeat": _explain_idle_heartbeat}


class StandbyService(Service):
    """Waits until there is work for the service from `make`, and then runs it. While it waits, it counts as ready."""

    def __init__(self, name: str, log: Reporter, make: Callable[[], Service]) -> None:
        self._explain = _EXPLAINERS[name]
        self._log = log
        self._make = make
        self._running: Service | None = None
        self._reason = ""

    @override
    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            reason = "the policy file is invalid"
            with suppress(PolicyError):
                reason = self._explain(load_settings())
            if not reason:
                reason = self._run_service(stop)
            if reason and reason != self._reason:
                self._log(f"waiting: {reason}")
            self._reason = reason
            stop.wait(EVERY_SECONDS)

    def _run_service(self, stop: threading.Event) -> str:
        self._running = self._make()
        try:
            self._running.run(stop)
        except LeaseHeld as exc:
            return exc.cause
        finally:
            self._running = None
        return ""

    @override
    def is_ready(self) -> bool:
        service = self._running
        return service.is_ready() if service else bool(self._reason)

    @override
    def status(self) -> str:
        service = self._running
        return service.status() if service else self._reason

    @override
    def result(self) -> dict[str, object]:
        return self._running.result() if self._running else {}
