"""Answer `count`, `distinct`, `$count` and `$group` without copying archived documents back into MongoDB.

The answer combines MongoDB's own result with subtotals from the statistics that are stored for each group of archived
documents. For an aggregation pipeline, the subtotals are added to the pipeline as literal documents, and a second
`$group` stage merges them with the server's own groups. MongoDB itself therefore still compares the keys, chooses the
result types and runs the later stages.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from tiering.tradingagents.gateway.plan.census import Tally, tally_matches
from tiering.tradingagents.gateway.plan.commands import LOCAL_STAGES, NEUTRAL_OPTIONS, StubCatalog
from tiering.tradingagents.gateway.plan.stubs import INTEGER, TEXT, Document, kind_of

_OPTIONS = {
    "count": NEUTRAL_OPTIONS | {"count", "query"},
    "distinct": NEUTRAL_OPTIONS | {"distinct", "key", "query"},
    "aggregate": NEUTRAL_OPTIONS | {"aggregate", "pipeline", "cursor"},
}
_COUNT = {"$sum": 1}


@dataclass(frozen=True, slots=True)
class Total:
    """A counting or grouping command, normalised to filters, one `$group` stage, and the stages that follow."""

    name: str
    namespace: str
    time: str
    filters: Sequence[Any]
    group: Document
    later_stages: Sequence[Document] = ()

    def subtotals(self, stub: Document) -> list[dict[str, Any]] | None:
        """Compute the `$group` results for one group of archived documents (a stub) from its stored statistics.

        Return None if the statistics are not enough, so that the documents must be copied back into MongoDB.
        """
        try:
            tallies = tally_matches({"$and": self.filters}, stub, self.time)
            return None if tallies is None else [self._subtotal(tally) for tally in tallies]
        except LookupError, RecursionError:
            return None

    def merge(self, subtotals: Sequence[Document]) -> list[dict[str, Any]]:
        """Merge subtotals that share a group key, provided that their values are of comparable types."""
        merged: dict[object, dict[str, Any]] = {}
        accumulators = self._accumulators()
        for subtotal in subtotals:
            key = repr(subtotal["_id"]), *map(kind_of, subtotal.values())
            if (row := merged.get(key)) is None:
                merged[key] = dict(subtotal)
                continue
            for field, name in accumulators.items():
                if name == "$sum":
                    row[field] += subtotal[field]
                else:
                    row[field] = (min if name == "$min" else max)(row[field], subtotal[field])
        return list(merged.values())

    def pipeline_with(self, subtotals: Sequence[Document]) -> list[Document]:
        """Return an aggregation pipeline that merges the archived documents' subtotals into MongoDB's own groups."""
        literals = [  # `$documents` needs MongoDB 5.1. `$facet` yields one document, even from none.
            {"$limit": 1},
            {"$facet": {"rows": [{"$count": "n"}]}},
            {"$project": {"rows": {"$literal": subtotals}}},
            {"$unwind": "$rows"},
            {"$replaceWith": "$rows"},
        ]
        merging = {field: {name: f"${field}"} for field, name in self._accumulators().items()}
        return [
            *({"$match": query} for query in self.filters),
            {"$group": self.group},
            {"$unionWith": {"coll": self.namespace.partition(".")[2], "pipeline": literals}},
            {"$group": {"_id": "$_id", **merging}},
            *self.later_stages,
        ]

    def result_with(self, answer: Document, subtotals: Sequence[Document]) -> dict[str, Any] | None:
        """Add the archived documents' subtotals to MongoDB's reply, and return the reply fields that change.

        Return None if the values of a `distinct` cannot be compared in Python.
        """
        if self.name == "aggregate":
            return {}
        if self.name == "count":
            return {"n": answer["n"] + sum(row["n"] for row in subtotals)}
        values = [value for value in answer["values"] if value is not None] + [row["_id"] for row in subtotals]
        kinds = set(map(kind_of, values))
        if None in kinds or len(kinds) > 1:
            return None
        return {"values": [value for value in answer["values"] if value is None] + sorted(set(values))}

    def _accumulators(self) -> dict[str, str]:
        return {field: next(iter(accumulator)) for field, accumulator in self.group.items() if field != "_id"}

    def _subtotal(self, tally: Tally) -> dict[str, Any]:
        """Compute the `$group` output for a set of documents of which only the count and value ranges are known.

        Raises:
            LookupError: The value ranges do not determine a required value.
        """
        key = self.group["_id"]
        subtotal: dict[str, Any] = {}
        if isinstance(key, dict):
            subtotal["_id"] = {name: _evaluate_key(part, tally) for name, part in key.items()}
        else:
            subtotal["_id"] = _evaluate_key(key, tally)
        for field, name in self._accumulators().items():
            if name == "$sum":
                subtotal[field] = tally.documents
            else:
                lowest, highest = tally.ranges[self.group[field][name][1:]]
                subtotal[field] = lowest if name == "$min" else highest
        return subtotal


def parse_total(command: Document, catalog: StubCatalog) -> Total | None:
    """Parse a MongoDB command that counts or groups documents into a `Total`.

    Return None if the command cannot be answered from the statistics stored for archived documents.
    """
    name = next(iter(command), "")
    if name not in _OPTIONS or not command.keys() <= _OPTIONS[name]:
        return None
    namespace = f"{command.get('$db')}.{command[name]}"
    summary = catalog.plain_summary(namespace)
    # With another read concern, the server may still see documents that are trimmed.
    if not summary or command.get("readConcern", {}) not in ({}, {"level": "local"}):
        return None
    if name == "aggregate":
        total = _parse_pipeline(command, namespace, summary.time)
    else:
        group = {"_id": None, "n": _COUNT} if name == "count" else {"_id": f"${command.get('key')}"}
        total = Total(name, namespace, summary.time, [command.get("query") or {}], group)
    if total is None:
        return None
    filtered = {field for query in total.filters if isinstance(query, dict) for field in query} - {"$and", "$or"}
    return total if {*filtered, *_fields_in(total.group)} <= {summary.time, *summary.fields} else None


def _fields_in(expression: Any) -> list[str]:
    if isinstance(expression, dict):
        return [field for part in expression.values() for field in _fields_in(part)]
    return [expression[1:]] if _is_field(expression) else []


def _parse_pipeline(command: Document, namespace: str, time: str) -> Total | None:
    stages = command.get("pipeline")
    cursor = command.get("cursor")
    if not isinstance(stages, list) or not isinstance(cursor, dict):
        return None
    if kind_of(batch_size := cursor.get("batchSize", 1)) != INTEGER or batch_size < 1:
        return None  # the server would read the collection later, perhaps after a recall
    if not all(isinstance(stage, dict) and len(stage) == 1 and stage.keys() <= LOCAL_STAGES for stage in stages):
        return None
    filters = [stage["$match"] for stage in takewhile(lambda stage: "$match" in stage, stages)]
    match stages[len(filters) :]:
        case [{"$count": str(field)}, *later] if field.isidentifier() and field != "_id":
            later = [{"$project": {"_id": 0}}, *later]
            return Total("aggregate", namespace, time, filters, {"_id": None, field: _COUNT}, later)
        case [{"$group": dict(group)}, *later] if _is_simple_group(group):
            return Total("aggregate", namespace, time, filters, group, later)
    return None


def _is_simple_group(group: Document) -> bool:
    """Return whether a `$group` stage groups only by fields and constants, and computes only count, min and max."""
    key = group.get("_id", ...)
    for name, part in key.items() if isinstance(key, dict) else [("_id", key)]:
        if not name.isidentifier() or not (part is None or kind_of(part)):
            return False
    for field, accumulator in group.items():
        if field == "_id":
            continue
        if not (field.isidentifier() and isinstance(accumulator, dict) and len(accumulator) == 1):
            return False
        ((name, operand),) = accumulator.items()
        is_count = name == "$sum" and type(operand) is int and operand == 1
        if not (is_count or (name in ("$min", "$max") and _is_field(operand))):
            return False
    return True


def _is_field(expression: Any) -> bool:
    return kind_of(expression) == TEXT and expression.startswith("$")


def _evaluate_key(expression: Any, tally: Tally) -> Any:
    if not _is_field(expression):
        return expression
    lowest, highest = tally.ranges[expression[1:]]
    if lowest != highest:
        raise LookupError(expression)
    return lowest
