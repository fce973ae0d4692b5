"""Find the points in time to which each backed-up system can be restored, for the monitor's web pages.

Only the backup repository is read, so this works even while a database is down.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from functools import cached_property, lru_cache
from pathlib import Path

from tiering import errors
from tiering.backup import Catalogue, open_catalogue, shared_disk_warning, sources_to_back_up
from tiering.backup.api import backups_of
from tiering.model.backup import StoreStrategy
from tiering.model.recovery import Objective
from tiering.monitor.plan.coverage import RecoveryCoverage, StoreCoverage, TierDrill
from tiering.policy.backups import parse_strategy
from tiering.policy.recovery import find_objectives
from tiering.recovery import newest_by_tier, signers_of
from tiering.settings import Settings, read_policies, read_variables


@lru_cache(maxsize=1)
def _parse_recovery_policy(text: str, file: str) -> tuple[tuple[StoreStrategy, ...], tuple[Objective, ...]]:
    objectives = find_objectives(text, file)
    return parse_strategy(text, file).stores, objectives.tiers if objectives else ()


class CoverageCollector:
    """A callable that reports which backups and recovery points exist for each store.

    It keeps the backup catalogue open between calls, so each backup's record is read only once.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    @cached_property
    def _catalogue(self) -> Catalogue:
        return open_catalogue(self._settings).for_reports()

    def __call__(self, now: datetime) -> RecoveryCoverage:
        """Return the backups, the recovery windows and the latest disaster recovery test results as of `now`.

        Raises:
            TieringError: The policy file or the backup location cannot be read.
        """
        settings = self._settings
        strategies, objectives = _parse_recovery_policy(read_policies(settings.policies), str(settings.policies))
        stores = [
            self._store_coverage(strategy, source, now)
            for strategy in strategies
            for source in sources_to_back_up(settings, strategy.store)
        ]
        if not stores:
            return RecoveryCoverage(now)
        reports = newest_by_tier(self._catalogue.vault, [signer.public_key for signer in signers_of(settings)])
        drills = [TierDrill(tier, reports.get(tier.tier)) for tier in objectives]
        stack_dir = Path(read_variables()[1].get("TIERING_STACK_DIR", ".stack"))
        return RecoveryCoverage(now, stores, drills, bool(shared_disk_warning(settings, stack_dir)))

    def _store_coverage(self, strategy: StoreStrategy, source: str, now: datetime) -> StoreCoverage:
        entries = self._catalogue.outline_entries(self._catalogue.list_backups(strategy.store, source))
        coverage = StoreCoverage(strategy, source, [entry for entry in entries if not entry.backup.is_dated_after(now)])
        if not (coverage.newest and strategy.log_window):
            return coverage
        try:
            backups = backups_of(self._catalogue, strategy.store, source, self._settings.scratch_dir)
            window = backups.window()
            return coverage if window.moments else replace(coverage, window=window)  # a standalone MongoDB has no oplog
        except errors.TieringError as exc:
            return replace(coverage, problem=exc.cause)
