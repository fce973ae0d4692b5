"""Parse the `backup_strategy:` section of the policy file, and compute from it which backups are due."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from fnmatch import fnmatchcase

from tiering.model.backup import (
    BackupKind,
    BackupMethod,
    BackupPeriod,
    BackupSchedule,
    BackupStrategy,
    PgBackRestRules,
    RestoreSchedule,
    StoreName,
    StoreStrategy,
    ZonedCron,
)
from tiering.policy.occurrences import daily_times, find_next_and_previous, find_pauses, sample_starts
from tiering.policy.reader import PolicyKey, read_sections
from tiering.policy.schedules import FORMS_HINT, read_schedule
from tiering.policy.spellings import reject_backup_spelling

SECTION = "backup_strategy"
LOG = "log"
METHOD = "method"
PGBACKREST_KEYS = ("stanza", "repo", "follow")
CONTINUOUS = "continuous"
ON_CHANGE = "on change"
RETENTION = "retention"
TEST_RESTORE = "test_restore"
MAY_OMIT = "may_omit"
EVERY_BACKUP = "every backup"
KINDS = {
    StoreName.POSTGRESQL: (BackupKind.FULL, BackupKind.INCREMENTAL),
    StoreName.MONGODB: (BackupKind.FULL,),
    StoreName.REDIS: (BackupKind.FULL, BackupKind.AOF),
    StoreName.APPLICATION_DATA: (BackupKind.FULL,),
    StoreName.CONFIGURATION: (BackupKind.FULL,),
    StoreName.LAKE: (BackupKind.FULL,),
}
"""The kinds of backup that are supported for each database or other store."""

LOG_STORES = (StoreName.POSTGRESQL, StoreName.MONGODB)
_STANZA = re.compile(r"\w[\w.-]*")
_LONGEST_DAY = timedelta(hours=25)


@dataclass(frozen=True, slots=True)
class BackupDue:
    """When one kind of backup of a store is next due, and whether the last one was missed.

    Attributes:
        last_due_at: The time at which the most recent backup should have started.
        is_overdue: Whether no backup of this kind, and no full backup, has started since the scheduled time.
    """

    store: StoreName
    kind: BackupKind
    next_at: datetime
    last_due_at: datetime
    is_overdue: bool


def parse_strategy(text: str, file: str) -> BackupStrategy:
    """Parse the `backup_strategy` section from the text of a policy file. If it is absent, return an empty strategy.

    Raises:
        PolicyError: The section is invalid.
    """
    at = PolicyKey(file, SECTION)
    sections = read_sections(text, at)
    return read_strategy(sections[SECTION], at) if SECTION in sections else BackupStrategy(())


def read_strategy(body: object, at: PolicyKey) -> BackupStrategy:
    """Parse and validate the value of the `backup_strategy` section."""
    stores = at.read_mapping(body, list(StoreName))
    if not stores:
        raise at.error(
            "the section is empty, so nothing would be backed up", "If that is intended, remove the section."
        )
    strategy = BackupStrategy(
        tuple(_read_store_strategy(StoreName(name), value, at / name) for name, value in stores.items())
    )
    database = strategy.of(StoreName.POSTGRESQL)
    if database and database.long_term and not strategy.of(StoreName.LAKE):
        cause = (
            "this key is missing. Weekly, monthly and yearly database backups need a backup of the lake too, because "
            "an erasure deletes lake files that they refer to"
        )
        raise (at / StoreName.LAKE).error(cause, "Add `lake: {full: daily 04:00 UTC, retention: 7d}`.")
    return strategy


def is_allowed_omission(text: str, patterns: Sequence[str]) -> bool:
    """Return whether a pattern of `may_omit` matches a name, or a name in the description of a problem."""
    names = [text, *re.findall(r"[^\s:,()]+\.[^\s:,()]+", text)]
    return any(fnmatchcase(name, pattern) for name in names for pattern in patterns)


def _read_may_omit(value: object, at: PolicyKey) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(name, str) and name for name in value):
        raise at.error("the value is not a list of names", "Write a list, such as [audit.secrets, 'vault.*'].")
    return tuple(value)


def longest_lifetime(strategy: BackupStrategy) -> timedelta:
    """Return the longest time that a deleted row can remain in any backup, if backups run as scheduled."""
    lifetimes = [timedelta()]
    for rules in strategy.stores:
        lifetimes += [_full_lifetime(rules), *rules.retention.values(), *rules.long_term.values()]
    if (database := strategy.of(StoreName.POSTGRESQL)) and database.long_term:
        # The other stores keep their last PROVEN backup from before each long-term backup.
        lifetimes.append(max(database.long_term.values()) + max(map(_longest_proven_pause, strategy.stores)))
    return max(lifetimes)


def _longest_proven_pause(rules: StoreStrategy) -> timedelta:
    return longest_pause(rules.schedules[0]) + (rules.test_restore.interval if rules.test_restore else timedelta())


def _full_lifetime(rules: StoreStrategy) -> timedelta:
    """Return the longest time for which a full backup can be kept under these rules.

    An infrequent full backup can outlive its retention period, because the last two are always kept, and because later
    incremental backups and WAL depend on it.
    """
    pause = longest_pause(rules.schedules[0])
    if pause <= _LONGEST_DAY:
        return rules.retention[BackupKind.FULL]
    needed_for = max(pause, rules.log_window or pause, rules.retention.get(BackupKind.INCREMENTAL, pause))
    return max(rules.retention[BackupKind.FULL], pause + needed_for)


def read_long_term_window(document: Mapping[str, object], at: PolicyKey) -> timedelta:
    """Return the longest retention of PostgreSQL's weekly, monthly and yearly backups; zero if it has none."""
    database = read_strategy(document[SECTION], at / SECTION).of(StoreName.POSTGRESQL) if SECTION in document else None
    return max(database.long_term.values(), default=timedelta()) if database else timedelta()


