"""Delete expired backups, and the partial data of backups that crashed. No other module deletes backups.

A backup is first marked REMOVED, which hides it. Then its data is deleted, then its metadata, and finally the REMOVED
marker, so a run that is killed at any point can be resumed.

Retention takes the same lease (lock) as a backup of the server does. If a backup is running, retention handles the
other servers first and then waits.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial

from tiering.backup.catalogue import REMOVED, Catalogue, ListedBackup, parse_start_time
from tiering.backup.chunks import chunk_prefix
from tiering.backup.clock import ClockRecords
from tiering.backup.lease import BackupLease
from tiering.backup.listing import read_listing
from tiering.backup.losses import list_open_losses
from tiering.backup.past.merges import list_outdated_merges
from tiering.backup.plan.clock import clamp_future_dates, stored_times
from tiering.backup.plan.doubts import assume_bad, assume_good
from tiering.backup.plan.generations import LEDGER_SOURCES, TIMED_STORES, choose_long_term, find_reached_ids
from tiering.backup.plan.retention import RetentionPlan, plan_keep_all, plan_retention
from tiering.backup.plan.wal import parse_history
from tiering.backup.postgres.wal.archive import read_histories
from tiering.backup.primary import find_primary, record_primary
from tiering.backup.record_index import write_index
from tiering.errors import CorruptCopy, KeyMissing, LeaseHeld, NotFound
from tiering.model.backup import (
    CLOCK_AHEAD_MAX,
    Backup,
    BackupKind,
    BackupStrategy,
    CatalogueEntry,
    StoreName,
    StoreStrategy,
    lsn_text,
)
from tiering.stores.epochs import past_epoch_names

log = logging.getLogger(__name__)

LEFTOVER_AFTER = timedelta(days=2)
"""The age after which uploaded data that belongs to no finished backup is deleted. No backup takes this long."""

_DELETE_BATCH = 500


@dataclass(frozen=True, slots=True)
class RetentionResult:
    """What the retention job deleted, or would delete, from the backups of one server or directory.

    Attributes:
        plan: For each backup and each piece of WAL or oplog, whether it is kept and why.
        leftovers: The objects of backups that never finished, and the data chunks that no backup uses.
        skipped: The reason why the plan was not applied, or "".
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
    lease: BackupLease | None = None
    ledger_rules: StoreStrategy | None = None

    def require_lease(self) -> None:
        """Raise if this run has lost its lease, because a new backup may now use objects that the run would delete."""
        if self.lease:
            self.lease.check()


