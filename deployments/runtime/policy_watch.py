"""The background service `policy-watch`, which deploys the policy file whenever it has been saved."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import override

from deployments.drift import list_differences
from deployments.runtime.bringup import redeploy
from tiering.context.saved_policy import SavedPolicy
from tiering.errors import TieringError
from tiering.process.service import Reporter, Service
from tiering.settings import configured_policies, read_variables

EVERY_SECONDS = 15.0
RETRY_SECONDS = 120.0


class PolicyWatch(Service):
    """Keeps Prefect's deployments in line with the policy. If it cannot, the monitor reports the difference."""

    def __init__(self, log: Reporter) -> None:
        self._log = log
        self._policy = SavedPolicy(configured_policies())
        self._stack_dir = Path(read_variables()[1].get("TIERING_STACK_DIR", ".stack"))
        self._deploy_count = 0

    @override
    def run(self, stop: threading.Event) -> None:
        while not stop.wait(EVERY_SECONDS):
            try:
                self._follow()
            except TieringError as exc:
                self._log(f"the policy was not deployed: {exc}")
                stop.wait(RETRY_SECONDS)

    def _follow(self) -> None:
        if text := self._policy.poll():
            if list_differences():
                redeploy(self._stack_dir, Path.cwd(), lambda name, line: self._log(f"{name}: {line}"))
                self._deploy_count += 1
            self._policy.applied = text

    @override
    def status(self) -> str:
        return f"deploys: {self._deploy_count}"

    @override
    def result(self) -> dict[str, object]:
        return {"deploys": self._deploy_count}
