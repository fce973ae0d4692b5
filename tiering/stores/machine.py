"""Find out how many CPU cores and how much memory this process may use, taking cgroup limits into account.

The functions' `root` argument is the directory that contains `proc` and `sys`.

Source: https://docs.kernel.org/admin-guide/cgroup-v2.html and cgroup-v1/memory.html
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path


def count_cores(root: Path = Path("/")) -> int:
    """Return how many CPU cores this process may use, considering its CPU affinity and its cgroup quota (rounded
    up).
    """
    limits = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for values in _read_cgroups(root, "cpu", ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        match values:
            case [quota, period] if quota.isdigit():
                limits.append(math.ceil(int(quota) / int(period)))
    return min(limits)


def measure_memory_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the limit of the process's cgroup if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for values in _read_cgroups(root, "memory", ["memory.max", "memory.high"], ["memory.limit_in_bytes"]):
        limits += [int(value) for value in values if value.isdigit()]
    return min(limits)


def _read_cgroups(root: Path, controller: str, v2_files: list[str], v1_files: list[str]) -> Iterator[list[str]]:
    """Yield the contents of the given control files, split into words, for the process's cgroup and each ancestor.

    In a container, the process's own cgroup may appear as the root.
    """
    for line in _read_if_present(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount = root / "sys/fs/cgroup"
            names = v2_files
        elif controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
            names = v1_files
        else:
            continue
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents):
            yield " ".join(_read_if_present(mount / directory / name) for name in names).split()


def _read_if_present(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
