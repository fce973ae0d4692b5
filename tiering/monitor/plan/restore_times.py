"""Warn in `tiering doctor` if test restores or logical backups take too long.

For example, the measured speed of test restores is compared with the recovery time objective (RTO) in the policy file.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta

from tiering.model.backup import Backup, BackupKind, StoreStrategy
from tiering.model.text import format_bytes, significant
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.policy.backups import shortest_backup_gap

SNAPSHOT_MAX = timedelta(minutes=30)
_RATE_SAMPLE_MIN = timedelta(minutes=1)
"""The shortest restore from which a restore rate is extrapolated.

A shorter restore is mostly server startup, which does not grow with the data.
"""


@dataclass(frozen=True, slots=True)
class TimedRestore:
    """The measured durations of a successful test restore of one backup.

    `duration` is the total time. `until_open` is the time without the checks of the restored data, if those checks were
    timed separately.
    """

    backup: Backup
    duration: timedelta
    until_open: timedelta


def check_interval(server: str, rules: StoreStrategy, restores: Sequence[TimedRestore]) -> Iterator[DoctorRemark]:
    """Warn if test restores take longer than the interval between them.

    `restores` contains the newest test restore of each kind of backup.
    """
    durations = [restore.duration for restore in restores]
    if rules.test_restore:
        duration = sum(durations, timedelta())
        interval = rules.test_restore.interval
    else:
        duration = max(durations, default=timedelta())
        interval = shortest_backup_gap(rules)
    if duration > interval:
        text = f"test restores take {_format_duration(duration)}, but are {_format_duration(interval)} apart"
        remedy = (
            f"Schedule fewer test restores. In backup_strategy.{rules.store}, write for example `test_restore: weekly "
            "sat 06:00 UTC`."
        )
        yield DoctorRemark(server, "test restores", DoctorVerdict.LIMIT, text, remedy)


def check_rto(server: str, restores: Sequence[TimedRestore], size_bytes: int, rto: timedelta) -> Iterator[DoctorRemark]:
    """Warn if a restore would exceed the RTO, at the rate measured in test restores.

    `size_bytes` is the size of the newest full backup.
    """
    duration = max((_estimate_restore(restore, size_bytes) for restore in restores), default=timedelta())
    if duration > rto:
        rate = format_bytes(round(size_bytes / duration.total_seconds()))
        text = f"at the measured {rate}/s, restoring {format_bytes(size_bytes)} takes {_format_duration(duration)}"
        text += f", but the RTO is {_format_duration(rto)}"
        remedy = "Keep a replica to fail over to, restore on faster disks and links, or raise `rto` in the policy file."
        yield DoctorRemark(server, "rto", DoctorVerdict.LIMIT, text, remedy)


def check_snapshot(server: str, backup: Backup) -> Iterator[DoctorRemark]:
    """Warn if a logical backup kept its snapshot open for so long that it held back VACUUM and migrations."""
    duration = backup.ended_at - backup.began_at
    if backup.is_logical and duration > SNAPSHOT_MAX:
        text = f"the newest logical backup held back VACUUM, moves and migrations for {_format_duration(duration)}"
        remedy = "Use physical backups, pgBackRest or the provider's PITR, and schedule logical ones at most daily."
        yield DoctorRemark(server, "snapshot", DoctorVerdict.LIMIT, text, remedy)


def _estimate_restore(restore: TimedRestore, size_bytes: int) -> timedelta:
    if restore.backup.kind is BackupKind.FULL and restore.until_open >= _RATE_SAMPLE_MIN:
        return restore.until_open * (size_bytes / max(1, restore.backup.size_bytes))
    return restore.until_open


def _format_duration(duration: timedelta) -> str:
    minutes = duration / timedelta(minutes=1)
    return f"{significant(minutes)} min" if minutes < 120 else f"{significant(minutes / 60)} h"
