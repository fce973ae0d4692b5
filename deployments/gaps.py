"""Watch over the stored logs: are they whole, and do they keep up? A change starts the flow `log-gaps`, which tells."""

from __future__ import annotations

import threading
from datetime import UTC, datetime

from prefect.deployments import run_deployment

from flows.backup import LATE
from tiering.backup import api as kit
from tiering.errors import TieringError
from tiering.service import Service, Tell

EVERY_SECONDS = 60.0
DEPLOYMENT = "log-gaps/all"


class GapWatch(Service):
    """Looks once a minute."""

    def __init__(self, tell: Tell) -> None:
        self._tell = tell
        self._known: frozenset[tuple[str, str]] = frozenset()

    def run(self, stop: threading.Event) -> None:
        """Look until told to end."""
        while not stop.wait(EVERY_SECONDS):
            try:
                gaps = kit.log_problems(*kit.opened(), datetime.now(UTC), LATE)
                found = frozenset((str(gap.store), gap.source) for gap in gaps)
                if found != self._known:
                    run_deployment(DEPLOYMENT, timeout=0, as_subflow=False)
                self._known = found
            except TieringError as exc:
                self._tell(f"the logs could not be looked after: {exc}")

    def status(self) -> str:
        """Say what was found last."""
        return ", ".join(f"{store}/{source}" for store, source in sorted(self._known)) or "no gap"

    def result(self) -> dict[str, object]:
        """Say what was found last."""
        return {"gaps": sorted(self._known)}
