"""Search for a stack's passwords and keys in every place that persists or that other users can see."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from benchmarks.flow.runs import PrefectApiClient
from tiering.embedded import Stack
from tiering.embedded.processes import find_descendants
from tiering.embedded.state import StackState

OWN_SECRETS = {
    "postgres": (),
    "redis": (),
    "mongo": (),
    "s3": ("s3", "s3.parts"),
    "prefect-server": ("postgres.prefect", "prefect"),
}
"""The secrets that each server's environment may contain. Processes that run flows need all of them."""

ANSWERS = ("flow_runs", "task_runs", "deployments", "artifacts", "logs", "work_pools", "block_documents", "variables")


def secrets_of(state: StackState) -> dict[str, str]:
    """Return all secrets of a stack, including the former ones of a rotation."""
    record = json.loads((state.directory / "stack.json").read_text())
    return record["secrets"] | {f"former {name}": value for name, value in record.get("former", {}).items() if value}


def leaks(stack: Stack, secrets: dict[str, str]) -> Iterator[str]:
    """Yield every place that contains a secret and must not."""
    for place, content, allowed in _places(stack):
        for name, secret in secrets.items():
            if secret.encode() in content and name not in allowed:
                yield f"{name} stands in {place}"


def _places(stack: Stack) -> Iterator[tuple[str, bytes, tuple[str, ...]]]:
    for name, process in stack.state.processes().items():
        server = next((own for own in OWN_SECRETS if name.startswith(own)), None)
        for pid in (process.pid, *(child.pid for child in find_descendants(process.pid))):
            yield f"the command line of {name}", _read(Path(f"/proc/{pid}/cmdline")), ()
            if server:
                yield f"the environment of {name}", _read(Path(f"/proc/{pid}/environ")), OWN_SECRETS[server]
    for path in stack.directory.rglob("*"):
        if path.is_file() and ("logs" in path.parts or path.suffix in (".log", ".txt")):
            yield str(path), path.read_bytes(), ()
    api = PrefectApiClient.of(stack)
    for kind in ANSWERS:
        yield f"Prefect's {kind}", json.dumps(api.post(f"/{kind}/filter", limit=200)).encode(), ()
    yield "Prefect's settings", json.dumps(api.get("/admin/settings")).encode(), ()


def cores(stack: Stack) -> Iterator[str]:
    """Yield every process that would dump core if it crashed."""
    for name, process in stack.state.processes().items():
        for pid in (process.pid, *(child.pid for child in find_descendants(process.pid))):
            for line in _read(Path(f"/proc/{pid}/limits")).decode().splitlines():
                if line.startswith("Max core file size") and line.split()[4] not in "01":
                    yield f"{name}: {line}"


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:  # the process has exited
        return b""
