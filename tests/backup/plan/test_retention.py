"""Retention against a brute-force oracle: no guarantee is broken, and nothing is kept without a reason.

`python -m tests.backup.plan.test_retention 20000 [SEED]` runs the whole campaign; `make test` runs a sample.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from tests.backup.plan.histories import (
    AOF,
    FULL,
    INCREMENTAL,
    MONGO,
    PG,
    History,
    Moment,
    add_backup,
    at_hour,
    chain,
    log_range,
    make_history,
    number,
    restorable,
    startable,
)  # fmt: skip
from tests.backup.plan.retention_checks import check_moments, kept_of, plan_of, promised
from tiering.backup.plan.retention import PROVEN_MIN, RetentionPlan
from tiering.model.backup import BackupState, CatalogueEntry, LogRange, StoreName, StoreStrategy

SAMPLE = 300
SEED = 20261123


def check(history: History) -> Counter[str]:
    """Check one plan, and raise AssertionError with what it got wrong."""
    plan = plan_of(history)
    entries, logs = kept_of(plan)
    seen: Counter[str] = Counter(refused=bool(plan.refused), removed=len(plan.removed), logs=len(plan.removed_logs))
    assert {one.entry.backup.backup_id for one in plan.backups} == {e.backup.backup_id for e in history.entries}
    assert all(one.reasons and all(one.reasons) for one in plan.backups)
    assert all(one.reason for one in plan.logs)
    if plan.refused:
        assert not plan.removed
        assert not plan.removed_logs
        return seen
    seen["moments"] += check_moments(history, entries, logs)
    check_kept_backups(history, plan, entries, logs)
    check_no_excess(history, plan, entries, logs)
    check_every_crash(history, plan)
    again = plan_of(history, entries, logs)
    assert not again.removed
    assert not again.removed_logs
    return seen


def check_kept_backups(
    history: History, plan: RetentionPlan, entries: Sequence[CatalogueEntry], logs: Sequence[LogRange]
) -> None:
    kept_for = history.strategy.retention
    for entry in history.entries:
        backup = entry.backup
        if backup.ended_at >= history.now - kept_for[backup.kind]:
            assert entry in entries, "a backup within its retention period expired"
    ids = {entry.backup.backup_id for entry in entries}
    every = {entry.backup.backup_id for entry in history.entries}
    for entry in entries:
        if entry.backup.parent_id in every:
            assert entry.backup.parent_id in ids, "a broken chain"
        if startable(entry.backup, history.logs):
            assert startable(entry.backup, logs), "a kept backup can no longer start"
    proven = [e for e in history.entries if e.state is BackupState.PROVEN and chain(e, history.entries)]
    for kind in (FULL, AOF):
        of_kind = sorted((e for e in proven if e.backup.kind is kind), key=lambda e: e.backup.ended_at)
        assert all(entry in entries for entry in of_kind[-PROVEN_MIN:]), "the last proven backups"


def check_no_excess(
    history: History, plan: RetentionPlan, entries: Sequence[CatalogueEntry], logs: Sequence[LogRange]
) -> None:
    """Without timeline forks, every backup kept beyond age and chain must be needed by a target or a minimum count."""
    if any(one.branch > 1 for one in history.moments) or is_window_torn(history):
        return
    for entry in entries:
        backup = entry.backup
        is_aged = backup.ended_at < history.now - history.strategy.retention[backup.kind]
        has_children = any(one.backup.parent_id == backup.backup_id for one in entries)
        if is_aged and not has_children and not is_last_proven(history, entry):
            # Remove the older ones too: on an idle server they may reach the same targets.
            others = [one for one in entries if one.backup.ended_at > backup.ended_at]
            assert is_missed(history, others, logs, entries, logs), f"kept for nothing: {backup.backup_id}"
    opens = history.now - history.strategy.log_window if history.strategy.log_window else history.now
    old = [log for log in logs if log.stored_at < opens]
    if old and history.strategy.log_window:
        for log in random.Random(SEED).sample(old, min(3, len(old))):
            others_log = [one for one in logs if one is not log]
            needed = is_missed(history, entries, others_log, entries, logs) or any(
                startable(e.backup, logs) and not startable(e.backup, others_log) for e in entries
            )
            covers = any(overlaps(e, log) for e in entries)
            assert needed or covers, f"log kept for nothing: {log.begins}"


def is_window_torn(history: History) -> bool:
    """Return whether a gap spans the window's start. It could be on either side, so nothing expires for it."""
    opens = history.now - (history.strategy.log_window or timedelta())
    signs = [(log.stored_at, log.incarnation) for log in history.logs]
    signs += [(entry.backup.ended_at, entry.backup.incarnation) for entry in history.entries]
    last = max((sign for sign in signs if sign[0] < opens), default=None)
    there = [one.incarnation for one in history.moments if at_hour(one.hour + 1.5) > opens]
    if last and last[1] not in there:
        return True
    for incarnation in {log.incarnation for log in history.logs if log.stored_at >= opens}:
        mine = [log for log in history.logs if log.incarnation == incarnation]
        before = max((number(log.ends) for log in mine if log.stored_at < opens), default=None)
        first = min(number(log.begins) for log in mine if log.stored_at >= opens)
        if before is not None and first > before:
            return True
    return last is not None and lost_its_end(history, last[1], opens)


