"""Delete expired backups and the leftovers of crashed ones. No other module deletes backups.

A backup is first marked REMOVED, which hides it. Then its data is deleted, then its records, and the mark last, so a
run that is killed at any point can be resumed. Retention takes the same lease as a backup, and skips a source that is
being backed up.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tiering.backup.catalogue import REMOVED, Catalogue, ListedBackup, began_at
from tiering.backup.chunks import place_of
from tiering.backup.clock import ClockRecords
from tiering.backup.plan.clock import redate, times_of
from tiering.backup.plan.retention import RetentionPlan, keep_all, plan_retention
from tiering.backup.plan.wal import parse_history
from tiering.backup.postgres.wal.archive import histories
from tiering.backup.primary import find_primary, record_primary
from tiering.errors import LeaseHeld
from tiering.model.backup import CLOCK_AHEAD_MAX, BackupStrategy, CatalogueEntry, StoreName, StoreStrategy, lsn_text
from tiering.stores.epochs import past_epoch_names

log = logging.getLogger(__name__)

LEFTOVER_AFTER = timedelta(days=2)
"""Longer than any backup takes: objects that have no record by then will never get one."""

_DELETE_BATCH = 500


@dataclass(frozen=True, slots=True)
class RetentionResult:
    """What retention did, or would do, for one source.

    Attributes:
        plan: the decision and its reasons for each backup and each WAL or oplog range.
        leftovers: objects of backups that were never published, and unreferenced chunks.
        skipped: why the plan was not applied, if it was not.
    """

    plan: RetentionPlan
    leftovers: tuple[str, ...] = ()
    is_applied: bool = False
    skipped: str = ""
    freed_bytes: int = 0


@dataclass(frozen=True)
class _RetentionRun:
    catalogue: Catalogue
    now: datetime
    progress: Callable[[int], None]
    expire_unreadable: bool


def retain(
    catalogue: Catalogue,
    strategy: BackupStrategy,
    now: datetime,
    owner: str,
    *,
    apply: bool = False,
    store: StoreName | None = None,
    progress: Callable[[int], None] = lambda _: None,
    expire_unreadable: bool = False,
) -> list[RetentionResult]:
    """Evaluate the retention rules for every source in the catalogue, and with `apply` delete what has expired.

    Idempotent, and safe to run at any time. A store that the strategy does not mention keeps everything. Backups whose
    key is missing are kept, unless `expire_unreadable` is set.
    """
    sweep = _RetentionRun(catalogue, now, progress, expire_unreadable)
    results = []
    for rules in strategy.stores:
        if store in (None, rules.store):
            sources = sorted({listed.source for listed in catalogue.listed(rules.store)})
            results += [_retain(sweep, rules, source, owner, apply) for source in sources]
    for other in (one for one in StoreName if store in (None, one) and strategy.of(one) is None):
        for source in sorted({listed.source for listed in catalogue.listed(other) if listed.exists}):
            entries, logs = catalogue.all_entries(other, source), catalogue.logs(other, source)
            results.append(RetentionResult(keep_all(other, source, entries, logs, now)))
    if apply:
        _discard(sweep, past_epoch_names(catalogue.vault, now - LEFTOVER_AFTER))
        catalogue.vault.drop_unfinished(now - LEFTOVER_AFTER)
    return results


def _retain(sweep: _RetentionRun, strategy: StoreStrategy, source: str, owner: str, apply: bool) -> RetentionResult:
    if not apply:
        return _plan(sweep, strategy, source)
    try:
        with sweep.catalogue.lease(strategy.store, source, owner, sweep.now) as lease:
            planned = _plan(sweep, strategy, source)
            ahead = sweep.now - lease.taken_at()
            if ahead > CLOCK_AHEAD_MAX:
                return replace(planned, skipped=f"this machine's clock is {ahead} ahead of the bucket's")
            _record_run(sweep, planned.plan)
            return _apply(sweep, planned)
    except LeaseHeld as exc:
        return replace(_plan(sweep, strategy, source), skipped=str(exc))


def _plan(sweep: _RetentionRun, strategy: StoreStrategy, source: str) -> RetentionResult:
    entries = sweep.catalogue.all_entries(strategy.store, source)
    logs = sweep.catalogue.logs(strategy.store, source)
    clock = ClockRecords(sweep.catalogue.vault, strategy.store, source)
    entries, logs = redate(entries, logs, sweep.now, clock.future_dates())
    plan = plan_retention(
        strategy, source, entries, logs, sweep.now, _forks(sweep, strategy.store, source),
        expire_unreadable=sweep.expire_unreadable, primary=find_primary(sweep.catalogue, strategy.store, source),
        last_expiry=clock.last_expiry(sweep.now),
    )  # fmt: skip
    kept = [verdict.entry for verdict in plan.backups if verdict.is_kept]
    leftovers = _leftovers(sweep, strategy.store, source)
    return RetentionResult(plan, (*leftovers, *_unreferenced_chunks(sweep, strategy.store, source, kept)))


def _record_run(sweep: _RetentionRun, plan: RetentionPlan) -> None:
    """Record what later runs cannot tell from the backups that remain."""
    catalogue, where = sweep.catalogue, (plan.store, plan.source)
    clock = ClockRecords(catalogue.vault, *where)
    furthest = max(times_of(catalogue.all_entries(*where), catalogue.logs(*where)), default=sweep.now)
    clock.record_future(furthest, sweep.now)
    if plan.removed or plan.removed_logs:
        catalogue.vault.discard(clock.record_expiry(sweep.now))
        record_primary(catalogue, *where)


def _forks(sweep: _RetentionRun, store: StoreName, source: str) -> dict[tuple[str, int], str]:
    """Read from the history files where each PostgreSQL timeline branched off."""
    if store is not StoreName.POSTGRESQL:
        return {}
    incarnations = {span.incarnation for span in sweep.catalogue.logs(store, source)}
    return {
        (name, timeline): lsn_text(parse_history(timeline, text)[-1].begins)
        for name in incarnations
        for timeline, text in histories(sweep.catalogue, source, name).items()
    }


def _leftovers(sweep: _RetentionRun, store: StoreName, source: str) -> Iterable[str]:
    """Yield the objects of old backups that were never published."""
    known = {listed.backup_id for listed in sweep.catalogue.listed(store, source) if listed.exists}
    before = sweep.now - LEFTOVER_AFTER
    for stat in sweep.catalogue.vault.names(f"backups/{store}/{source}/"):
        backup_id = stat.key.split("/")[3]
        # It must be old both by its id, which has the client's time, and by the bucket's clock.
        if backup_id not in known and began_at(backup_id) < before and stat.modified_at < before:
            yield stat.key


def _unreferenced_chunks(
    sweep: _RetentionRun, store: StoreName, source: str, kept: Sequence[CatalogueEntry]
) -> Iterable[str]:
    """Yield the chunks that no kept backup references; none while a record is unreadable, as it may reference any."""
    if any(not entry.backup.objects for entry in kept):
        return
    in_use = {stored.name for entry in kept for stored in entry.backup.objects}
    for stat in sweep.catalogue.vault.names(place_of(store, source)):
        if stat.key not in in_use and stat.modified_at < sweep.now - LEFTOVER_AFTER:
            yield stat.key


def _apply(sweep: _RetentionRun, planned: RetentionResult) -> RetentionResult:
    plan, freed = planned.plan, 0
    by_id = {listed.backup_id: listed for listed in sweep.catalogue.listed(plan.store, plan.source)}
    for half_removed in (listed for listed in by_id.values() if listed.is_removed):
        freed += _destroy(sweep, half_removed)
    for verdict in plan.removed:
        listed = by_id[verdict.entry.backup.backup_id]
        sweep.catalogue.mark_removed(listed, "; ".join(verdict.reasons), sweep.now)
        freed += _destroy(sweep, listed)
        log.info("expired %s: %s", listed.backup_id, "; ".join(verdict.reasons))
    freed += sum(verdict.log.stored.stored_bytes for verdict in plan.removed_logs)
    _discard(sweep, [verdict.log.stored.name for verdict in plan.removed_logs])
    _discard(sweep, planned.leftovers)
    return replace(planned, is_applied=True, freed_bytes=freed)


def _destroy(sweep: _RetentionRun, listed: ListedBackup) -> int:
    """Delete a backup that is marked REMOVED: first its data, then its records, then the mark."""
    vault = sweep.catalogue.vault
    objects = list(vault.names(listed.prefix))
    _discard(sweep, [stat.key for stat in objects])
    mark = listed.place + REMOVED
    _discard(sweep, [stat.key for stat in vault.names(listed.place) if stat.key != mark])
    _discard(sweep, [mark])
    return sum(stat.size for stat in objects)


def _discard(sweep: _RetentionRun, names: Sequence[str]) -> None:
    for begin in range(0, len(names), _DELETE_BATCH):
        some = names[begin : begin + _DELETE_BATCH]
        sweep.catalogue.vault.discard(some)
        sweep.progress(len(some))
