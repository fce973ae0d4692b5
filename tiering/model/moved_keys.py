"""The parts of the index of moved keys (sql/moved_keys.sql), and the rule for merging its runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate

SIZE_RATIO = 8
"""A run stays apart from the smaller ones if it has this many times their keys. A write probes each run once."""

OVERLAP_MAX = 2
"""Runs are not merged if no key lies within more of them, as is usual with serial keys."""


@dataclass(frozen=True, slots=True)
class KeySet:
    """The keys of one time range. The table `tiering.key_set` explains the attributes."""

    id: int
    begin: datetime
    end: datetime
    guards: list[int]
    version: str
    row_count: int
    is_pending: bool
    is_draft: bool


@dataclass(frozen=True, slots=True)
class KeyRun:
    """Sorted keys from `low` to `high`."""

    id: int
    low: int
    high: int
    key_count: int


def plan_merges(runs: Sequence[KeyRun]) -> list[list[KeyRun]]:
    """Choose the groups of runs to merge, so that few runs can have any one key, and few keys are rewritten."""
    merges = []
    for group in _group_overlapping(runs):
        edges = sorted([*((run.low, 0) for run in group), *((run.high, 1) for run in group)])
        if max(accumulate(-1 if is_end else 1 for _, is_end in edges)) <= OVERLAP_MAX:
            continue
        group.sort(key=lambda run: run.key_count)
        remaining_count = sum(run.key_count for run in group)
        while len(group) > 1 and group[-1].key_count > SIZE_RATIO * (remaining_count - group[-1].key_count):
            remaining_count -= group.pop().key_count
        if len(group) > 1:
            merges.append(group)
    return merges


def _group_overlapping(runs: Sequence[KeyRun]) -> list[list[KeyRun]]:
    groups: list[list[KeyRun]] = []
    high = 0
    for run in sorted(runs, key=lambda run: run.low):
        if groups and run.low <= high:
            groups[-1].append(run)
            high = max(high, run.high)
        else:
            groups.append([run])
            high = run.high
    return groups
