"""Translate a SQL query's conditions and columns into a MongoDB filter and projection.

The filter may match too many documents, for example by matching an element of an array, because DuckDB applies the
conditions again. The filter must never exclude a document that satisfies the SQL condition. `stores/bson/typed.py`
defines how fields become SQL columns.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from tiering.model import Field, Kind
from tiering.model.document_time import Filter, time_field
from tiering.query.engine import BoundFilter, DatasetScan
from tiering.stores.bson import edit
from tiering.stores.bson.columns import ID_COLUMN, MD5_COLUMN, RAW_COLUMN
from tiering.stores.bson.encode import stored_forms
from tiering.stores.bson.keys import DECIMAL, OBJECT_ID
from tiering.stores.bson.text import parse_key
from tiering.stores.mongo.remove import ids_filter

CHARACTERS_MAX = 1 << 20
"""The maximum total length of the filter values sent to MongoDB, which limits a command to 16 MiB."""

_BINARY = 5
_ID_TYPES = (OBJECT_ID, edit.STRING, edit.INT32, edit.INT64, edit.DOUBLE, DECIMAL, edit.DATE, _BINARY, edit.DOCUMENT)
_PLAIN_PATH = re.compile(r"[^.$\0]+(\.[^.$\0]+)*")
_OPERATORS = {"<": "$lt", "<=": "$lte", ">": "$gt", ">=": "$gte"}
_ORDERED_KINDS = (Kind.INT8, Kind.FLOAT8, Kind.DECIMAL, Kind.TIMESTAMPTZ)
_KINDS_OF_TYPE = {
    "string": (Kind.TEXT,),
    "objectId": (Kind.TEXT,),
    "number": (Kind.INT8, Kind.FLOAT8, Kind.DECIMAL),
    "bool": (Kind.BOOL,),
    "date": (Kind.TIMESTAMPTZ,),
    "binData": (Kind.UUID,),
    "object": (),
    "timestamp": (),
}
"""Maps each BSON type that MongoDB can find with an index to the SQL column types that can hold its values."""


def choose_bounds(scan: DatasetScan) -> list[BoundFilter]:
    """Choose which of a query's filters to send to MongoDB, apart from the filters on time.

    If there is an equality filter on `_id`, only that filter is sent, so that every version of the document is found.
    """
    fields = {field.name: field for field in scan.dataset.fields}
    chosen = []
    characters = 0
    for bound in (*scan.bounds, *scan.value_bounds):
        characters += len(repr(bound.values))
        if characters > CHARACTERS_MAX:
            break
        if bound.column == ID_COLUMN and bound.operator == "=" and all(map(_is_plain_id, bound.values)):
            return [bound]
        field = fields.get(bound.column)
        if field and _PLAIN_PATH.fullmatch(field.path) and (bound.operator == "=" or field.kind in _ORDERED_KINDS):
            chosen.append(bound)
    return chosen


def build_filter(scan: DatasetScan, bound: BoundFilter) -> Mapping[str, Any]:
    """Convert one condition of a SQL query, such as `price > 10`, to a MongoDB query filter."""
    if bound.column == ID_COLUMN:
        return ids_filter(list(map(parse_key, bound.values)))
    field = next(field for field in scan.dataset.fields if field.name == bound.column)
    tests = _value_tests(field, bound)
    if field.name in scan.checked_fields:  # so that such a value fails the query in every tier
        tests += [{"$type": name} for name, kinds in _KINDS_OF_TYPE.items() if field.kind not in kinds]
    return {"$or": [{field.path: test} for test in tests]}


def choose_projection(scan: DatasetScan) -> dict[str, str]:
    """Return a MongoDB projection of the top-level fields that a query needs, or {} to fetch whole documents."""
    names = {column.name for column in scan.columns}
    paths = [ID_COLUMN, time_field(scan.dataset).name]
    paths += [field.path for field in scan.dataset.fields if scan.shows_exact or field.name in names]
    if names & {RAW_COLUMN, MD5_COLUMN} or not all(map(_PLAIN_PATH.fullmatch, paths)):
        return {}
    # With `{name: 1}` the server stops after that many fields, so one that a document repeats would displace another.
    top_names = sorted({path.partition(".")[0] for path in paths})
    return {name: f"${name}" for name in top_names}


def _is_plain_id(text: str) -> bool:
    """Return whether `text` encodes an `_id` that MongoDB will neither reject nor mistake for an operator."""
    try:
        key = parse_key(text)
    except ValueError:
        return False
    if key[0] == edit.DOCUMENT and any(name.startswith(b"$") for name in edit.split_fields(key[1:])):
        return False
    return key[0] in _ID_TYPES and "$bson" not in text


def _value_tests(field: Field, bound: BoundFilter) -> list[Filter]:
    values = [stored for value in bound.values for stored in stored_forms(field.kind, value)]
    if bound.operator == "=":
        return [{"$in": values}]
    if field.kind is Kind.TIMESTAMPTZ and bound.operator == "<":  # the driver rounds down to milliseconds
        return [{"$lte": values[0]}]
    tests: list[Filter] = [{_OPERATORS[bound.operator]: values[0]}]
    if field.kind is Kind.FLOAT8 and bound.operator in (">", ">="):  # in SQL, NaN is the greatest number
        tests.append({"$eq": math.nan})
    return tests
