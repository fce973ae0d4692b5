"""Choose the default memory limit for a query from the size of the machine's memory and the cgroup's limit."""

from __future__ import annotations

from pathlib import Path

from tiering.stores.machine import measure_memory_bytes

AUTO = "auto"
_SMALL_MACHINE_BYTES = 512_000_000


def default_limit_bytes(root: Path = Path("/")) -> int:
    """Return the default memory limit for queries: a quarter of the machine's or cgroup's memory.

    On small machines, return 512 MB or half the memory, whichever is less. `/proc` and `/sys` are read under `root`.
    """
    total = measure_memory_bytes(root)
    return max(total // 4, min(total // 2, _SMALL_MACHINE_BYTES))