def read_backup_window(document: Mapping[str, object], at: PolicyKey) -> timedelta:
    """Return how long a replaced Parquet file must stay on S3, because a PostgreSQL backup may still refer to it.

    This is normally the lifetime of PostgreSQL's full backups. If the S3 bucket has backups that are kept at least as
    long, the point-in-time recovery window is enough.
    """
    if SECTION not in document:
        return timedelta()
    strategy = read_strategy(document[SECTION], at / SECTION)
    database = strategy.of(StoreName.POSTGRESQL)
    lake = strategy.of(StoreName.LAKE)
    if database is None:
        return timedelta()
    oldest_backup = _full_lifetime(database)
    if database.method is BackupMethod.LOGICAL or lake is None or lake.retention[BackupKind.FULL] < oldest_backup:
        return oldest_backup
    return max(database.log_window or timedelta(), longest_backup_gap(lake))


def _read_store_strategy(store: StoreName, body: object, at: PolicyKey) -> StoreStrategy:
    reject_backup_spelling(store, body, at)
    kinds = KINDS[store]
    keys = [*kinds, RETENTION, *([LOG] if store in LOG_STORES else []), TEST_RESTORE, MAY_OMIT]
    fields = at.read_mapping(body, [*keys, METHOD, *PGBACKREST_KEYS] if store is StoreName.POSTGRESQL else keys)
    method = _read_method(fields, at)
    if BackupKind.FULL not in fields:
        raise (at / BackupKind.FULL).error(
            "this key is missing, and every store needs a schedule for full backups", FORMS_HINT
        )
    if fields.get(LOG, CONTINUOUS) != CONTINUOUS:
        raise (at / LOG).error(
            f"the key has the unknown value {fields[LOG]!r}", f"Write {CONTINUOUS}, or omit the key."
        )
    schedules = tuple(_read_schedule(kind, fields[kind], at / kind) for kind in kinds if kind in fields)
    _check_clashes(schedules, at)
    used_kinds = [str(schedule.kind) for schedule in schedules] + ([LOG] if LOG in fields else [])
    retention = _read_retention(fields.get(RETENTION), used_kinds, at / RETENTION)
    _check_retention(schedules, retention, at / RETENTION)
    test_restore = _read_test_restore(fields.get(TEST_RESTORE, EVERY_BACKUP), at / TEST_RESTORE)
    if test_restore and method is not BackupMethod.PGBACKREST and test_restore.interval > longest_pause(schedules[0]):
        _check_proven_retention(test_restore.interval, retention, at / RETENTION)
    long_term = {period: retention[period] for period in BackupPeriod if period in retention}
    if long_term and method is BackupMethod.PGBACKREST:
        hint = "Remove the key, and give pgBackRest another repository with a longer retention."
        raise (at / RETENTION / next(iter(long_term))).error(
            "this retention would have no effect, because only pgBackRest expires its backups", hint
        )
    return StoreStrategy(
        store,
        schedules,
        {BackupKind(k): retention[k] for k in used_kinds if k != LOG},
        retention.get(LOG),
        method,
        pgbackrest=_read_pgbackrest(fields, method, at),
        test_restore=test_restore,
        long_term=long_term,
        may_omit=_read_may_omit(fields.get(MAY_OMIT, []), at / MAY_OMIT),
    )