def lost_its_end(history: History, incarnation: str, opens: datetime) -> bool:
    """Return whether the last range of an incarnation that ended about then was lost without a trace."""
    mine = [log for log in history.logs if log.incarnation == incarnation]
    reached = max(one.position for one in history.moments if one.incarnation == incarnation)
    return all(log.stored_at < opens for log in mine) and max((number(log.ends) for log in mine), default=0) < reached


def overlaps(entry: CatalogueEntry, log: LogRange) -> bool:
    """The WAL written during a kept backup is kept, even if part of it is missing."""
    backup = entry.backup
    is_same = backup.store is PG and backup.incarnation == log.incarnation
    return is_same and number(log.begins) < number(backup.ends) and number(log.ends) > number(backup.begins)


def is_missed(
    history: History,
    entries: Sequence[CatalogueEntry],
    logs: Sequence[LogRange],
    more_entries: Sequence[CatalogueEntry],
    more_logs: Sequence[LogRange],
) -> bool:
    hours = promised(history)
    fewer = restorable(history, entries, logs)
    more = restorable(history, more_entries, more_logs)
    return any((one & hours) - other for one, other in zip(more, fewer, strict=True))


def is_last_proven(history: History, entry: CatalogueEntry) -> bool:
    newer = [
        one for one in history.entries
        if one.state is BackupState.PROVEN and one.backup.kind is entry.backup.kind
        and chain(one, history.entries) and one.backup.ended_at > entry.backup.ended_at
    ]  # fmt: skip
    return entry.state is BackupState.PROVEN and len(newer) < PROVEN_MIN and entry.backup.kind is not INCREMENTAL


