"""Decide which archived documents the gateway must copy back into MongoDB because of the collection's indexes.

A write may collide with an archived document in a unique index, and creating some indexes requires all documents.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from tiering.tradingagents.gateway.plan.stubs import Document


def insert_conflict_filters(document: Document, index: Document) -> Iterator[Document]:
    """Yield a filter for the documents that could have the same key in a unique index as a new document."""
    if "_id" in document or "_id" not in index["key"]:  # an `_id` that the server generates is new
        yield {field: {"$eq": _value_at(document, field)} for field in index["key"]}


def update_conflict_filters(query: Document, update: Any, is_upsert: bool, index: Document) -> Iterator[Document]:
    """Yield filters for the documents that an update's result could collide with in a unique index.

    In these filters, None stands for any value. See also `insert_conflict_filters`.
    """
    fields = list(index["key"])
    if not isinstance(update, dict):  # a pipeline computes its values
        if is_upsert or fields != ["_id"]:
            yield {}
    elif not next(iter(update), "").startswith("$"):
        if "_id" not in update and (fields != ["_id"] or (is_upsert and _mentions_id(query))):
            update = update | {"_id": query.get("_id")}
        yield from insert_conflict_filters(update, index)
    else:
        assigned = update.get("$set", {})
        changed = [path for operator, paths in update.items() if operator != "$setOnInsert" for path in paths]
        changed += update.get("$rename", {}).values()
        # Any change can move a document into a partial index.
        if "partialFilterExpression" in index or any(_overlaps(field, changed) for field in fields):
            yield {field: {"$eq": assigned.get(field)} for field in fields}
        assigned = assigned | update.get("$setOnInsert", {})
        changed += assigned
        if is_upsert and ("_id" not in fields or _mentions_id(query) or _overlaps("_id", changed)):
            yield {field: {"$eq": (assigned if _overlaps(field, changed) else query).get(field)} for field in fields}


def needs_documents(new: Document, existing: Sequence[Document]) -> bool:
    """Return whether creating the index `new` could succeed or fail depending on the collection's documents.

    It cannot if the index already exists, which is usual when an application starts. Otherwise, a unique index rejects
    duplicates, a compound index rejects parallel arrays, and text, hashed and geospatial indexes reject some values.
    """
    if any(old["name"] == new.get("name") or _signature(old) == _signature(new) for old in existing):
        return False
    if "text" in new["key"].values() and any("_fts" in old["key"] for old in existing):
        return False  # a second text index is refused
    is_plain = new.keys() <= {"key", "name", "background", "sparse", "v", "unique"} and not new.get("unique")
    return not (is_plain and list(new["key"].values()) in ([1], [-1]))


def _signature(index: Document) -> tuple[Any, ...]:
    options = {name: value for name, value in index.items() if value is not False}
    return list(index["key"].items()), options | dict.fromkeys(("name", "background", "v", "ns"))


def _value_at(value: Any, path: str) -> Any:
    for name in path.split("."):
        value = value.get(name) if isinstance(value, dict) else None
    return value


def _overlaps(field: str, paths: Sequence[str]) -> bool:
    """Return whether writing to any of `paths` could change `field`.

    Only the first path components are compared, because `a.0.b` and `a.$[].b` can both change `a.b`.
    """
    return any(path.partition(".")[0] == field.partition(".")[0] for path in paths)


def _mentions_id(query: Document) -> bool:
    """Return whether an upsert could take its `_id` from the filter."""
    clauses = (clause for name in ("$and", "$or", "$nor") for clause in query.get(name, ()))
    return _overlaps("_id", list(query)) or any(map(_mentions_id, clauses))
