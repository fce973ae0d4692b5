"""Choose a query's memory limit from the machine and the process's cgroup.

Source: https://docs.kernel.org/admin-guide/cgroup-v2.html and cgroup-v1/memory.html
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

AUTO = "auto"
_SMALL_MACHINE_BYTES = 512_000_000


def default_limit_bytes(root: Path = Path("/")) -> int:
    """Return a quarter of the memory; if that is less than 512 MB, up to half. `root` has `proc` and `sys`."""
    total = min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *_read_cgroup_limits(root)])
    return max(total // 4, min(total // 2, _SMALL_MACHINE_BYTES))


def _read_cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the limits of the process's cgroup and its ancestors. A container may see its own one as the root."""
    for line in _read_if_present(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount, names = root / "sys/fs/cgroup", ["memory.max", "memory.high"]
        elif "memory" in controllers.split(","):
            mount, names = root / "sys/fs/cgroup/memory", ["memory.limit_in_bytes"]
        else:
            continue
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents):
            values = (_read_if_present(mount / directory / name).strip() for name in names)
            yield from (int(value) for value in values if value.isdigit())


def _read_if_present(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
