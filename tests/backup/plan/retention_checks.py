"""Plan the retention of a history, and check that every promised moment stays restorable."""

from __future__ import annotations

from collections.abc import Sequence

from tests.backup.plan.histories import History, at_hour, position_text, restorable
from tiering.backup.plan.retention import RetentionPlan, plan_retention
from tiering.model.backup import CatalogueEntry, LogRange


def plan_of(
    history: History, entries: Sequence[CatalogueEntry] | None = None, logs: Sequence[LogRange] | None = None
) -> RetentionPlan:
    entries = history.entries if entries is None else entries
    logs = history.logs if logs is None else logs
    forks = {key: position_text(history.strategy.store, fork) for key, fork in history.forks.items()}
    return plan_retention(history.strategy, "main", entries, logs, history.now, forks)


def kept_of(plan: RetentionPlan) -> tuple[list[CatalogueEntry], list[LogRange]]:
    return [one.entry for one in plan.backups if one.is_kept], [one.log for one in plan.logs if one.is_kept]


def promised(history: History) -> set[int]:
    """Return the hours inside the PITR window. An idle server stays at its last position until now."""
    if history.strategy.log_window is None:
        return set()
    opens = history.now - history.strategy.log_window
    return {one.hour for one in history.moments if at_hour(one.hour + 1.5) > opens}


def check_moments(history: History, entries: Sequence[CatalogueEntry], logs: Sequence[LogRange]) -> int:
    hours = promised(history)
    had, have = (restorable(history, *one) for one in ((history.entries, history.logs), (entries, logs)))
    for before, after in zip(had, have, strict=True):
        assert not (before & hours) - after, "recovery targets were lost"
    return len(had[0] & hours)
