"""Finds for the newest or oldest n documents, whose filter alone would recall all history.

Such a find is tried first. If it returns a full page, only trimmed documents that sort no later than the last one on
that page could have changed it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.gateway.plan.commands import StubCatalog
from tiering.gateway.plan.filters import Reach, reach_of_filter, unite_reaches
from tiering.gateway.plan.stubs import DATE, INTEGER, TEXT, Document, StubSummary, kind_of

_REPEATABLE = frozenset({
    "find", "filter", "sort", "projection", "skip", "limit", "batchSize", "singleBatch", "hint", "comment", "maxTimeMS",
    "allowDiskUse", "readConcern", "lsid", "apiVersion", "apiStrict", "apiDeprecationErrors", "$db", "$clusterTime",
    "$readPreference",
})  # fmt: skip
"""The options with which a find can be sent twice, and its order is that of the stored times."""


@dataclass(frozen=True, slots=True)
class LimitedFind:
    """A find that is sorted by time and has a limit. `direction` is 1 or -1, as in its sort.

    `is_single`: it leaves no cursor open, and can be tried as it is.
    """

    namespace: str
    summary: StubSummary
    direction: int
    limit: int
    is_single: bool

    def contenders(self, documents: Sequence[Document]) -> Reach | None:
        """Return which trimmed documents could displace one of these; None if the page does not show that."""
        time = self.summary.time
        last_time = documents[-1].get(time) if len(documents) == self.limit else None
        if (kind := kind_of(last_time)) not in (DATE, TEXT):
            return None
        reach = reach_of_filter({time: {"$gte" if self.direction < 0 else "$lte": last_time}}, self.summary)
        other_kind, lowest = (DATE, datetime.min) if kind == TEXT else (TEXT, "")
        # MongoDB sorts all text before all dates.
        if (kind == TEXT) == (self.direction < 0) and other_kind in self.summary.times:
            return unite_reaches([reach, reach_of_filter({time: {"$gte": lowest}}, self.summary)])
        return reach


def parse_limited_find(command: Document, catalog: StubCatalog) -> LimitedFind | None:
    """Recognise such a find."""
    namespace = f"{command.get('$db')}.{command.get('find')}"
    summary, sort, limit = catalog.summaries.get(namespace), command.get("sort"), command.get("limit", 0)
    if not (summary and summary.time and command.keys() <= _REPEATABLE and kind_of(limit) == INTEGER and limit > 0):
        return None
    if not isinstance(concern := command.get("readConcern", {}), dict) or "atClusterTime" in concern:
        return None
    projection = command.get("projection", {})
    if not isinstance(projection, dict) or any(value not in (0, 1) for value in projection.values()):
        return None  # it could compute another time
    if command.get("singleBatch") and command.get("batchSize", min(limit, 101)) not in (limit, limit + 1):
        return None  # the batch size, 101 by default, may be the real limit
    if not isinstance(sort, dict) or next(iter(sort), None) != summary.time or sort[summary.time] not in (1, -1):
        return None
    return LimitedFind(namespace, summary, int(sort[summary.time]), limit, command.get("singleBatch") is True)
