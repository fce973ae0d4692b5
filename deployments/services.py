"""The services of ours that are always there, as threads of one process: what each of them imports is paid for once.

Archiving of the logs, the heartbeat, the watch over gaps, the monitor, the mirror. A service that ends is started
again, and tells why in a log of its own, or on stderr where there is no directory of logs.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

from deployments.memory import give_back_often
from tiering.errors import TieringError
from tiering.model.text import lines
from tiering.service import Service, Tell

NAMES = ("postgresql-log", "mongodb-log", "heartbeat", "log-gaps", "monitor", "mirror")
AGAIN_SECONDS, AGAIN_SECONDS_MAX = 2.0, 300.0
"""Pause before a service that ended is started again; doubled each time, until it has lived for the longest pause."""
LEAVE_SECONDS_MAX = 12.0


def make_service(name: str, tell: Tell) -> Service:
    """Make a service ready."""
    match name:
        case "postgresql-log":
            from tiering.backup.postgres.service import PostgresLog

            return PostgresLog(tell)
        case "mongodb-log":
            from tiering.backup.mongo.service import MongoLog

            return MongoLog(tell)
        case "heartbeat":
            from tiering.recovery.heartbeat_service import Heartbeat

            return Heartbeat(tell)
        case "monitor":
            from deployments.events import tell_prefect
            from deployments.lateness import look_at_runs
            from tiering.monitor.api import Monitor

            return Monitor(tell, also=tell_prefect, more={"prefect": look_at_runs})
        case "mirror":
            from tiering.regions.mirror import Mirrors

            return Mirrors(tell, waits=True)
        case _:
            from deployments.gaps import GapWatch

            return GapWatch(tell)


def run_services(names: Sequence[str], logs: Path | None) -> int:
    """Run them until SIGTERM; who does not end in time is left where it is."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    threads = [
        threading.Thread(
            target=keep_running, args=(name, make_service, logs and logs / f"{name}.log", stop), daemon=True
        )
        for name in names
    ]
    for thread in threads:
        thread.start()
    give_back_often()
    stop.wait()
    deadline = time.monotonic() + LEAVE_SECONDS_MAX
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return 0


def keep_running(
    name: str,
    make: Callable[[str, Tell], Service],
    log: Path | None,
    stop: threading.Event,
    again_seconds: float = AGAIN_SECONDS,
) -> None:
    """Start a service again whenever it ends, until told to stop."""

    def tell(text: str) -> None:
        if log is None:
            print(f"{time.strftime('%F %T')} {name}: {lines(text)}", file=sys.stderr, flush=True)
            return
        with log.open("a", encoding="utf-8") as file:
            file.write(f"{time.strftime('%F %T')} {lines(text)}\n")

    pause = again_seconds
    while not stop.is_set():
        began = time.monotonic()
        try:
            make(name, tell).run(stop)
            cause = "it ended by itself"
        except TieringError as exc:
            cause = str(exc)
        except Exception:  # a fault of ours: the other services go on, and this one gets another chance
            cause = traceback.format_exc()
        if stop.is_set():
            return
        lived = time.monotonic() - began
        pause = again_seconds if lived >= AGAIN_SECONDS_MAX else min(pause * 2, AGAIN_SECONDS_MAX)
        tell(f"{cause}; again in {pause:.0f} s")
        stop.wait(pause)
