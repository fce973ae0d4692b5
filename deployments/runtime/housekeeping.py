"""The background service `housekeeping`, which does routine maintenance while Tiering runs.

It rotates log files, saves a record of what users have paused in Prefect, and cleans up after killed processes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import override

from deployments.pauses import PauseKeeper
from deployments.runs import current_server
from deployments.runtime.logs import rotate_logs
from deployments.runtime.lost_runs import LostRuns
from tiering.embedded import configured_scratch_dir, remove_abandoned
from tiering.errors import SettingsError, TieringError
from tiering.process.service import Reporter, Service
from tiering.settings import read_variables

EVERY_SECONDS = 120.0
PAUSES_SECONDS = 30.0


class Housekeeping(Service):
    """A background service that runs the cleanup tasks every two minutes. A failed task does not stop the rest."""

    def __init__(self, log: Reporter) -> None:
        self._log = log
        self._lost_runs = LostRuns()
        self._pauses = PauseKeeper(log)
        self._action_count = 0

    @override
    def run(self, stop: threading.Event) -> None:
        chores_at = time.monotonic() + EVERY_SECONDS
        while not stop.wait(PAUSES_SECONDS):
            self._sync_pauses()
            if time.monotonic() >= chores_at:
                self.run_chores()
                chores_at = time.monotonic() + EVERY_SECONDS
        self._sync_pauses()  # people pause a deployment, and at once stop everything for the recovery

    def _sync_pauses(self) -> None:
        with suppress(SettingsError), closing(current_server()) as server:  # the chores report a missing address
            self._pauses.sync(server)

    def run_chores(self) -> None:
        """Run each cleanup task once, and log what it has done."""
        chores = {"rotate logs": _rotate_logs, "clear scratch space": _clear_scratch, "check runs": self._check_runs}
        for name, chore in chores.items():
            try:
                for action in chore():
                    self._action_count += 1
                    self._log(action)
            except (TieringError, OSError) as exc:
                self._log(f"could not {name}: {exc}")

    def _check_runs(self) -> Iterator[str]:
        with closing(current_server()) as server:
            yield from self._lost_runs.check(server, datetime.now(UTC))

    @override
    def status(self) -> str:
        return f"actions: {self._action_count}"

    @override
    def result(self) -> dict[str, object]:
        return {"actions": self._action_count}


def _rotate_logs() -> Iterator[str]:
    if stack_dir := read_variables()[1].get("TIERING_STACK_DIR"):  # containers log to stderr
        yield from (f"rotated {log}" for log in rotate_logs(Path(stack_dir)))


def _clear_scratch() -> Iterator[str]:
    yield from (f"removed {path}, which a killed process left" for path in remove_abandoned(configured_scratch_dir()))
