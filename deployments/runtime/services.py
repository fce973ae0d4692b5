"""The background services: WAL and oplog archiving, the heartbeat, the monitor, the mirror, housekeeping and others.

They run as threads of one process, and so share their imports. A service that stops is restarted, and the cause is
written to its log.
"""

from __future__ import annotations

import signal
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

from deployments.runtime.memory import release_memory_periodically
from deployments.runtime.restart import DELAY_SECONDS, keep_running, log_to_stderr
from tiering.errors import TieringError
from tiering.model.backup import StoreName
from tiering.model.text import lines
from tiering.service import Reporter, Service

NAMES = (
    *("postgresql-log", "mongodb-log", "heartbeat", "log-gaps", "monitor", "mirror"),
    *("gateway", "lake-service", "housekeeping"),
)
RESTART_DELAYS = (DELAY_SECONDS, 300.0)
STOP_SECONDS_MAX = 12.0


def make_service(name: str, log: Reporter) -> Service:
    """Create the service of this name, importing only what it needs."""
    match name:
        case "postgresql-log":
            from tiering.backup.archiver import ArchiverSupervisor
            from tiering.backup.postgres.service import WalArchiveService

            return ArchiverSupervisor(log, StoreName.POSTGRESQL, lambda: WalArchiveService(log))
        case "mongodb-log":
            from tiering.backup.archiver import ArchiverSupervisor

            return ArchiverSupervisor(log, StoreName.MONGODB, lambda: _make_oplog_service(log))
        case "heartbeat":
            from tiering.recovery.heartbeat import HeartbeatService

            return HeartbeatService(log)
        case "monitor":
            from deployments.runtime.events import emit_alert_events
            from tiering.monitor.api import Monitor

            return Monitor(log, also=emit_alert_events)
        case "mirror":
            from tiering.regions.mirrors import MirrorService

            return MirrorService(log, waits=True)
        case "gateway":
            from tiering.gateway.service import Gateway

            return Gateway(log)
        case "lake-service":
            from tiering.lake_service.service import LakeService

            return LakeService(log)
        case "housekeeping":
            from deployments.runtime.housekeeping import Housekeeping

            return Housekeeping(log)
        case _:
            from deployments.runtime.gaps import GapWatch

            return GapWatch(log)


def _make_oplog_service(log: Reporter) -> Service:
    from tiering.backup.mongo.service import OplogArchiveService

    return OplogArchiveService(log)


def run_services(names: Sequence[str], logs: Path | None) -> int:
    """Run services until SIGTERM or SIGINT. A service that does not stop in time is abandoned."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    threads = [
        threading.Thread(target=supervise, args=(name, make_service, logs and logs / f"{name}.log", stop), daemon=True)
        for name in names
    ]
    for thread in threads:
        thread.start()
    release_memory_periodically()
    stop.wait()
    deadline = time.monotonic() + STOP_SECONDS_MAX
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return 0


def supervise(
    name: str,
    make: Callable[[str, Reporter], Service],
    file: Path | None,
    stop: threading.Event,
    delays: tuple[float, float] = RESTART_DELAYS,
) -> None:
    """Keep one service running until `stop` is set. It logs to `file`, or to stderr if that is None."""

    def log(text: str) -> None:
        if file is None:
            log_to_stderr(f"{name}: {lines(text)}")
            return
        with file.open("a", encoding="utf-8") as stream:
            stream.write(f"{time.strftime('%F %T')} {lines(text)}\n")

    def run_once() -> str:
        try:
            make(name, log).run(stop)
        except TieringError as exc:
            return str(exc)
        except Exception:  # a bug in one service must not stop the others
            return traceback.format_exc()
        return "the service stopped"

    keep_running(run_once, stop.wait, log, delays)
