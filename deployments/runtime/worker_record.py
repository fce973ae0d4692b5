"""The file in PREFECT_HOME from which a container's readiness probe learns the name and pool of its worker."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

FILE = "worker.json"


def find_prefect_home() -> Path:
    """Return the directory in which a container's processes leave their state for its probe."""
    return Path(os.environ.get("PREFECT_HOME", "~/.prefect")).expanduser()


@dataclass(frozen=True)
class WorkerRecord:
    """The name under which a worker sends its heartbeats to Prefect, and the work pool that it polls."""

    name: str
    pool: str

    @staticmethod
    def read(prefect_home: Path) -> WorkerRecord | None:
        """Return the record, or None if the worker has not started yet."""
        try:
            return WorkerRecord(**json.loads((prefect_home / FILE).read_bytes()))
        except FileNotFoundError, ValueError:  # the latter while it is being written
            return None

    @staticmethod
    def remove(prefect_home: Path) -> None:
        """Remove the record of an earlier start, whose worker Prefect still lists as online for a while."""
        (prefect_home / FILE).unlink(missing_ok=True)

    def write(self, prefect_home: Path) -> None:
        prefect_home.mkdir(mode=0o700, parents=True, exist_ok=True)
        (prefect_home / FILE).write_bytes(json.dumps(asdict(self)).encode())
