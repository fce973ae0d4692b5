"""Estimate how much the scheduled runs download from S3 in a month, from the sizes of backups and cold data.

Data moves, cleanup, queries and restores are not counted, because they depend on the data's growth and its users, and
not on a schedule.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from tiering.lifecycle.plan import GIB
from tiering.model.backup import MONTH, PLATFORM, BackupKind, SourceSizes, StoreName, ZonedCron
from tiering.model.recovery import Objective
from tiering.policy.deployments import Deployment
from tiering.policy.occurrences import count_starts

BACKUP = "backup.backup"
TEST_RESTORE = "verification.test_restore"
DRILL = "drill.dr_drill"
SCRUB = "scrub.scrub"

LISTED_BYTES = 330
"""The size of the XML that describes one object in an S3 listing."""

_RECORDS_PER_BACKUP = 2
_CATALOGUE_LISTINGS = 3  # of all stores, in a run that takes a backup
_SOURCE_LISTINGS = 8
_MONITOR_INTERVAL = timedelta(minutes=5)
_DRILLED_POINTS = 3
_INVENTORY_BYTES = 500  # for each lake object: a run reads three compressed inventories


@dataclass(frozen=True, slots=True)
class ScheduledRuns:
    """The runs of a flow with the same parameters, and how many there are in a month."""

    function: str
    parameters: Mapping[str, object]
    count: float


def count_runs(deployments: Iterable[Deployment]) -> list[ScheduledRuns]:
    """Count the monthly runs of each scheduled backup, test restore, recovery test and file integrity check."""
    runs = []
    for deployment in deployments:
        if deployment.function in (BACKUP, TEST_RESTORE, DRILL, SCRUB) and not deployment.obstacle:
            for schedule in deployment.schedules:
                count = count_starts(ZonedCron(schedule.cron, schedule.timezone), MONTH)
                parameters = {**deployment.parameters, **schedule.parameters}
                if _is_runnable(parameters):
                    runs.append(ScheduledRuns(deployment.function, parameters, count))
    return runs


def _is_runnable(parameters: Mapping[str, object]) -> bool:
    """Return whether a scheduled run's parameters are valid enough to estimate its downloads.

    `schedules:` accepts any value. A run with a wrong value fails, and must not break the estimate.
    """
    has_numbers = all(isinstance(parameters.get(name, 0), int | float) for name in ("tier", "budget_gib"))
    return has_numbers and parameters.get("kind", BackupKind.FULL) in list(BackupKind)


@dataclass(frozen=True, slots=True)
class DownloadEstimator:
    """Estimates how many bytes the scheduled jobs download from S3 per month.

    Attributes:
        sources: The backup sizes of each backed-up system whose backups are stored in an S3 bucket.
        reread_percent: The value of the setting `TIERING_BACKUP_REREAD_PERCENT`.
    """

    runs: Sequence[ScheduledRuns]
    sources: Sequence[SourceSizes]
    reread_percent: float
    tiers: Sequence[Objective] = ()

    def with_test_restores(self, store: StoreName, interval: timedelta) -> DownloadEstimator:
        """Return a copy of this estimator that assumes `store` is test-restored once per `interval`."""
        runs = [ScheduledRuns(TEST_RESTORE, {"store": store}, MONTH / interval)]
        for scheduled in self.runs:
            if scheduled.parameters.get("store") != store:
                runs.append(scheduled)
            elif scheduled.function == BACKUP:
                runs.append(replace(scheduled, parameters={**scheduled.parameters, "proof": False}))
        return replace(self, runs=runs)

    def count_backups(self, sizes: SourceSizes, kind: BackupKind) -> float:
        """Return a source's number of backups of this kind per month, ignoring the rare change-triggered backups."""
        return sum(scheduled.count for scheduled in self._taking_runs(sizes) if scheduled.parameters["kind"] == kind)

    def checks(self, sizes: SourceSizes) -> float:
        """Return the monthly bytes that one source's backups and test restores read from the backup repository."""
        size_bytes = 0.0
        for scheduled in self._taking_runs(sizes):
            kind = BackupKind(str(scheduled.parameters["kind"]))
            size_bytes += scheduled.count * self._check_bytes(sizes, kind, proof=bool(scheduled.parameters["proof"]))
        test_count = sum(scheduled.count for scheduled in self._runs_of(TEST_RESTORE, sizes))
        if sizes.store is not StoreName.LAKE:
            for kind in BackupKind:
                size_bytes += min(test_count, self.count_backups(sizes, kind)) * _restore_bytes(sizes, kind)
        elif test_count:
            size_bytes += sizes.monthly_new_bytes

        reads_changes = [run for run in self._taking_runs(sizes) if not _reads_all(sizes, run.parameters["proof"])]
        if reads_changes:
            run_count = sum(scheduled.count for scheduled in reads_changes)
            size_bytes += sizes.monthly_new_bytes + sizes.full_bytes * min(run_count, self.reread_percent / 100)
        return size_bytes

    def all_checks(self) -> float:
        """Return the monthly bytes that all backups read from the backup repository, including checks for changes."""
        searches = [run for run in self.runs if run.function == BACKUP and run.parameters["if_changed"]]
        search_bytes = sum(scheduled.count for scheduled in searches) * self._catalogue_bytes()
        return sum(map(self.checks, self.sources)) + search_bytes

    def lake_copies(self, sizes: SourceSizes) -> float:
        """Return the monthly bytes read to back up the Parquet files: new files, and two listings per backup."""
        count = self.count_backups(sizes, BackupKind.FULL)
        return sizes.monthly_new_bytes + count * 2 * sizes.version_count * LISTED_BYTES if count else 0.0

    def drills(self) -> float:
        """Return the monthly bytes that disaster recovery tests download, excluding replayed WAL and oplog."""
        tiers: dict[object, Objective] = {objective.tier: objective for objective in self.tiers}
        size_bytes = 0.0
        for scheduled in self.runs:
            objective = tiers.get(scheduled.parameters["tier"]) if scheduled.function == DRILL else None
            if objective is None:
                continue
            point_count = 1 if scheduled.parameters["quick"] else _DRILLED_POINTS
            for sizes in self.sources:
                if sizes.source == PLATFORM:  # only tier 1 restores it, to its latest point
                    size_bytes += scheduled.count * sizes.full_bytes if objective.tier == 1 else 0
                elif sizes.store in objective.stores:
                    size_bytes += scheduled.count * point_count * _restore_bytes(sizes, BackupKind.INCREMENTAL)
        return size_bytes

    def scrubs(self, readable_bytes: int) -> float:
        """Return the monthly bytes that `tiering scrub` reads to check the Parquet files for damage.

        `readable_bytes` is the size of the files that are not in an archive storage class.
        """
        size_bytes = 0.0
        for scheduled in self.runs:
            if scheduled.function == SCRUB:
                budget_bytes = float(str(scheduled.parameters["budget_gib"])) * GIB
                size_bytes += scheduled.count * min(budget_bytes, readable_bytes)
        return size_bytes

    def monitor(self) -> float:
        """Return the monthly bytes that the monitor downloads by listing the backup catalogue."""
        return MONTH / _MONITOR_INTERVAL * self._catalogue_bytes()

    def _check_bytes(self, sizes: SourceSizes, kind: BackupKind, *, proof: bool) -> float:
        """Estimate the bytes that one backup run downloads, for listings and for verifying the backup.

        If the run verifies only the changed data, the result excludes the new and the reread chunks of the backup.
        """
        listed_count = _SOURCE_LISTINGS * _RECORDS_PER_BACKUP * sizes.backup_count + sizes.chunk_count
        size_bytes = _CATALOGUE_LISTINGS * self._catalogue_bytes() + listed_count * LISTED_BYTES
        size_bytes += sizes.version_count * _INVENTORY_BYTES
        if _reads_all(sizes, proof):
            size_bytes += _restore_bytes(sizes, kind) if proof else sizes.stored_bytes.get(kind, 0)
        return size_bytes

    def _catalogue_bytes(self) -> int:
        return sum(sizes.backup_count for sizes in self.sources) * _RECORDS_PER_BACKUP * LISTED_BYTES

    def _taking_runs(self, sizes: SourceSizes) -> list[ScheduledRuns]:
        runs = [scheduled for scheduled in self._runs_of(BACKUP, sizes) if not scheduled.parameters["if_changed"]]
        if sizes.is_logical:  # its incremental backups are skipped
            return [scheduled for scheduled in runs if scheduled.parameters["kind"] == BackupKind.FULL]
        return runs

    def _runs_of(self, function: str, sizes: SourceSizes) -> list[ScheduledRuns]:
        runs = [run for run in self.runs if run.function == function and run.parameters["store"] == sizes.store]
        return [scheduled for scheduled in runs if scheduled.parameters.get("source") in (None, sizes.source)]


def _reads_all(sizes: SourceSizes, proof: object) -> bool:
    """Return whether verifying a backup reads all of it, and not only the chunks that earlier backups lack."""
    if sizes.store in (StoreName.APPLICATION_DATA, StoreName.CONFIGURATION):
        return bool(proof)
    return sizes.store is not StoreName.LAKE


def _restore_bytes(sizes: SourceSizes, kind: BackupKind) -> int:
    """Return the bytes needed to restore a backup, including the full backup if this backup is incremental."""
    own_bytes = sizes.stored_bytes.get(kind, 0)
    return own_bytes + sizes.full_bytes if kind is BackupKind.INCREMENTAL else own_bytes
