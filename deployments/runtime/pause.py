"""Pause the embedded Prefect server's work pool during a change that would break running flows, such as a new login.

The change waits until the running flows have finished. Runs that become due meanwhile start afterwards. If the change
is interrupted, the next `tiering up` resumes the pool. A Prefect server that the user operates is never paused, because
Tiering does not change its login.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from tiering.config.prefect_api import UNFINISHED, PrefectServer
from tiering.errors import AccessDenied, StoreUnavailable, TimedOut

POLL_SECONDS = 1.0
WAIT_SECONDS_MAX = 3600.0


@contextmanager
def pause_pool(
    environment: Callable[[], Mapping[str, str]], pool: str, report: Callable[[str], None], check: Callable[[], None]
) -> Iterator[None]:
    """Pause the pool and wait for its flow runs to finish; resume it after the block.

    `environment` returns a Prefect client's variables, which the block may change. `check` is called while waiting,
    and may raise to abort.

    Raises:
        TimedOut: runs are still in progress after WAIT_SECONDS_MAX. The pool is resumed.
    """
    old_env = environment()
    if not _request(old_env, "GET", f"/work_pools/{pool}")["is_paused"]:  # a pool that a user has paused stays paused
        _marker_path(old_env).touch()
        _request(old_env, "PATCH", f"/work_pools/{pool}", {"is_paused": True})
    try:
        last_names: list[str] = []
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while names := _unfinished_runs(old_env, pool):
            if time.monotonic() > deadline:
                cause = (
                    f"these flow runs are still running after {WAIT_SECONDS_MAX / 60:.0f} minutes: {', '.join(names)}"
                )
                raise TimedOut("drain the work pool", pool, cause, "Try again when they have ended, or cancel them.")
            if names != last_names:
                report(f"waiting for flow runs to finish: {', '.join(names)}")
            last_names = names
            check()
            time.sleep(POLL_SECONDS)
        yield
    finally:
        with suppress(StoreUnavailable, AccessDenied):  # the server did not restart: the next `up` resumes the pool
            resume_pool(environment(), pool)


def resume_pool(environment: Mapping[str, str], pool: str) -> None:
    """Resume the pool if `pause_pool` has paused it."""
    if _marker_path(environment).exists():
        _request(environment, "PATCH", f"/work_pools/{pool}", {"is_paused": False})
        _marker_path(environment).unlink()


def _unfinished_runs(environment: Mapping[str, str], pool: str) -> list[str]:
    filters = {"flow_runs": {"state": {"type": {"any_": UNFINISHED}}}, "work_pools": {"name": {"any_": [pool]}}}
    return sorted(run["name"] for run in _request(environment, "POST", "/flow_runs/filter", filters))


def _marker_path(environment: Mapping[str, str]) -> Path:
    return Path(environment["PREFECT_HOME"], "paused")


def _request(environment: Mapping[str, str], method: str, path: str, body: object = None) -> Any:
    with closing(PrefectServer(environment)) as server:
        return server.request(method, path, body)
