"""`python -m deployments.runtime.abandoned WORKER …`: end the flow runs of workers that have just exited.

When a Prefect worker is stopped, it leaves its runs in the state Running, although their processes end with it.
"""

from __future__ import annotations

import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta

from deployments.runs import reconcile_worker
from deployments.runtime.restart import log_to_stderr
from tiering.errors import TieringError
from tiering.settings import require_prefect_server

REPEAT_DELAY = timedelta(minutes=10)
"""A backup is repeated only once. If it started at once, it would go to the worker that a rollout stops next."""

if __name__ == "__main__":
    repeat_at = datetime.now(UTC) + REPEAT_DELAY
    try:
        with closing(require_prefect_server()) as server:
            for worker in sys.argv[1:]:
                log_to_stderr(f"flow runs left by {worker}: {reconcile_worker(server, worker, repeat_at)}")
    except TieringError as exc:
        raise SystemExit(
            f"Prefect marks the unfinished runs as Crashed when it misses their heartbeats: {exc}"
        ) from None
