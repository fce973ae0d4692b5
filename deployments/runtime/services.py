"""Run Tiering's background services, such as WAL and oplog archiving, monitoring and housekeeping.

Other services write the heartbeat records that restores are checked against, and mirror data to other regions. All
services run as threads of one process, and so share their imports. A service that stops is restarted, and the cause is
written to its log.
"""

from __future__ import annotations

import signal
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from deployments.runtime.memory import release_memory_periodically
from deployments.runtime.restart import DELAY_SECONDS, keep_running, log_to_stderr
from deployments.runtime.service_status import ServiceStatus, write_statuses
from tiering.errors import TieringError, TransientError
from tiering.model.backup import PLATFORM, StoreName
from tiering.model.text import lines
from tiering.process.service import Reporter, Service
from tiering.settings import read_variables

NAMES = (
    *("postgresql-log", "mongodb-log", "platform-log", "heartbeat", "log-gaps", "monitor", "mirror"),
    *("gateway", "lake-service", "housekeeping", "policy-watch"),
)
STANDBY_VARIABLE = "TIERING_STANDBY_SERVICES"
"""Names the services that are wrapped in `StandbyService`, separated by spaces."""

RESTART_DELAYS = (DELAY_SECONDS, 300.0)
STOP_SECONDS_MAX = 12.0
STATUS_SECONDS = 0.5


def make_service(name: str, log: Reporter) -> Service:
    """Create the service of this name, importing only what it needs."""
    if name in read_variables()[1].get(STANDBY_VARIABLE, "").split():
        from deployments.runtime.standby import StandbyService

        return StandbyService(name, log, partial(_make_active_service, name, log))
    return _make_active_service(name, log)


def _make_active_service(name: str, log: Reporter) -> Service:
    match name:
        case "postgresql-log":
            from tiering.backup import ArchiverSupervisor, WalArchiveService

            return ArchiverSupervisor(log, StoreName.POSTGRESQL, lambda: WalArchiveService(log))
        case "mongodb-log" | "platform-log":
            from tiering.backup import ArchiverSupervisor

            source = PLATFORM if name == "platform-log" else ""
            return ArchiverSupervisor(log, StoreName.MONGODB, lambda: _make_oplog_service(log, source), source)
        case "heartbeat":
            from tiering.recovery import HeartbeatService

            return HeartbeatService(log)
        case "monitor":
            from deployments.drift import CHECKS
            from deployments.runtime.events import emit_alert_events
            from tiering.monitor import load_alert_rules
            from tiering.monitor.api import Monitor

            return Monitor(log, also=partial(emit_alert_events, rules=load_alert_rules()), extra_checks=CHECKS)
        case "mirror":
            from tiering.regions import MirrorService

            return MirrorService(log, waits=True)
        case "gateway":
            from tiering.tradingagents.gateway import Gateway

            return Gateway(log)
        case "lake-service":
            from tiering.lake_service import LakeService

            return LakeService(log)
        case "housekeeping":
            from deployments.runtime.housekeeping import Housekeeping

            return Housekeeping(log)
        case "policy-watch":
            from deployments.runtime.policy_watch import PolicyWatch

            return PolicyWatch(log)
        case _:
            from deployments.runtime.gaps import GapWatch

            return GapWatch(log)


def _make_oplog_service(log: Reporter, source: str) -> Service:
    from tiering.backup import OplogArchiveService

    return OplogArchiveService(log, source or None)


def run_services(names: Sequence[str], logs: Path | None, home: Path | None = None) -> int:
    """Run services until SIGTERM or SIGINT. A service that does not stop in time is abandoned.

    Their statuses are written to the directory `logs`. A container has none, and its probe reads them from `home`.
    """
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    services = [SupervisedService(name, make_service, logs and logs / f"{name}.log") for name in names]
    threads = [threading.Thread(target=service.run, args=(stop,), daemon=True) for service in services]
    if status_dir := logs or home:
        threads.append(threading.Thread(target=_publish_statuses, args=(services, status_dir, stop), daemon=True))
    for thread in threads:
        thread.start()
    release_memory_periodically()
    stop.wait()
    deadline = time.monotonic() + STOP_SECONDS_MAX
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return 0


def _publish_statuses(services: Sequence[SupervisedService], logs: Path, stop: threading.Event) -> None:
    published = None
    while not stop.wait(STATUS_SECONDS):
        statuses = {service.name: service.status() for service in services}
        if statuses != published:
            with suppress(OSError):  # such as a full disk; the next round tries again
                write_statuses(logs, statuses)
                published = statuses


class SupervisedService:
    """A service that is created again whenever it stops. It logs to `file`, or to stderr if that is None."""

    def __init__(self, name: str, make: Callable[[str, Reporter], Service], file: Path | None) -> None:
        self.name = name
        self._make = make
        self._file = file
        self._service: Service | None = None
        self._last_message = "it is still starting"
        self._has_failed = False

    def run(self, stop: threading.Event, delays: tuple[float, float] = RESTART_DELAYS) -> None:
        """Keep the service running until `stop` is set."""
        keep_running(partial(self._run_once, stop), stop.wait, self._log, delays)

    def status(self) -> ServiceStatus:
        """Return whether the service is ready. If it is not ready, its last log message is given as the reason."""
        service = self._service
        if service is not None and service.is_ready():
            return ServiceStatus()
        return ServiceStatus(self._last_message, self._has_failed)

    def _run_once(self, stop: threading.Event) -> str:
        self._has_failed = False
        try:
            self._service = self._make(self.name, self._log)
            self._service.run(stop)
        except TieringError as exc:
            self._last_message = str(exc)
            self._has_failed = not isinstance(exc, TransientError)
            return str(exc)
        except Exception:  # a bug in one service must not stop the others
            return traceback.format_exc()
        finally:
            self._service = None
        return "the service stopped"

    def _log(self, text: str) -> None:
        self._last_message = text
        if self._file is None:
            log_to_stderr(f"{self.name}: {lines(text)}")
            return
        with self._file.open("a", encoding="utf-8") as stream:
            stream.write(f"{time.strftime('%F %T')} {lines(text)}\n")
