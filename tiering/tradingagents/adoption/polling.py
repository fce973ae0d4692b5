"""Detect what has changed in the TradingAgents-CN database, so that an incremental copy reads only that."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tiering.tradingagents.adoption.plan.databases import DatabaseRoles
from tiering.tradingagents.adoption.plan.layouts import is_known
from tiering.tradingagents.adoption.plan.routes import DATASET_OF, DATASETS, ROUTES
from tiering.tradingagents.adoption.stores.ledger import FollowProgress
from tiering.tradingagents.adoption.stores.mongo import NOTHING, Filters, PlatformServer, Watermark
from tiering.tradingagents.adoption.stores.newest import InsertionMark
from tiering.tradingagents.originals.slices import SliceLimits

ROUNDS_PER_COMPARISON = 20


@dataclass(slots=True)
class PlatformChanges:
    """The changes found in the TradingAgents-CN collections since the previous incremental copy.

    Attributes:
        marks, insertions: The positions from which the next copy continues, as stored in `FollowProgress`.
        changes: For each collection, filters for the documents that may have changed.
        followed: The collections that were copied before, so that reading their `changes` is enough.
        due: The collections in `followed` that must also be compared in full.
        large: The collections in `due` that should be compared in several parts.
        growth: The number of old documents that each collection has gained, which is negative if it has lost any.
    """

    marks: dict[str, dict[str, Watermark]] = field(default_factory=dict)
    insertions: dict[str, InsertionMark] = field(default_factory=dict)
    changes: dict[str, Filters] = field(default_factory=dict)
    followed: set[str] = field(default_factory=set)
    due: set[str] = field(default_factory=set)
    large: set[str] = field(default_factory=set)
    growth: dict[str, int] = field(default_factory=dict)


def poll_platform(
    platform: PlatformServer, previous: FollowProgress, previous_roles: DatabaseRoles, limits: SliceLimits
) -> PlatformChanges:
    """Find what has changed in each TradingAgents-CN collection since `previous`, and note the new read positions."""
    polled = PlatformChanges()
    for route in ROUTES:
        name = route.collection
        if route.changed_in is not None:
            valid_marks = {
                database: mark
                for database, mark in previous.marks.get(name, {}).items()
                if not platform.roles.is_promoted(database, name, previous_roles)
            }
            polled.marks[name], polled.changes[name] = platform.poll(route, valid_marks)

    cycle, phase = divmod(previous.rounds, ROUNDS_PER_COMPARISON)
    is_periodic = cycle > 0 and phase == 0
    for name in polled.marks.keys() & previous.marks.keys():
        polled.followed.add(name)
        # After the new marks, or a deletion between the two counts would be in neither round.
        polled.growth[name] = platform.growth(name, previous.marks[name])
        if polled.growth[name] or (is_periodic and DATASET_OF[name] == DATASETS[cycle % len(DATASETS)]):
            polled.due.add(name)
            size = max(mark.total or 0 for mark in (*polled.marks[name].values(), *previous.marks[name].values()))
            if size > limits.documents or platform.has_stubs(name):
                polled.large.add(name)

    # A small collection that is not converted gets no filter, so every round reads all of it.
    names = {route.collection for route in ROUTES if route.changed_in is None}
    names |= {s.name for s in platform.collections() if not is_known(s.name) and s.size_bytes > limits.small_bytes}
    for name in names:
        _poll_insertions(platform, name, previous, previous_roles, limits, polled)
        if is_periodic:
            polled.due.add(name)
    polled.large |= polled.due & names
    return polled


def _poll_insertions(
    platform: PlatformServer,
    name: str,
    previous: FollowProgress,
    previous_roles: DatabaseRoles,
    limits: SliceLimits,
    polled: PlatformChanges,
) -> None:
    """Find a collection's changes by insertion order instead of by timestamps, and add them to `polled`."""
    filters: dict[str, Mapping[str, Any]] = {}
    for database in platform.databases:
        namespace = f"{database}.{name}"
        is_promoted = platform.roles.is_promoted(database, name, previous_roles)
        mark = None if is_promoted else previous.insertions.get(namespace)
        recent = platform.poll_recent(database, name, mark)
        polled.insertions[namespace] = recent.mark
        if mark:
            filters[database] = {"_id": {"$in": recent.ids}}
            polled.followed.add(name)
            if not recent.is_complete or 0 < recent.size_bytes <= limits.small_bytes:
                polled.due.add(name)
    polled.changes[name] = filters


def count_behind(platform: PlatformServer, polled: PlatformChanges) -> int:
    """Count the documents that TradingAgents-CN has written since its collections were polled for changes.

    If a collection had no changes when polled, only inserts are counted, which avoids a second scan for updates.
    """
    count = 0
    for name, marks in polled.marks.items():
        later = {
            database: mark.inserted_filter if polled.changes[name][database] == NOTHING else mark.later_filter
            for database, mark in marks.items()
        }
        count += platform.count(name, later)
    for stats in platform.collections():
        if insertion_mark := polled.insertions.get(f"{stats.database}.{stats.name}"):
            count += max(0, stats.documents - insertion_mark.count)
    return count