def _read_test_restore(body: object, at: PolicyKey) -> RestoreSchedule | None:
    if " ".join(str(body).split()) == EVERY_BACKUP:
        return None
    crons = _read_crons(body if isinstance(body, list) and body else [body], at)
    return RestoreSchedule(crons, longest_pause(_build_schedule(BackupKind.FULL, crons)))


def proven_retention(interval: timedelta, log_window: timedelta | None) -> timedelta:
    """Return the minimum retention period for full backups if they are test-restored only once per `interval`."""
    return interval + max(interval, log_window or timedelta())


def _check_proven_retention(interval: timedelta, retention: dict[str, timedelta], at: PolicyKey) -> None:
    """Raise PolicyError if the retention of full backups is too short for the interval between test restores.

    Tiering always keeps two backups that passed a test restore, and one backup from before the PITR window. The
    configured retention must be long enough to cover these backups, because the erasure of personal data and the
    cleanup job rely on the configured value.
    """
    kept_for = proven_retention(interval, retention.get(LOG))
    if retention[BackupKind.FULL] < kept_for:
        days = math.ceil(kept_for / timedelta(days=1))
        cause = (
            f"the retention is too short for this {TEST_RESTORE} schedule. Full backups that have passed a test "
            f"restore must be kept for up to {days}d"
        )
        hint = f"Raise only the retention of full backups to {days}d, or test more often."
        raise (at / BackupKind.FULL).error(cause, hint)


def _read_method(fields: Mapping[str, object], at: PolicyKey) -> BackupMethod:
    method = fields.get(METHOD, BackupMethod.AUTO)
    if method not in list(BackupMethod):
        raise (at / METHOD).error(
            f"the key has the unknown value {method!r}", f"Write one of {', '.join(BackupMethod)}."
        )
    for key in (LOG, BackupKind.INCREMENTAL):
        if method == BackupMethod.LOGICAL and key in fields:
            hint = f"Remove {key} here and under {RETENTION}. Schedule full backups as often as your RPO requires."
            raise (at / key).error("this key needs physical backups, but the method is logical", hint)
    return BackupMethod(str(method))


def _read_pgbackrest(fields: Mapping[str, object], method: BackupMethod, at: PolicyKey) -> PgBackRestRules | None:
    if method is not BackupMethod.PGBACKREST:
        if keys := [key for key in PGBACKREST_KEYS if key in fields]:
            raise (at / keys[0]).error("this key needs `method: pgbackrest`. Set that method, or remove the key")
        return None
    if LOG not in fields:
        raise (at / LOG).error(
            "this key is missing. It is required because pgBackRest always archives the WAL",
            f"Write `{LOG}: {CONTINUOUS}`.",
        )
    stanza = fields.get("stanza")
    names = {"main": stanza}
    if isinstance(stanza, dict):
        names = dict.fromkeys(("hot", "warm")) | (at / "stanza").read_mapping(stanza, ("hot", "warm"))
    if not all(isinstance(name, str) and _STANZA.fullmatch(name) for name in names.values()):
        hint = "Write the name that `pgbackrest info` shows, or {hot: NAME, warm: NAME} for two servers."
        raise (at / "stanza").error("the value is missing, or is not the name of a pgBackRest stanza", hint)
    repo = (at / "repo").read_number(
        fields.get("repo", 1), lambda n: n in range(1, 257), "repository", "Write 2 for repo2."
    )
    follows = fields.get("follow", False)
    if not isinstance(follows, bool):
        raise (at / "follow").error(f"the value must be true or false, not {follows!r}")
    return PgBackRestRules({source: str(name) for source, name in names.items()}, int(repo), follows)


def _read_schedule(kind: BackupKind, body: object, at: PolicyKey) -> BackupSchedule:
    texts = body if isinstance(body, list) else [body]
    crons = _read_crons([text for text in texts if text != ON_CHANGE], at)
    if not crons:
        raise at.error(
            "an `on change` schedule also needs a time of day, to back up changes that were not detected", FORMS_HINT
        )
    return _build_schedule(kind, crons, on_change=ON_CHANGE in texts)


def _read_crons(values: Sequence[object], at: PolicyKey) -> tuple[ZonedCron, ...]:
    schedules = [read_schedule(value, at) for value in values]
    if any(schedule.parameters for schedule in schedules):
        raise at.error("a backup schedule takes no parameters here", "Set the parameters in the section `schedules`.")
    return tuple(dict.fromkeys(ZonedCron(schedule.cron, schedule.timezone) for schedule in schedules))


def _build_schedule(kind: BackupKind, crons: Sequence[ZonedCron], *, on_change: bool = False) -> BackupSchedule:
    times = sorted({start for cron in crons for start in daily_times(cron)})
    return BackupSchedule(kind, tuple(times), on_change, tuple(cron for cron in crons if not daily_times(cron)))


