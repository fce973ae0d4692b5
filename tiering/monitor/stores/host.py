"""Look at this machine's disks: room, traffic, and how long a small write takes until it is safe."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from tiering.model.watched import Look, Series

PROBE_BYTES = 4096


def look_at_disks(directories: Iterable[Path]) -> Look:
    """Look at the disks that have these directories; a directory that is not there counts by its parent."""
    values, counts = {}, {}
    devices = {part.mountpoint: Path(part.device).name for part in psutil.disk_partitions(all=True)}
    traffic = psutil.disk_io_counters(perdisk=True)
    mounts = {_mount_of(directory): directory for directory in directories}
    for mount, directory in mounts.items():
        name = str(mount)
        try:
            room = psutil.disk_usage(name)
        except OSError:
            continue  # it was taken away a moment ago, or we may not look
        values[Series("available_storage_space", name)] = float(room.free)
        values[Series("storage_utilization", name)] = room.percent / 100
        if (seconds := _write_time(directory)) is not None:
            values[Series("storage_latency", f"disk {name}")] = seconds
        if told := traffic.get(devices.get(name, "")):
            counts[Series("disk_bytes", name)] = float(told.read_bytes + told.write_bytes)
            if hasattr(told, "busy_time"):
                counts[Series("disk_busy_seconds", name)] = told.busy_time / 1000
    return Look(values, counts)


def _mount_of(directory: Path) -> Path:
    found = directory.absolute()
    while not found.exists() or not found.is_mount():
        found = found.parent
    return found


def _write_time(directory: Path) -> float | None:
    """Write a little and wait until the disk has it; None where we may not write."""
    while not directory.exists():
        directory = directory.absolute().parent
    with suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
        began = time.perf_counter()
        file.write(bytes(PROBE_BYTES))
        file.flush()
        os.fsync(file.fileno())
        return time.perf_counter() - began
    return None
