"""Reduce a MongoDB filter to a condition on stubs that is never narrower than the filter.

Only `$and`, `$or`, `$eq`, `$in` and comparisons are read. Any other clause is taken to match every document.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from tiering.gateway.plan.stubs import Document, StubSummary, kind_of, token

Box = dict[tuple[str, str], Any]
"""Constraints that all hold: ("$in", field) → a set of values, and ("$gte" or "$lte", kind) → a bound on the time."""
Reach = list[Box]
"""Alternatives. Empty if no trimmed document can match."""

EVERYTHING: Reach = [{}]
_BOUNDS = {"$gt": "$gte", "$gte": "$gte", "$lt": "$lte", "$lte": "$lte"}
_BOXES_MAX, _VALUES_MAX = 8, 20_000


def of_filter(query: Any, summary: StubSummary, is_collated: bool = False) -> Reach:
    """Return which trimmed documents a filter can match. With a collation, nothing is concluded from text."""
    reach = EVERYTHING
    for field, test in query.items() if isinstance(query, dict) else ():
        if field == "$or" and isinstance(test, list):
            reach = both(reach, either(of_filter(one, summary, is_collated) for one in test))
        elif field == "$and" and isinstance(test, list):
            for one in test:
                reach = both(reach, of_filter(one, summary, is_collated))
        elif field and (field in ("_id", summary.time) or field in summary.fields):
            for operator, operand in _operators(test).items():
                reach = both(reach, _of_test(field, operator, operand, summary, is_collated))
    return reach


def both(one: Reach, other: Reach) -> Reach:
    """Intersect two reaches."""
    if one is EVERYTHING or not other:
        return other
    return either([[_intersect(left, right) for left in one for right in other]])


def either(reaches: Iterable[Reach]) -> Reach:
    """Unite reaches. Many alternatives are widened to a few, which keeps the query for stubs small."""
    boxes = [box for reach in reaches for box in reach]
    if not all(boxes):
        return EVERYTHING
    if len(boxes) <= _BOXES_MAX:
        return boxes
    alike: dict[frozenset[tuple[str, str]], list[Box]] = {}
    for box in boxes:
        alike.setdefault(frozenset(box), []).append(box)
    return [_hull(those) for those in (alike.values() if len(alike) <= _BOXES_MAX else [boxes])]


def stub_query(namespace: str, reach: Reach) -> dict[str, Any]:
    """Translate a reach that is not empty into a filter on the collection of stubs."""
    alternatives = []
    for box in reach:
        tests: list[Document] = []
        for (operator, field), operand in box.items():
            if operator != "$in":
                tests.append({"last" if operator == "$gte" else "first": {operator: operand}})
            elif len(operand) > _VALUES_MAX:
                continue
            elif field == "_id":
                tests.append({"ids": {"$in": list(operand)}})
            else:
                tests.append({"tokens": {"$in": [token(namespace, field, value) for value in operand]}})
        if not tests:
            return {"ns": namespace}
        alternatives.append({"$and": tests})
    return {"ns": namespace, "$or": alternatives}


def _operators(test: Any) -> Document:
    """Return a test as operators. A document that begins with another name, or like a DBRef, is a value."""
    first = next(iter(test), "") if isinstance(test, dict) else ""
    return test if first.startswith("$") and first not in ("$ref", "$id", "$db") else {"$eq": test}


def _of_test(field: str, operator: str, operand: Any, summary: StubSummary, is_collated: bool) -> Reach:
    values = operand if operator == "$in" and isinstance(operand, list) else [operand]
    kinds = [kind for value in values if (kind := kind_of(value)) and not (is_collated and isinstance(value, str))]
    if len(kinds) < len(values) or (operator not in ("$eq", "$in") and operator not in _BOUNDS):
        return EVERYTHING
    sides = [_BOUNDS[operator]] if operator in _BOUNDS else ["$gte", "$lte"]
    if field in ("_id", summary.time):
        extents = summary.ids if field == "_id" else summary.times
        met = [
            (kind, value)
            for kind, value in zip(kinds, values, strict=True)
            if (ends := extents.get(kind)) and all(ends[1] >= value if s == "$gte" else ends[0] <= value for s in sides)
        ]
        if field == summary.time:
            return either([{(side, kind): value for side in sides}] for kind, value in met)
        values = [value for _, value in met]
    if not values:
        return []
    return EVERYTHING if operator in _BOUNDS else [{("$in", field): frozenset(values)}]


def _intersect(one: Box, other: Box) -> Box:
    box = one | other
    for key in one.keys() & other.keys():
        pair = one[key], other[key]
        # Sets are not intersected: an array can equal a value of each.
        box[key] = min(pair, key=len) if key[0] == "$in" else max(pair) if key[0] == "$gte" else min(pair)
    return box


def _hull(boxes: list[Box]) -> Box:
    hull: Box = {}
    for key in boxes[0]:
        if all(key in box for box in boxes):
            each = [box[key] for box in boxes]
            hull[key] = frozenset().union(*each) if key[0] == "$in" else min(each) if key[0] == "$gte" else max(each)
    return hull
