"""Count archived documents from stored statistics, without copying the documents back into MongoDB.

Each group of archived documents has a small record (a stub) with statistics about the group (its census):

- `count` is the number of documents.
- `shared` holds the field values that all the documents have in common.
- `times` lists the documents' timestamps in order, if the timestamps are BSON dates.

The statistics are removed before the first document of the group is copied back.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from tiering.tradingagents.gateway.plan.filters import operators_of
from tiering.tradingagents.gateway.plan.stubs import DATE, Document, is_listable, kind_of

_COMPARISONS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}


class Tally(NamedTuple):
    """A count of documents, with the minimum and maximum of each field whose range is known."""

    documents: int
    ranges: dict[str, tuple[Any, Any]]


def take_census(documents: Sequence[Document], time: str, fields: Iterable[str]) -> dict[str, Any]:
    """Compute the statistics from which these documents can be counted after they are moved out of MongoDB.

    A field in `fields` is recorded only if it is top-level and has the same simple value in every document.
    """
    shared = {}
    for field in fields:
        value = documents[0].get(field)
        if "." in field or not is_listable(value):
            continue
        if all(type(document.get(field)) is type(value) and document[field] == value for document in documents):
            shared[field] = value
    census: dict[str, Any] = {"count": len(documents), "shared": shared}
    if kind_of(documents[0][time]) == DATE:
        census["times"] = sorted(document[time] for document in documents)
    return census


def tally_matches(query: Any, stub: Document, time: str) -> list[Tally] | None:
    """Count the documents in an archived group (a stub) that match a filter, using only the group's statistics.

    Return None if the statistics are not enough to tell.
    """
    census = stub.get("census")
    if not census or census["count"] != stub["count"]:
        return None
    shared = {field: (value, value) for field, value in census["shared"].items()}
    times = census.get("times")
    tallies = []
    spans = [(0, census["count"])]
    while spans:
        begin, end = spans.pop()
        ranges = shared | {time: (times[begin], times[end - 1]) if times else (stub["first"], stub["last"])}
        verdict = _all_hold(_evaluate_clauses(query, ranges))
        if verdict:
            tallies.append(Tally(end - begin, ranges))
        elif verdict is None:
            if not times or end - begin == 1:
                return None
            middle = (begin + end) // 2
            spans += [(begin, middle), (middle, end)]
    return tallies


def _evaluate_clauses(query: Any, ranges: Document) -> Iterator[bool | None]:
    """Yield a verdict for each clause of a filter, given the value ranges of a group of documents.

    The verdict is True if all the documents match, False if no document matches, and None if it is unknown.
    """
    if not isinstance(query, dict):
        yield None
        return
    for field, test in query.items():
        if field in ("$and", "$or") and isinstance(test, list):
            verdicts = [_all_hold(_evaluate_clauses(clause, ranges)) for clause in test]
            yield _all_hold(verdicts) if field == "$and" else _any_holds(verdicts)
        elif field in ranges:
            for name, operand in operators_of(test).items():
                if name == "$in" and isinstance(operand, list):
                    yield _any_holds(_compare("$eq", value, *ranges[field]) for value in operand)
                else:
                    yield _compare(name, operand, *ranges[field])
        else:
            yield None


def _compare(name: str, operand: Any, lowest: Any, highest: Any) -> bool | None:
    if kind_of(operand) is None or (name != "$eq" and name not in _COMPARISONS):
        return None
    if kind_of(operand) != kind_of(lowest):
        return False
    if name == "$eq":
        return _all_hold(_compare(side, operand, lowest, highest) for side in ("$gte", "$lte"))
    verdicts = {_COMPARISONS[name](value, operand) for value in (lowest, highest)}
    return verdicts.pop() if len(verdicts) == 1 else None


def _all_hold(verdicts: Iterable[bool | None]) -> bool | None:
    seen = set(verdicts)
    if False in seen:
        return False
    return None if None in seen else True


def _any_holds(verdicts: Iterable[bool | None]) -> bool | None:
    seen = set(verdicts)
    if True in seen:
        return True
    return None if None in seen else False
