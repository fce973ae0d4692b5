"""Rotate the log files of the servers that Tiering runs, by copying each file and then emptying it.

For example, `postgres.log` is copied to `postgres.log.1`.

The servers keep their logs open, and most cannot be asked to reopen them. The servers write in append mode, so they
continue at the start of the emptied file. A line that is written between the end of the copy and the truncation is
lost.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from tiering.embedded import REGIONS

SIZE_BYTES_MAX = 10 << 20
COPIES = 2


def rotate_logs(stack_dir: Path) -> list[Path]:
    """Rotate each log of a stack and its regions that has reached SIZE_BYTES_MAX, and return those logs."""
    logs = sorted([*stack_dir.glob("logs/*.log"), *stack_dir.glob(f"{REGIONS}/*/logs/*.log")])
    active_logs = [log for log in logs if not log.name.endswith(".previous.log")]
    large_logs = [log for log in active_logs if log.stat().st_size >= SIZE_BYTES_MAX]
    for log in large_logs:
        _rotate(log)
    return large_logs


def _rotate(log: Path) -> None:
    copies = [log.with_name(f"{log.name}.{number}") for number in range(1, COPIES + 1)]
    for newer, older in reversed(list(zip(copies, copies[1:], strict=False))):
        if newer.exists():
            newer.replace(older)
    try:
        shutil.copyfile(log, copies[0])
    finally:  # also if the disk is full, which a log must not keep it
        os.truncate(log, 0)