def expire_backups(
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
    """Decide which backups have expired under the retention rules, and delete them if `apply` is set.

    This is safe to repeat, and to run at any time. Nothing is deleted for a system that `strategy` does not mention.
    Backups whose encryption key is missing are kept, unless `expire_unreadable` is set.

    Raises:
        NoProgress: A running backup held the lock for longer than `Catalogue.lease_wait_max`.
    """
    started_at = time.monotonic()
    run = _RetentionRun(catalogue, now, progress, expire_unreadable, ledger_rules=strategy.of(StoreName.POSTGRESQL))
    results = []
    leased_sources = []
    for rules in strategy.stores:
        if store in (None, rules.store):
            sources = sorted({listed.source for listed in catalogue.list_backups(rules.store)})
            for source in sources:
                try:
                    results.append(_expire_source(run, rules, source, owner, apply))
                except LeaseHeld:
                    leased_sources.append((rules, source))

    def expire_later(rules: StoreStrategy, source: str) -> RetentionResult:
        # The time advances by the wait. Otherwise the backup that held the lease would be dated in the future.
        later = now + timedelta(seconds=time.monotonic() - started_at)
        return _expire_source(replace(run, now=later), rules, source, owner, apply)

    for rules, source in leased_sources:
        results.append(catalogue.run_when_free(rules.store, source, partial(expire_later, rules, source)))

    # A store may have left the strategy by mistake, so its backups are only reported (decision 54).
    unmentioned_stores = (name for name in StoreName if store in (None, name) and strategy.of(name) is None)
    for other_store in unmentioned_stores:
        for source in sorted({listed.source for listed in catalogue.list_backups(other_store) if listed.exists}):
            entries = catalogue.all_entries(other_store, source)
            logs = catalogue.logs(other_store, source)
            results.append(RetentionResult(plan_keep_all(other_store, source, entries, logs, now)))

    if apply:
        _delete_objects(run, past_epoch_names(catalogue.vault, now - LEFTOVER_AFTER))
        _delete_objects(run, list_outdated_merges(catalogue.vault, strategy, now))
        catalogue.vault.drop_unfinished(now - LEFTOVER_AFTER)
    return results


def _expire_source(
    run: _RetentionRun, strategy: StoreStrategy, source: str, owner: str, apply: bool
) -> RetentionResult:
    if not apply:
        return _plan_source(run, strategy, source)

    # The plan is made under the lease. Otherwise a new backup could start to use a parent or a chunk that the plan has
    # found unneeded.
    with run.catalogue.lease(strategy.store, source, owner, run.now) as lease:
        result = _plan_source(run, strategy, source)
        # With a clock that is ahead, recent backups seem expired. The lease's timestamp gives the bucket's time.
        skew = run.now - lease.taken_at()
        if skew > CLOCK_AHEAD_MAX:
            return replace(result, skipped=f"this machine's clock is {skew} ahead of the bucket's")

        # The records are written first, because later runs need them even if this one is killed while deleting.
        _record_run(run, strategy, result.plan)
        result = _apply_plan(replace(run, lease=lease), result)

        # The index is written after the deletions, because the vault may be full. Its entries are read again, because
        # the dates in the plan may be clamped.
        entries = run.catalogue.all_entries(strategy.store, source)
        old_indexes = write_index(run.catalogue.vault, strategy.store, source, [entry.backup for entry in entries])
        _delete_objects(run, old_indexes)
        return result


def _plan_source(run: _RetentionRun, strategy: StoreStrategy, source: str) -> RetentionResult:
    entries = run.catalogue.all_entries(strategy.store, source)
    logs = run.catalogue.logs(strategy.store, source)
    clock = ClockRecords(run.catalogue.vault, strategy.store, source)
    entries, logs = clamp_future_dates(entries, logs, run.now, clock.future_dates())
    losses = list_open_losses(run.catalogue.vault, strategy.store, source)
    is_ledger = strategy.store is StoreName.POSTGRESQL and source in LEDGER_SOURCES
    plan = plan_retention(
        strategy, source, entries, logs, run.now, _read_forks(run, strategy.store, source),
        expire_unreadable=run.expire_unreadable, primary=find_primary(run.catalogue, strategy.store, source),
        last_expiry=clock.last_expiry(run.now), good_backup_ids={loss.good_backup_id for loss in losses},
        ledger_backups=_list_ledger_backups(run, strategy.store, source),
        reached_ids=_list_reached_ids(run, entries) if strategy.long_term and is_ledger else (),
    )  # fmt: skip
    kept_entries = [verdict.entry for verdict in plan.backups if verdict.is_kept]
    leftovers = _find_leftovers(run, strategy.store, source)
    return RetentionResult(plan, (*leftovers, *_unreferenced_chunks(run, strategy.store, source, kept_entries)))


def _list_reached_ids(run: _RetentionRun, ledger_entries: Sequence[CatalogueEntry]) -> list[set[str]]:
    """Find the PostgreSQL backups to whose times the other systems can be restored too.

    `ledger_entries` are the backups of the PostgreSQL server that holds Tiering's metadata. The result has a set of IDs
    of these backups for each other server or directory.
    """
    fulls = [entry.backup for entry in ledger_entries if entry.backup.kind is BackupKind.FULL]
    if not fulls:
        return []
    reached_ids = []
    for store in TIMED_STORES:
        for source in {listed.source for listed in run.catalogue.list_backups(store) if listed.exists}:
            if store is not StoreName.POSTGRESQL or source not in LEDGER_SOURCES:
                entries = run.catalogue.all_entries(store, source)
                logs = run.catalogue.logs(store, source)
                reached_ids.append(find_reached_ids(entries, logs, fulls))
                if assume_bad(entries) != entries:
                    reached_ids.append(find_reached_ids(assume_bad(entries), logs, fulls))
    return reached_ids


def _list_ledger_backups(run: _RetentionRun, store: StoreName, source: str) -> list[Backup]:
    """List the weekly, monthly and yearly backups of the PostgreSQL server that holds Tiering's metadata.

    The given source must stay restorable to the times of these backups. The list is empty if the source is that
    PostgreSQL server itself.
    """
    rules = run.ledger_rules
    if not rules or not rules.long_term or (store is rules.store and source in LEDGER_SOURCES):
        return []
    backups = []
    for ledger_source in LEDGER_SOURCES:
        entries = run.catalogue.all_entries(rules.store, ledger_source)
        reached_ids = _list_reached_ids(run, entries)
        for assumed_entries in (assume_bad(entries), assume_good(entries)):
            chosen = choose_long_term(assumed_entries, rules.long_term, run.now, reached_ids)
            backups += [backup for backup, _ in chosen if backup not in backups]
        # Any of these may turn out to be one, when its key is found.
        backups += [entry.backup for entry in entries if entry.is_key_missing]
    return backups


def _record_run(run: _RetentionRun, strategy: StoreStrategy, plan: RetentionPlan) -> None:
    """Before backups are deleted, record what later retention runs could not tell from the remaining backups.

    This includes the time of this run, the start of the recovery window, and which cluster is production.
    """
    catalogue = run.catalogue
    source_key = (plan.store, plan.source)
    clock = ClockRecords(catalogue.vault, *source_key)
    furthest = max(stored_times(catalogue.all_entries(*source_key), catalogue.logs(*source_key)), default=run.now)
    clock.record_future(furthest, run.now)
    if plan.removed or plan.removed_logs:
        # Expiry leaves long periods without a backup, which a later run must not mistake for a jump of the clock.
        catalogue.vault.discard(clock.record_expiry(run.now))
        record_primary(catalogue, *source_key)
    if plan.removed_logs:
        # Without this record, the archive checks would report the expired WAL as gaps.
        window_start = run.now - (strategy.log_window or timedelta())
        catalogue.vault.discard(clock.record_window_start(window_start, run.now))


def _read_forks(run: _RetentionRun, store: StoreName, source: str) -> dict[tuple[str, int], str]:
    """Read from the history files where each PostgreSQL timeline branched off."""
    if store is not StoreName.POSTGRESQL:
        return {}
    incarnations = {span.incarnation for span in run.catalogue.logs(store, source)}
    forks = {}
    for incarnation in incarnations:
        for timeline, history in read_histories(run.catalogue, source, incarnation).items():
            forks[incarnation, timeline] = lsn_text(parse_history(timeline, history)[-1].begins)
    return forks


def _find_leftovers(run: _RetentionRun, store: StoreName, source: str) -> Iterable[str]:
    """Yield the keys of the objects that backups left behind when they crashed, once these are two days old."""
    known_ids = {listed.backup_id for listed in run.catalogue.list_backups(store, source) if listed.exists}
    cutoff = run.now - LEFTOVER_AFTER
    for stat in run.catalogue.vault.list_objects(f"backups/{store}/{source}/"):
        backup_id = stat.key.split("/")[3]
        # Both clocks must agree that the object is old: the client's in the backup ID, and the bucket's.
        if backup_id not in known_ids and parse_start_time(backup_id) < cutoff and stat.modified_at < cutoff:
            yield stat.key


def _unreferenced_chunks(
    run: _RetentionRun, store: StoreName, source: str, kept_entries: Sequence[CatalogueEntry]
) -> Iterable[str]:
    """List the old chunks that no kept backup references.

    The result is empty while a kept backup is unreadable, because that backup may reference any chunk.
    """
    # The placeholder for an unreadable record has no objects.
    if any(not entry.backup.objects for entry in kept_entries):
        return []

    vault = run.catalogue.vault
    cutoff = run.now - LEFTOVER_AFTER
    unreferenced = {stat.key for stat in vault.list_objects(chunk_prefix(store, source)) if stat.modified_at < cutoff}
    seen_ids: set[str] = set()
    # The oldest backup comes first, so that only the changes are read of a backup whose base has been read.
    for entry in sorted(kept_entries, key=lambda entry: entry.backup.sort_key):
        if not unreferenced:
            break
        try:
            table, _ = read_listing(vault, entry.backup, seen_ids)
        except (CorruptCopy, KeyMissing, NotFound) as exc:
            log.warning("no chunk of %s/%s is deleted until %s expires: %s", store, source, entry.backup.backup_id, exc)
            return []
        unreferenced.difference_update(chunk.name for chunk in table)
        seen_ids.add(entry.backup.backup_id)
    return sorted(unreferenced)


def _apply_plan(run: _RetentionRun, result: RetentionResult) -> RetentionResult:
    plan = result.plan
    freed_bytes = 0
    by_id = {listed.backup_id: listed for listed in run.catalogue.list_backups(plan.store, plan.source)}

    # An interrupted run may have left backups that are marked REMOVED. They are hidden, so no plan includes them.
    for listed in by_id.values():
        if listed.is_removed:
            freed_bytes += _delete_backup(run, listed)

    # Children precede their parents, and backups precede their WAL and chunks. A kill at any point therefore leaves
    # every visible backup with what it needs to be restored.
    for verdict in plan.removed:
        listed = by_id[verdict.entry.backup.backup_id]
        run.require_lease()
        run.catalogue.mark_removed(listed, "; ".join(verdict.reasons), run.now)
        freed_bytes += _delete_backup(run, listed)
        log.info("expired %s: %s", listed.backup_id, "; ".join(verdict.reasons))

    freed_bytes += sum(verdict.log.stored.stored_bytes for verdict in plan.removed_logs)
    _delete_objects(run, [verdict.log.stored.name for verdict in plan.removed_logs])
    _delete_objects(run, result.leftovers)
    return replace(result, is_applied=True, freed_bytes=freed_bytes)


def _delete_backup(run: _RetentionRun, listed: ListedBackup) -> int:
    """Delete a backup that is marked REMOVED, and return the bytes freed. The marker itself is deleted last."""
    vault = run.catalogue.vault
    objects = list(vault.list_objects(listed.prefix))
    _delete_objects(run, [stat.key for stat in objects])
    mark = listed.record_prefix + REMOVED
    _delete_objects(run, [stat.key for stat in vault.list_objects(listed.record_prefix) if stat.key != mark])
    _delete_objects(run, [mark])
    return sum(stat.size for stat in objects)


def _delete_objects(run: _RetentionRun, names: Sequence[str]) -> None:
    for begin in range(0, len(names), _DELETE_BATCH):
        batch = names[begin : begin + _DELETE_BATCH]
        run.require_lease()
        run.catalogue.vault.discard(batch)
        run.progress(len(batch))
