"""Translate a client's MongoDB filter into a query for the groups of archived documents that could match it.

Each group is described by a small record (a stub). The query may select too many stubs, but never too few. Only `$and`,
`$or`, `$eq`, `$in` and comparisons are analysed. Any other clause is assumed to match every document.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from tiering.tradingagents.gateway.plan.id_runs import entries_for
from tiering.tradingagents.gateway.plan.stubs import Document, StubSummary, hash_token, kind_of

Box = dict[tuple[str, str], Any]
"""Conditions that an archived document must all meet in order to match one branch of a client's filter.

The key ("$in", field) maps to a set of allowed values. The key ("$gte" or "$lte", type) maps to a time limit.
"""
Reach = list[Box]
"""A simplified filter that describes which archived documents a command could match.

It is a list of alternatives (`Box`), combined with OR. An empty list matches nothing.
"""

EVERYTHING: Reach = [{}]
_BOUNDS = {"$gt": "$gte", "$gte": "$gte", "$lt": "$lte", "$lte": "$lte"}
_BOXES_MAX = 8
_VALUES_MAX = 20_000


def reach_of_filter(query: Any, summary: StubSummary, is_collated: bool = False) -> Reach:
    """Simplify a MongoDB filter to conditions that can be checked against the records of archived documents.

    The result may match more documents than the filter. With a collation, conditions on strings are ignored.
    """
    reach = EVERYTHING
    for field, test in query.items() if isinstance(query, dict) else ():
        if field == "$or" and isinstance(test, list):
            reach = intersect_reaches(
                reach, unite_reaches(reach_of_filter(clause, summary, is_collated) for clause in test)
            )
        elif field == "$and" and isinstance(test, list):
            for clause in test:
                reach = intersect_reaches(reach, reach_of_filter(clause, summary, is_collated))
        elif field and (field in ("_id", summary.time) or field in summary.fields):
            for operator, operand in operators_of(test).items():
                reach = intersect_reaches(reach, _reach_of_operator(field, operator, operand, summary, is_collated))
    return reach


def intersect_reaches(first: Reach, second: Reach) -> Reach:
    """Combine two simplified filters on archived documents with AND."""
    if first is EVERYTHING or not second:
        return second
    return unite_reaches([[_intersect_boxes(left, right) for left in first for right in second]])


def unite_reaches(reaches: Iterable[Reach]) -> Reach:
    """Combine simplified filters on archived documents with OR.

    More than eight alternatives are merged into broader ones, to keep the resulting query small.
    """
    boxes = [box for reach in reaches for box in reach]
    if not all(boxes):
        return EVERYTHING
    if len(boxes) <= _BOXES_MAX:
        return boxes
    by_keys: dict[frozenset[tuple[str, str]], list[Box]] = {}
    for box in boxes:
        by_keys.setdefault(frozenset(box), []).append(box)
    return [_bounding_box(group) for group in (by_keys.values() if len(by_keys) <= _BOXES_MAX else [boxes])]


def stub_query(namespace: str, reach: Reach) -> dict[str, Any]:
    """Build a MongoDB query for the groups of archived documents (stubs) that may match a simplified filter.

    The filter `reach` must not be empty.
    """
    alternatives = []
    for box in reach:
        conditions: list[Document] = []
        for (operator, field), operand in box.items():
            if operator != "$in":
                conditions.append({"last" if operator == "$gte" else "first": {operator: operand}})
            elif len(operand) > _VALUES_MAX:
                continue
            elif field == "_id":
                conditions.append({"ids": {"$in": entries_for(operand)}})
            else:
                conditions.append({"tokens": {"$in": [hash_token(namespace, field, value) for value in operand]}})
        if not conditions:
            return {"ns": namespace}
        alternatives.append({"$and": conditions})
    return {"ns": namespace, "$or": alternatives}


def operators_of(test: Any) -> Document:
    """Normalise a field's filter condition to `{operator: operand}`, wrapping a literal value in `$eq`.

    A document is a literal if its first key is not an operator, or is a DBRef key.
    """
    first_key = next(iter(test), "") if isinstance(test, dict) else ""
    return test if first_key.startswith("$") and first_key not in ("$ref", "$id", "$db") else {"$eq": test}


def _reach_of_operator(field: str, operator: str, operand: Any, summary: StubSummary, is_collated: bool) -> Reach:
    values = operand if operator == "$in" and isinstance(operand, list) else [operand]
    kinds = [kind for value in values if (kind := kind_of(value)) and not (is_collated and isinstance(value, str))]
    if len(kinds) < len(values) or (operator not in ("$eq", "$in") and operator not in _BOUNDS):
        return EVERYTHING
    sides = [_BOUNDS[operator]] if operator in _BOUNDS else ["$gte", "$lte"]
    if field in ("_id", summary.time):
        extents = summary.ids if field == "_id" else summary.times
        matches = []
        for kind, value in zip(kinds, values, strict=True):
            ends = extents.get(kind)
            if ends and all(ends[1] >= value if side == "$gte" else ends[0] <= value for side in sides):
                matches.append((kind, value))
        if field == summary.time:
            boxes: list[Box] = []
            for kind, value in matches:
                boxes.append({(side, kind): value for side in sides})
            return unite_reaches([boxes])
        values = [value for _, value in matches]
    if not values:
        return []
    return EVERYTHING if operator in _BOUNDS else [{("$in", field): frozenset(values)}]


def _intersect_boxes(first: Box, second: Box) -> Box:
    box = first | second
    for key in first.keys() & second.keys():
        pair = first[key], second[key]
        # Sets are not intersected: an array can equal a value of each.
        if key[0] == "$in":
            box[key] = min(pair, key=len)
        elif key[0] == "$gte":
            box[key] = max(pair)
        else:
            box[key] = min(pair)
    return box


def _bounding_box(boxes: list[Box]) -> Box:
    hull: Box = {}
    for key in boxes[0]:
        if all(key in box for box in boxes):
            values = [box[key] for box in boxes]
            if key[0] == "$in":
                hull[key] = frozenset().union(*values)
            elif key[0] == "$gte":
                hull[key] = min(values)
            else:
                hull[key] = max(values)
    return hull
