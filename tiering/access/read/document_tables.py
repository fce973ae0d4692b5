"""Convert MongoDB documents to Arrow tables for the client's reads. Needs the extras `documents` and `arrow`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from typing import Any

import pyarrow as pa

from tiering.access.read.arrow_results import CONVERSION_ERRORS
from tiering.access.read.fields import Document, field_values, path_of
from tiering.access.stores.bson_values import extended_json, to_plain_value
from tiering.access.stores.mongo import pack_documents, unpack_documents
from tiering.model import Dataset, Kind
from tiering.model.document_time import time_field
from tiering.stores.bson import decimals
from tiering.stores.bson.columns import RAW_COLUMN

_TIME = pa.timestamp("us", "UTC")
_DECLARED: dict[Kind, tuple[pa.DataType, tuple[type, ...]]] = {
    Kind.TEXT: (pa.string(), (str,)),
    Kind.UUID: (pa.string(), (str,)),
    Kind.FLOAT8: (pa.float64(), (float, int)),
    Kind.INT8: (pa.int64(), (int, float)),
    Kind.DECIMAL: (pa.decimal128(decimals.PRECISION, decimals.SCALE), (Decimal, int)),
    Kind.BOOL: (pa.bool_(), (bool,)),
    Kind.TIMESTAMPTZ: (_TIME, (datetime,)),
    Kind.BYTES: (pa.binary(), (bytes,)),
}
"""For each field type that the policy can declare, its Arrow type and the Python types converted to it."""

_SCALARS = (str, bool, int, float, datetime, Decimal, bytes)


def to_bson_table(documents: Sequence[Document]) -> pa.Table:
    """Build the stored result of a cold read: one column with each document's BSON."""
    return pa.table({"bson": pa.array([pack_documents([document]) for document in documents], pa.large_binary())})


def from_bson_table(stored: pa.Table) -> list[Document]:
    """Decode the result of `to_bson_table`."""
    return unpack_documents(b"".join(stored.column(0).to_pylist()))


def documents_to_table(dataset: Dataset, columns: Sequence[str], documents: list[Document]) -> pa.Table:
    """Convert documents to a table of these columns, or of all their fields."""
    kinds = {"_id": Kind.TEXT, dataset.time_column: Kind.TIMESTAMPTZ} | {f.name: f.kind for f in dataset.fields}
    values = {name: field_values(dataset, name, documents) for name in columns or kinds}
    if not columns:
        paths = {name: path_of(dataset, name) for name in kinds}
        for name in dict.fromkeys(name for document in documents for name in document):
            if paths.get(name) != name:  # if a nested field is declared under this name, the document's own field wins
                values[name] = [document.get(name) for document in documents]
                kinds.pop(name, None)
    if dataset.time_column in values and dataset.time_column in kinds:
        values[dataset.time_column] = list(map(time_field(dataset).instant, values[dataset.time_column]))
    kinds[RAW_COLUMN] = Kind.BYTES
    return pa.table({name: _build_array(column, kinds.get(name)) for name, column in values.items()})


def _build_array(values: list[Any], kind: Kind | None) -> pa.Array:
    """Build the Arrow array for one field of the documents.

    Use the declared type `kind` if the values fit it, otherwise their common type, and Extended JSON as a last resort.
    """
    if kind is Kind.EXACT_TEXT:
        return _text_array(
            [
                str(number) if isinstance(number := to_plain_value(value), Decimal) else _to_json(value)
                for value in values
            ]
        )
    converted = list(map(_to_plain_nested, values))
    non_null = [value for value in converted if value is not None]
    types = []
    if kind is not None and all(_matches_kind(kind, value) for value in non_null):
        types.append(_DECLARED[kind][0])
    if not non_null:
        types.append(pa.string())
    elif _is_uniform(non_null):
        types.append(_TIME if isinstance(non_null[0], datetime) else None)
    for arrow in types:
        try:
            return pa.array(converted, arrow)
        except CONVERSION_ERRORS:
            continue
    return _text_array(list(map(_to_json, values)))


def _matches_kind(kind: Kind, value: Any) -> bool:
    """Return whether a value is of a declared type. pyarrow would drop a fraction to make it an integer."""
    return _class_of(value) in _DECLARED[kind][1] and (kind is not Kind.INT8 or value % 1 == 0)


def _to_json(value: Any) -> str | None:
    return None if value is None else extended_json(value)


def _text_array(values: Sequence[str | None]) -> pa.Array:
    return pa.array(values, pa.string())


def _to_plain_nested(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _to_plain_nested(member) for name, member in value.items()}
    return list(map(_to_plain_nested, value)) if isinstance(value, list) else to_plain_value(value)


def _class_of(value: Any) -> type:
    return int if isinstance(value, int) and not isinstance(value, bool) else type(value)


def _is_uniform(values: Sequence[Any]) -> bool:
    """Return whether values have one type at every depth. pyarrow would convert some mixtures, such as True to 1.0."""
    non_null = [value for value in values if value is not None]
    classes = set(map(_class_of, non_null))
    if classes == {list}:
        return _is_uniform([element for value in non_null for element in value])
    if classes == {dict}:
        return all(map(_is_uniform, _group_by_field(non_null).values()))
    return classes <= {int, float} or (len(classes) == 1 and classes <= set(_SCALARS))


def _group_by_field(documents: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    fields: dict[str, list[Any]] = {}
    for document in documents:
        for name, value in document.items():
            fields.setdefault(name, []).append(value)
    return fields
