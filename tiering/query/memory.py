"""Choose a query's memory limit from the machine and the process's cgroup."""

from __future__ import annotations

from pathlib import Path

from tiering.stores.machine import measure_memory_bytes

AUTO = "auto"
_SMALL_MACHINE_BYTES = 512_000_000


def default_limit_bytes(root: Path = Path("/")) -> int:
    """Return a quarter of the memory; if that is less than 512 MB, up to half. `root` has `proc` and `sys`."""
    total = measure_memory_bytes(root)
    return max(total // 4, min(total // 2, _SMALL_MACHINE_BYTES))
