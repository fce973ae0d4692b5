"""Summarise to which times each database can be restored, and how the last disaster recovery tests went."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from tiering.model.backup import BackupState, CatalogueEntry, StoreStrategy
from tiering.model.recovery import Objective, Window
from tiering.monitor.plan.data_map import StripPiece
from tiering.policy.backups import longest_backup_gap

TICKS = 100
"""The number of positions on a backup timeline. Backups that fall on the same position share one mark."""


def backup_age_max(strategy: StoreStrategy) -> timedelta | None:
    """Return twice the longest interval between a store's scheduled backups; None if it has no schedule."""
    return 2 * longest_backup_gap(strategy) or None


@dataclass(frozen=True, slots=True)
class StoreCoverage:
    """The backups and the point-in-time recovery window of one backed-up source, such as `postgresql/main`.

    Attributes:
        entries: The source's backups, oldest first.
        window: The period to which the source can be restored. It is None without a WAL or oplog archive.
        problem: The reason why the window could not be determined, if any.
    """

    strategy: StoreStrategy
    source: str
    entries: Sequence[CatalogueEntry]
    window: Window | None = None
    problem: str = ""

    @property
    def name(self) -> str:
        """The name to show, such as `postgresql/warm`. The default source `main` is left out."""
        return f"{self.strategy.store}/{self.source}".removesuffix("/main")

    @property
    def newest(self) -> datetime | None:
        """The start of the newest backup that did not fail."""
        return max(
            (entry.backup.began_at for entry in self.entries if entry.state is not BackupState.FAILED), default=None
        )

    @property
    def latest(self) -> datetime | None:
        """The latest point in time to which this source can be restored."""
        return self.window.ends if self.window else self.newest

    @property
    def is_proven(self) -> bool:
        """Whether any backup has passed a test restore."""
        return any(entry.state is BackupState.PROVEN for entry in self.entries)

    def is_overdue(self, now: datetime) -> bool:
        """Return whether the newest backup is older than twice the longest interval of the schedule."""
        age_max = backup_age_max(self.strategy)
        return bool(age_max and self.newest and now - self.newest > age_max)

    def strip(self, begin: datetime, now: datetime) -> list[StripPiece]:
        """Return the segments of a timeline from `begin` to `now` that shows the PITR window, gaps and backups."""
        ranges = []
        if self.window and self.strategy.log_window and self.newest:
            first = max(self.window.begins, now - self.strategy.log_window)
            # Missing WAL has positions but no times, so only the range after the newest backup is certain.
            holes = [*self.window.holes, *([(first, self.newest)] if self.window.gap else [])]
            ranges = [("window", first, self.window.ends), *(("hole", max(first, low), high) for low, high in holes)]
        marks = {}
        for entry in self.entries:
            kind = "failed" if entry.state is BackupState.FAILED else "backup"
            at = entry.backup.began_at
            marks[kind, round(TICKS * ((at - begin) / (now - begin)))] = kind, at, at
        clipped = ((kind, max(low, begin), min(high, now)) for kind, low, high in (*ranges, *marks.values()))
        return [
            StripPiece(kind, low, high, (low - begin) / (now - begin), (high - low) / (now - begin))
            for kind, low, high in clipped
            if low <= high
        ]


@dataclass(frozen=True, slots=True)
class TierDrill:
    """A recovery tier of the policy, with the report of its last disaster recovery test, if it had one."""

    objective: Objective
    report: Mapping[str, Any] | None

    @property
    def began_at(self) -> datetime | None:
        """When the last disaster recovery test began, or None if there was none."""
        return datetime.fromisoformat(self.report["began_at"]) if self.report else None

    def has_restored(self, store: StoreCoverage) -> bool:
        """Return whether the last disaster recovery test restored this source and found no problem in it."""
        report = self.report or {}
        subject = f"{store.strategy.store}/{store.source}"
        is_restored = any(phase["subject"] == subject for phase in report.get("phases", ()))
        return is_restored and all(defect["subject"] != subject for defect in report.get("defects", ()))

    def worst(self, measure: str) -> float | None:
        """Return the worst "rto" or "rpo" of the last recovery test in seconds; None if a value is missing."""
        values = [component[measure] for component in self.report["measured"]] if self.report else []
        return None if None in values else max(values, default=None)


@dataclass(frozen=True, slots=True)
class RecoveryCoverage:
    """A snapshot of all backups and of the latest disaster recovery test results, taken at `at`.

    `shares_disk` is true if the backups are on the same disk as the data.
    """

    at: datetime
    stores: Sequence[StoreCoverage] = ()
    drills: Sequence[TierDrill] = ()
    shares_disk: bool = False

    @property
    def begin(self) -> datetime:
        """The start of the timelines: shortly before the oldest backup or the longest PITR window."""
        longest = max(filter(None, (store.strategy.log_window for store in self.stores)), default=timedelta(days=7))
        oldest = min((store.entries[0].backup.began_at for store in self.stores if store.entries), default=self.at)
        return self.at - min(longest, max(self.at - oldest, timedelta(minutes=10))) * 8 / 7

    def is_tested(self, store: StoreCoverage) -> bool:
        """Return whether a test restore or a disaster recovery test has restored this source successfully."""
        return store.is_proven or any(drill.has_restored(store) for drill in self.drills)

    def rpo_of(self, store: StoreCoverage) -> timedelta | None:
        """Return the strictest RPO of the recovery tiers that need a store."""
        objectives = (drill.objective for drill in self.drills)
        return min((tier.rpo for tier in objectives if store.strategy.store in tier.stores), default=None)
