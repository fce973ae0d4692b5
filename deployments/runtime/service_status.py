"""Read and write services.json, which tells `tiering up` and a container's probe which services are ready."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from tiering.embedded import ProcessIdentity, is_running, read_start_token, write_private

FILE = "services.json"


@dataclass(frozen=True)
class ServiceStatus:
    """Whether a background service is ready.

    Attributes:
        problem: Why the service is not ready, or an empty string if it is ready.
        has_failed: Whether the service has failed, so that waiting longer is unlikely to help.
    """

    problem: str = ""
    has_failed: bool = False


def write_statuses(logs: Path, statuses: Mapping[str, ServiceStatus]) -> None:
    """Write the status of each background service to services.json, where `tiering up` reads it."""
    services = {name: asdict(status) for name, status in statuses.items()}
    process = [os.getpid(), read_start_token(os.getpid())]
    write_private(logs / FILE, json.dumps({"process": process, "services": services}))


def read_statuses(logs: Path) -> dict[str, ServiceStatus]:
    """Read the status of each background service from services.json. The result is empty if their process has
    exited.
    """
    try:
        document = json.loads((logs / FILE).read_text(encoding="utf-8"))
    except FileNotFoundError, ValueError:
        return {}
    if not is_running(ProcessIdentity(*document["process"])):
        return {}
    return {name: ServiceStatus(**status) for name, status in document["services"].items()}