def times_every(minutes: int) -> tuple[time, ...]:
    """List the times of day at intervals of `minutes`, starting at midnight."""
    return tuple(time(*divmod(minute, 60)) for minute in range(0, 24 * 60, minutes))


def _check_clashes(schedules: Sequence[BackupSchedule], at: PolicyKey) -> None:
    is_daily = not any(schedule.crons for schedule in schedules)
    kind_by_time: dict[datetime, BackupKind] = {}
    for schedule in schedules:
        for start in sorted(sample_starts(schedule, is_daily=is_daily)):
            if start in kind_by_time:
                cause = f"the backups {schedule.kind} and {kind_by_time[start]} both start at {start:%H:%M} UTC"
                raise (at / schedule.kind).error(
                    cause, "Change one of the schedules. Two backups of a store cannot run at the same time."
                )
            kind_by_time[start] = schedule.kind


def _read_retention(body: object, kinds: list[str], at: PolicyKey) -> dict[str, timedelta]:
    """Read the retention period of each kind. A single value applies to all kinds."""
    hint = f"Set a retention period for each of {', '.join(kinds)}."
    if body is None:
        raise at.error("this required key is missing", hint)
    lengths = (
        at.read_mapping(body, [*kinds, *map(str, BackupPeriod)])
        if isinstance(body, dict)
        else dict.fromkeys(kinds, body)
    )
    for kind in kinds:
        if kind not in lengths:
            raise (at / kind).error("this required key is missing", hint)
    return {kind: _read_period(lengths[kind], at / kind) for kind in lengths}


def _check_retention(schedules: Iterable[BackupSchedule], retention: dict[str, timedelta], at: PolicyKey) -> None:
    full_retention = retention[BackupKind.FULL]
    for kind, length in retention.items():
        if kind in (BackupKind.INCREMENTAL, LOG) and length > full_retention:
            hint = (
                "Keep full backups at least as long. Incremental backups and archived logs cannot be restored "
                "without the full backup that they are based on."
            )
            raise (at / kind).error(f"{kind} is kept longer than full backups", hint)
    if LOG in retention and retention.get(BackupKind.INCREMENTAL, full_retention) < retention[LOG]:
        hint = (
            "Keep incremental backups at least as long as the WAL. If the WAL archive has a gap, only an incremental "
            "backup makes the times after the gap recoverable."
        )
        raise (at / BackupKind.INCREMENTAL).error("incremental backups expire before the archived WAL", hint)
    for schedule in schedules:
        if retention[schedule.kind] < longest_pause(schedule):
            hint = f"Keep these backups for at least {math.ceil(longest_pause(schedule) / timedelta(hours=1))}h."
            raise (at / schedule.kind).error(f"{schedule.kind} backups would expire before the next one is taken", hint)


def _read_period(value: object, at: PolicyKey) -> timedelta:
    """Convert a calendar span using the longest months and years, so that a backup never expires early."""
    span = at.read_span(value)
    years, months = divmod(span.months, 12)
    length = timedelta(days=years * 366 + months * 31 + span.days, hours=span.hours)
    if not length:
        raise at.error("the value must be longer than zero")
    return length


def longest_pause(schedule: BackupSchedule) -> timedelta:
    """Return the longest interval between two scheduled backups."""
    return max(find_pauses(schedule))


def longest_backup_gap(strategy: StoreStrategy) -> timedelta:
    """Return the longest interval between two scheduled backups of any kind."""
    return max(find_pauses(*strategy.schedules), default=timedelta())


def shortest_backup_gap(strategy: StoreStrategy) -> timedelta:
    """Return the shortest interval between two scheduled backups of any kind."""
    return min(find_pauses(*strategy.schedules))


def list_due_backups(
    strategy: StoreStrategy, backups: Iterable[tuple[BackupKind, datetime]], now: datetime, grace: timedelta
) -> tuple[BackupDue, ...]:
    """Return, for each kind of backup, when the next one is due and whether the last one is missing.

    A backup is not overdue until `grace` after its scheduled time, because it may still be running.
    """
    begun_backups = list(backups)
    statuses = []
    for schedule in strategy.schedules:
        next_at, last_at = find_next_and_previous(schedule, now)
        _, due_at = find_next_and_previous(schedule, now - grace)
        accepted_kinds = tuple(BackupKind) if strategy.is_followed else (schedule.kind, BackupKind.FULL)
        is_overdue = not any(kind in accepted_kinds and at >= due_at for kind, at in begun_backups)
        statuses.append(BackupDue(strategy.store, schedule.kind, next_at, last_at, is_overdue))
    return tuple(statuses)
