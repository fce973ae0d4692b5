"""Let the flow runs of the pool end, and no other begin, while something is changed that they could not follow.

Runs that are due meanwhile begin afterwards. A pause that was cut off is lifted by the next `tiering up`.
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
LOOK_SECONDS = 1.0


@contextmanager
def paused(
    environment: Callable[[], Mapping[str, str]], say: Callable[[str], None], check: Callable[[], None]
) -> Iterator[None]:
    """Wait until no flow run is under way; carry out the body; let them begin again.

    `environment` returns what a Prefect client needs, which the body may change. `check` is called while waiting, and
    may raise to give up.
    """
    before = environment()
    if not _ask(before, "GET", POOL)["is_paused"]:  # else somebody wants it so
        _mark(before).touch()
        _ask(before, "PATCH", POOL, {"is_paused": True})
    try:
        told: list[str] = []
        while names := _under_way(before):
            if names != told:
                say(f"waiting for flow runs to end: {', '.join(names)}")
            told = names
            check()
            time.sleep(LOOK_SECONDS)
        yield
    finally:
        with suppress(OSError):  # the server did not come up: the next start lifts it
            lift(environment())


def lift(environment: Mapping[str, str]) -> None:
    """Let runs begin again, if it was we who held them up."""
    if _mark(environment).exists():
        _ask(environment, "PATCH", POOL, {"is_paused": False})
        _mark(environment).unlink()


def _under_way(environment: Mapping[str, str]) -> list[str]:
    asked = {"flow_runs": {"state": {"type": {"any_": UNFINISHED}}}, "work_pools": {"name": {"any_": ["local"]}}}
    return sorted(run["name"] for run in _ask(environment, "POST", "/flow_runs/filter", asked))


def _mark(environment: Mapping[str, str]) -> Path:
    return Path(environment["PREFECT_HOME"], "paused")


def _ask(environment: Mapping[str, str], method: str, path: str, body: object = None) -> Any:
    login = b64encode(environment["PREFECT_API_AUTH_STRING"].encode()).decode()
    head = {"Content-Type": "application/json", "Authorization": f"Basic {login}"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(environment["PREFECT_API_URL"] + path, data, head, method=method)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.loads(answer.read() or "null")