def check_every_crash(history: History, plan: RetentionPlan) -> None:
    """Interrupt a plan anywhere and plan again: no child outlives its parent, and the result is the same."""
    gone = [one.entry.backup.backup_id for one in plan.removed]
    ids = {entry.backup.backup_id for entry in history.entries}
    orphans = {e.backup.backup_id for e in history.entries if e.backup.parent_id and e.backup.parent_id not in ids}
    stops = range(len(gone) + 1) if len(gone) < 8 else random.Random(SEED).sample(range(len(gone) + 1), 4)
    for stop in stops:
        left = [entry for entry in history.entries if entry.backup.backup_id not in gone[:stop]]
        left_ids = {entry.backup.backup_id for entry in left}
        for entry in left:
            if entry.backup.parent_id and entry.backup.backup_id not in orphans:
                assert entry.backup.parent_id in left_ids, "a child outlived its parent"
        resumed = plan_of(history, left)
        assert [one.entry.backup.backup_id for one in resumed.removed] == gone[stop:]
        assert [one.log for one in resumed.removed_logs] == [one.log for one in plan.removed_logs]
    half = [one.log for one in plan.removed_logs][: len(plan.removed_logs) // 2]
    kept_entries, _ = kept_of(plan)
    resumed = plan_of(history, kept_entries, [log for log in history.logs if log not in half])
    assert not resumed.removed
    assert [one.log for one in resumed.removed_logs] == [one.log for one in plan.removed_logs][len(half) :]


def campaign(count: int, seed: int) -> Counter[str]:
    seen: Counter[str] = Counter()
    for which in range(seed, seed + count):
        try:
            seen += check(make_history(which))
        except AssertionError as exc:
            raise AssertionError(f"history {which}: {exc}") from exc
        seen["histories"] += 1
    return seen


def test_random_histories_against_the_oracle() -> None:
    print(f"seed {SEED}")
    seen = campaign(SAMPLE, SEED)
    print(dict(seen))
    assert seen["removed"] > SAMPLE
    assert seen["logs"] > SAMPLE
    assert seen["refused"] < SAMPLE / 2


def test_without_a_pitr_window_a_backup_keeps_the_wal_that_makes_it_consistent() -> None:
    history = History(StoreStrategy(PG, (), {FULL: timedelta(days=6)}), at_hour(10))
    history.logs += [log_range(PG, "1", 1, 10_000 + hour, 10_001 + hour, hour) for hour in range(10)]
    add_backup(history, random.Random(0), FULL, Moment(4, "1", 1, 10_005), 10_004, (0, 0, 1, 0))
    assert kept_of(plan_of(history)) == (history.entries, [history.logs[4]])


@pytest.mark.parametrize("store", [MONGO, PG])
def test_the_range_in_which_the_replay_of_the_base_backup_starts_is_kept(store: StoreName) -> None:
    """The random histories start and end every backup at the boundary of a range, which a real server does not."""
    history = History(StoreStrategy(store, (), {FULL: timedelta(days=6)}, timedelta(days=1)), at_hour(48))
    branch = 1 if store is PG else 0
    for hour in range(48):
        begins = 10_000 + 10 * hour
        ends = 10_010 + 10 * hour
        history.moments.append(Moment(hour, "1", branch, ends))
        history.logs.append(log_range(store, "1", branch, begins, ends, hour))
    add_backup(history, random.Random(0), FULL, Moment(4, "1", branch, 10_046), 10_043, (0, 0, 1, 0))

    entries, logs = kept_of(plan_of(history))

    assert check_moments(history, entries, logs) == len(promised(history))
    assert logs == history.logs[4:]


def test_new_timeline_keeps_the_wal_that_leads_to_it() -> None:
    """The server was recovered this hour, so the timeline has no archived WAL yet. Found among 20,000 histories."""
    history = make_history(5968)
    assert (history.moments[-1].incarnation, history.moments[-1].branch) == ("0003", 4)
    assert not [log for log in history.logs if (log.incarnation, log.timeline) == ("0003", 4)]
    assert check(history)["moments"] == 24


def test_abandoned_timelines_in_the_window_keep_their_backup_and_wal() -> None:
    """Two recoveries on the last day: timeline 2 forks early from 1, and timeline 3 from 1's abandoned part."""
    week = timedelta(days=7)
    history = History(StoreStrategy(PG, (), {FULL: timedelta(days=6)}, week), at_hour(24 * 20))
    history.forks = {("1", 2): 10_000 + 24 * 14, ("1", 3): 10_000 + 24 * 18}
    for timeline, hours in ((1, range(24 * 19)), (2, range(24 * 19, 470)), (3, range(470, 480))):
        for position, hour in enumerate(hours, history.forks.get(("1", timeline), 10_000)):
            history.logs.append(log_range(PG, "1", timeline, position, position + 1, hour))
            if hour % 120 == 0 or hour in (460, 475, 476):
                add_backup(
                    history, random.Random(0), FULL, Moment(hour, "1", timeline, position + 1), position, (0, 0, 1, 0)
                )
    entries, logs = kept_of(plan_of(history))
    assert [(entry.backup.began_at - at_hour(0)) // timedelta(hours=1) for entry in entries] == [
        476,
        475,
        460,
        360,
        240,
    ]
    assert logs == [log for log in history.logs if log.stored_at > at_hour(240)]


@pytest.fixture
def tidy() -> History:
    """Two weeks of proven daily full backups."""
    return next(
        history
        for history in map(make_history, range(1000))
        if history.strategy.store is PG and not plan_of(history).refused and plan_of(history).removed
    )


def ahead(history: History, by: timedelta) -> datetime:
    newest = max([e.backup.ended_at for e in history.entries] + [log.stored_at for log in history.logs])
    return newest + by


def test_nothing_expires_when_the_clock_is_far_ahead(tidy: History) -> None:
    tidy.now = ahead(tidy, timedelta(hours=24))
    assert not plan_of(tidy).refused
    tidy.now = ahead(tidy, timedelta(hours=24, seconds=1))
    plan = plan_of(tidy)
    assert "the clock is wrong" in plan.refused
    assert not plan.removed
    tidy.now = ahead(tidy, timedelta(days=3000))
    assert not plan_of(tidy).removed_logs


def test_nothing_expires_without_a_proven_full_backup(tidy: History) -> None:
    tidy.entries = [replace(entry, state=BackupState.VERIFIED) for entry in tidy.entries]
    plan = plan_of(tidy)
    assert plan.refused == "no full backup has passed a test restore"
    assert all(one.is_kept for one in plan.backups)
    assert all(one.is_kept for one in plan.logs)


def test_an_incomplete_backup_lets_no_complete_one_expire() -> None:
    def list_expiring(history):
        removed = [verdict.entry for verdict in plan_of(history).removed]
        return [entry for entry in removed if (entry.state, entry.backup.kind) == ("PROVEN", "full")]

    def lacking(entry):
        return replace(entry, backup=replace(entry.backup, facts={**entry.backup.facts, "omitted": ["shop.ticks"]}))

    history = next(filter(list_expiring, map(make_history, range(1000))))
    complete = list_expiring(history)[0]
    history.entries = [entry if entry is complete else lacking(entry) for entry in history.entries]
    assert complete not in list_expiring(history)


if __name__ == "__main__":
    print(dict(campaign(int(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else SEED)))
