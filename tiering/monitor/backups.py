"""Collect metrics on overdue backups, databases that have lost most of their data, and WAL or oplog gaps."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.backup import (
    Catalogue,
    IdleCheckFilter,
    ListedBackup,
    api,
    list_open_losses,
    parse_start_time,
    sources_to_back_up,
)
from tiering.model.watched import Sample, Series
from tiering.monitor.plan.coverage import backup_age_max
from tiering.policy.backups import longest_backup_gap
from tiering.settings import Settings

ARCHIVE_LAG_MAX = timedelta(seconds=15)
CLOCK_SKEW_MAX = timedelta(minutes=5)


def collect_backups(settings: Settings, catalogue: Catalogue) -> Sample:
    """Collect metrics on overdue backups and lost source data, from the object names in the backup repository."""
    overdue = collect_overdue_backups(settings, catalogue)
    losses = collect_losses(settings, catalogue)
    return Sample({**overdue.values, **losses.values}, details={**overdue.details, **losses.details})


def collect_overdue_backups(settings: Settings, catalogue: Catalogue) -> Sample:
    """Report whether each server's backup or test restore is overdue, and whether its backup is incomplete."""
    now = datetime.now(UTC)
    values = {}
    details = {}
    all_listed = catalogue.list_backups()
    for strategy in api.read_strategy(settings).stores:
        age_max = backup_age_max(strategy)
        for source in sources_to_back_up(settings, strategy.store):
            listing = [listed for listed in all_listed if (listed.store, listed.source) == (strategy.store, source)]
            usable = [listed for listed in listing if listed.exists and listed.is_recoverable]
            times = [parse_start_time(listed.backup_id) for listed in usable]
            if strategy.test_restore:
                interval = max(strategy.test_restore.interval, longest_backup_gap(strategy))
                series = Series("test_restore_overdue", f"{strategy.store}/{source}")
                values[series] = float(now - _untested_since(listing, now) > 2 * interval)
            series = Series("backup_incomplete", f"{strategy.store}/{source}")
            details[series] = _find_gaps(catalogue, usable)
            values[series] = float(bool(details[series]))
            newest = max((at for at in times if at <= now + CLOCK_SKEW_MAX), default=None)
            series = Series("backup_overdue", f"{strategy.store}/{source}")
            if newest is None:
                values[series] = 1.0
                details[series] = "There is no usable backup."
            else:
                values[series] = float(age_max is not None and now - newest > age_max)
                details[series] = f"The newest backup is from {newest:%F %H:%M} UTC."
    return Sample(values, details=details)


def _find_gaps(catalogue: Catalogue, usable: list[ListedBackup]) -> str:
    """Describe what the newest backup lacks, or what the newest test restore has skipped. Each is read only once."""
    by_age = sorted(usable, key=lambda listed: listed.backup_id)
    tested = [listed for listed in by_age if listed.proven_at]
    with suppress(errors.CorruptCopy, errors.KeyMissing):  # `tiering backups` shows those
        entries = [catalogue.read_entry(listed) for listed in by_age[-1:]]
        entries += [entry for entry in map(catalogue.read_entry, tested[-1:]) if entry.unread]
        for entry in entries:
            if entry.gaps:
                return f"The backup {entry.backup.backup_id} is INCOMPLETE: {entry.gaps}."
    return ""


def collect_losses(settings: Settings, catalogue: Catalogue) -> Sample:
    """Count, for each backed-up server, the detected data losses that no operator has accepted yet."""
    values = {}
    for store in api.backed_up_stores(settings):
        for source in sources_to_back_up(settings, store):
            values[Series("source_losses", f"{store}/{source}")] = 0.0
    details = {}
    for loss in list_open_losses(catalogue.vault):
        series = Series("source_losses", f"{loss.store}/{loss.source}")
        values[series] = values.get(series, 0.0) + 1
        details[series] = f"Found: {loss}."
    return Sample(values, details=details)


def collect_archive_gaps(settings: Settings, catalogue: Catalogue, idle_filter: IdleCheckFilter) -> Sample:
    """Count the problems in each server's WAL or oplog archive, with the same check as the `log-gaps` flow."""
    problems: dict[Series, list[str]] = {
        Series("archive_gaps", f"{store}/{source}"): []
        for store in api.read_strategy(settings).archived
        for source in sources_to_back_up(settings, store)
    }
    for gap in api.check_archives(settings, catalogue, datetime.now(UTC), ARCHIVE_LAG_MAX, idle_filter):
        problems.setdefault(Series("archive_gaps", f"{gap.store}/{gap.source}"), []).append(gap.text)
    values = {series: float(len(texts)) for series, texts in problems.items()}
    details = {series: f"Found: {'; '.join(texts)}" for series, texts in problems.items() if texts}
    return Sample(values, details=details)


def _untested_since(listing: list[ListedBackup], now: datetime) -> datetime:
    """Return when the last test restore passed, or else when the first backup began."""
    passed = [listed.proven_at for listed in listing if listed.proven_at and listed.proven_at <= now + CLOCK_SKEW_MAX]
    first_at = min((parse_start_time(listed.backup_id) for listed in listing if listed.exists), default=now)
    return max(passed, default=first_at)
