"""Analyse MongoDB reads that have a limit, so that the gateway can reinsert as few archived documents as possible.

Such a read is called a page. The gateway first runs the read on the documents that are still in MongoDB. If that
returns as many documents as the limit allows, archived documents that sort after the last returned document cannot
change the result, and need not be reinserted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import dropwhile
from typing import Any

from tiering.tradingagents.gateway.plan.commands import NEUTRAL_OPTIONS, StubCatalog
from tiering.tradingagents.gateway.plan.filters import Reach, reach_of_filter, unite_reaches
from tiering.tradingagents.gateway.plan.stubs import DATE, INTEGER, TEXT, Document, StubSummary, kind_of

_FIND = NEUTRAL_OPTIONS | {"find", "filter", "sort", "projection", "skip", "limit", "batchSize", "singleBatch", "hint"}
_AGGREGATE = NEUTRAL_OPTIONS | {"aggregate", "pipeline", "cursor", "hint"}
"""The `aggregate` options with which a read with a limit can safely be sent twice and keeps its sort order."""
_PAGE_STAGES = (["$sort", "$limit"], ["$sort", "$skip", "$limit"], ["$limit"])
_LIMIT_MAX = 2**31 - 2


@dataclass(frozen=True, slots=True)
class Page:
    """A MongoDB `find` or `aggregate` command that has a limit, and so returns one page of results.

    Attributes:
        field: The sort field, which is the time field or `_id`. It is empty if the read is unsorted.
        direction: The sort direction, 1 or -1.
        batch_options: The options to add to the command so that its first batch contains the whole page.
    """

    namespace: str
    summary: StubSummary
    field: str
    direction: int
    limit: int
    batch_options: Document

    def contenders(self, documents: Sequence[Document]) -> Reach | None:
        """Return a filter for the archived documents that could displace any of the `documents` on this page.

        Return None if the page does not reveal that, for example because it is not full.
        """
        if len(documents) != self.limit:
            return None
        if not self.field:
            return []
        last = documents[-1].get(self.field)
        kind = kind_of(last)
        reach = reach_of_filter({self.field: {"$gte" if self.direction < 0 else "$lte": last}}, self.summary)
        if self.field == "_id":
            return reach if list(self.summary.ids) == [kind] else None
        if kind not in (DATE, TEXT):
            return None
        other_kind, lowest = (DATE, datetime.min) if kind == TEXT else (TEXT, "")
        # MongoDB sorts all text before all dates.
        if (kind == TEXT) == (self.direction < 0) and other_kind in self.summary.times:
            return unite_reaches([reach, reach_of_filter({self.field: {"$gte": lowest}}, self.summary)])
        return reach


def parse_page(command: Document, catalog: StubCatalog) -> Page | None:
    """Parse a `find` or `aggregate` with a limit into a `Page`, or return None if it does not qualify."""
    name = next(iter(command), "")
    if name not in ("find", "aggregate") or not command.keys() <= (_FIND if name == "find" else _AGGREGATE):
        return None
    namespace = f"{command.get('$db')}.{command[name]}"
    find = command if name == "find" else _as_find(command)
    limit = find.get("limit", 0)
    if kind_of(limit) != INTEGER or not 0 < limit <= _LIMIT_MAX or not (summary := catalog.plain_summary(namespace)):
        return None
    if not isinstance(concern := command.get("readConcern", {}), dict) or "atClusterTime" in concern:
        return None
    projection = find.get("projection", {})
    if not isinstance(projection, dict) or any(value not in (0, 1) for value in projection.values()):
        return None  # it could compute another time
    if find.get("singleBatch") and find.get("batchSize", min(limit, 101)) not in (limit, limit + 1):
        return None  # the batch size, 101 by default, may be the real limit
    if (order := _order_of(find, summary.time)) is None:
        return None
    options: Document = {"batchSize": limit, "singleBatch": True}
    if name == "aggregate":
        options = {"cursor": {"batchSize": limit + 1}}
    elif find.get("singleBatch") is True:
        options = {}
    return Page(namespace, summary, *order, limit, options)


def _order_of(find: Document, time: str) -> tuple[str, int] | None:
    if not isinstance(sort := find.get("sort", {}), dict):
        return None
    for field, direction in sort.items():
        return (field, int(direction)) if field in (time, "_id") and direction in (1, -1) else None
    if "hint" in find:
        return None
    # Without a filter, the order is that of insertion, in which recalled documents come last. With one it may be an
    # index's, and a recall for the second page would change the first. `$near` and `$geoNear` sort by distance.
    query = find.get("filter")
    is_any_match = find["limit"] == 1 and not find.get("skip") and "near" not in repr(query).lower()
    return ("", -1) if is_any_match or not query else None


def _as_find(command: Document) -> Document:
    """Translate an `aggregate` command into equivalent `find` options, or return {} if that is impossible."""
    stages = command.get("pipeline")
    if not isinstance(stages, list) or not all(isinstance(stage, dict) and len(stage) == 1 for stage in stages):
        return {}
    rest = list(dropwhile(lambda stage: "$match" in stage, stages))
    find: dict[str, Any] = {**command, "filter": stages[: len(stages) - len(rest)]}
    if rest and "$project" in rest[-1]:
        find["projection"] = rest.pop()["$project"]
    if "cursor" not in command or [name for stage in rest for name in stage] not in _PAGE_STAGES:
        return {}
    return find | {name[1:]: body for stage in rest for name, body in stage.items()}
