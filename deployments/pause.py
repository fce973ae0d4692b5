"""Drain the work pool during a change that running flows would not survive, such as a new Prefect login.

Runs that become due meanwhile start afterwards. If the change is interrupted, the next `tiering up` resumes the pool.
"""

from __future__ import annotations

import json
import time
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

POOL = "/work_pools/local"
UNFINISHED = ("RUNNING", "PENDING", "CANCELLING")
POLL_SECONDS = 1.0


@contextmanager
def paused(
    environment: Callable[[], Mapping[str, str]], report: Callable[[str], None], check: Callable[[], None]
) -> Iterator[None]:
    """Pause the pool and wait for its flow runs to finish; resume it after the block.

    `environment` returns a Prefect client's variables, which the block may change. `check` is called while waiting,
    and may raise to abort.
    """
    before = environment()
    if not _request(before, "GET", POOL)["is_paused"]:  # a pool that a user has paused stays paused
        _marker(before).touch()
        _request(before, "PATCH", POOL, {"is_paused": True})
    try:
        reported: list[str] = []
        while names := _unfinished_runs(before):
            if names != reported:
                report(f"waiting for flow runs to finish: {', '.join(names)}")
            reported = names
            check()
            time.sleep(POLL_SECONDS)
        yield
    finally:
        with suppress(OSError):  # the server did not restart: the next `up` resumes the pool
            resume(environment())


def resume(environment: Mapping[str, str]) -> None:
    """Resume the pool if `paused` has paused it."""
    if _marker(environment).exists():
        _request(environment, "PATCH", POOL, {"is_paused": False})
        _marker(environment).unlink()


def _unfinished_runs(environment: Mapping[str, str]) -> list[str]:
    filters = {"flow_runs": {"state": {"type": {"any_": UNFINISHED}}}, "work_pools": {"name": {"any_": ["local"]}}}
    return sorted(run["name"] for run in _request(environment, "POST", "/flow_runs/filter", filters))


def _marker(environment: Mapping[str, str]) -> Path:
    return Path(environment["PREFECT_HOME"], "paused")


def _request(environment: Mapping[str, str], method: str, path: str, body: object = None) -> Any:
    login = b64encode(environment["PREFECT_API_AUTH_STRING"].encode()).decode()
    headers = {"Content-Type": "application/json", "Authorization": f"Basic {login}"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(environment["PREFECT_API_URL"] + path, data, headers, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.loads(response.read() or "null")
