"""The child process of `workers.py`."""

from __future__ import annotations

import os
import time
from datetime import datetime
from typing import Any


def backlog(environment: dict[str, str], dataset: str, now: str, processes: dict[str, list[int]]) -> dict[str, Any]:
    """Run the warm-to-cold flow; measure its duration, and the CPU seconds of each kind of process."""
    os.environ.update(environment)
    import prefect_dask.task_runners  # noqa: F401  # imports are not timed

    from flows.lifecycle import warm_to_cold
    from tiering.embedded.progress import measure_work

    def used() -> dict[str, float]:
        return {"flow": time.process_time(), **{name: measure_work(pids)[0] for name, pids in processes.items()}}

    at = datetime.fromisoformat(now)
    warm_to_cold(dataset=dataset, at=at, dry_run=True)
    began = time.monotonic()
    before = used()
    message = warm_to_cold(dataset=dataset, at=at, return_state=True).message
    seconds = time.monotonic() - began
    return {"message": message, "seconds": seconds, "cpu": {name: s - before[name] for name, s in used().items()}}
