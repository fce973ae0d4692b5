"""Describe a MongoDB collection as a table for `tiering load`, and convert a file's rows to documents.

The collection's declared fields are typed columns, and the file's other columns are text.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from typing import Any

from tiering.errors import SchemaMismatch
from tiering.ingest.files.plan.columns import ColumnOptions, TableColumns, normalise_header
from tiering.ingest.files.plan.names import ROUND_REMEDY, ParseError
from tiering.ingest.files.plan.times import ZONED
from tiering.model import Dataset, Kind, TimeFormat

_TYPES = {
    Kind.TEXT: "text",
    Kind.FLOAT8: "double precision",
    Kind.INT8: "bigint",
    Kind.DECIMAL: "numeric",
    Kind.BOOL: "boolean",
    Kind.TIMESTAMPTZ: ZONED,
    Kind.UUID: "uuid",
    Kind.EXACT_TEXT: "json",
}
_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "0"), False)
_TICK_MICROS = {"epoch_seconds": 1_000_000, "epoch_millis": 1_000, "epoch_micros": 1}
_DECIMAL128 = Context(prec=34, Emin=-6143, Emax=6144, traps=[Inexact, InvalidOperation])
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def declared_columns(dataset: Dataset) -> TableColumns:
    """List the time and the declared fields of a collection."""
    fields = [(field.name, _TYPES[field.kind], False) for field in dataset.fields if field.name != dataset.time_column]
    return [(dataset.time_column, ZONED, True), *fields]


def field_paths(dataset: Dataset) -> dict[str, str]:
    """Map each of the `declared_columns` to its path in a document."""
    paths = {field.name: field.path for field in dataset.fields}
    return paths | {dataset.time_column: dataset.time_path or dataset.time_column}


def undeclared_fields(
    header: Sequence[str], paths: Mapping[str, str], options: ColumnOptions
) -> tuple[list[str], ColumnOptions]:
    """Return the fields in a header or the options that the collection does not declare, and updated options.

    The updated options map each header that is a declared field's path to that field.
    """
    handled = {normalise_header(name) for name in (*options.maps, *options.ignored)}
    names = [name for name in header if name and normalise_header(name) not in handled]
    maps = {path: name for name, path in paths.items() if path != name and path in names} | dict(options.maps)
    declared = set(map(normalise_header, paths))
    others = [name for name in names if name not in maps and (name == "_id" or normalise_header(name) not in declared)]
    others += [name for name in (*options.maps.values(), *options.constants) if name not in paths and "*" not in name]
    return list(dict.fromkeys(others)), replace(options, maps=maps)


def refuse_bad_paths(paths: Sequence[str], reserved: str, subject: str) -> None:
    """Raise SchemaMismatch if a field path is invalid, reserved, or the parent of another path."""
    for path in paths:
        is_parent = any(other.startswith(f"{path}.") for other in paths)
        if is_parent or path == reserved or re.search(r"(^|\.)(\$|\.|$)|\x00|^_id\.", path):
            cause = (
                (
                    f"the column {path!r} cannot have a value, because other columns are its subfields (a MongoDB "
                    "field cannot contain both a value and nested fields)"
                )
                if is_parent
                else f"a field cannot be named {path!r}"
            )
            hint = (
                "Use --map NAME=FIELD to rename the column, or --ignore NAME to leave its values out; nothing was "
                "loaded."
            )
            raise SchemaMismatch("load", subject, cause, hint)


def parse_value(text: str, pg_type: str, time_format: TimeFormat, *, is_rounded: bool) -> Any:
    """Convert text in PostgreSQL's input syntax to a document's field value. Raises ValueError if it is invalid.

    UUIDs and JSON are returned as text.
    """
    if pg_type == ZONED:
        return _parse_time(text, time_format, is_rounded)
    if pg_type == "boolean":
        if (word := text.strip().lower()) not in _BOOLEANS:
            raise ValueError("expected true or false")
        return _BOOLEANS[word]
    parsers: dict[str, Any] = {"double precision": float, "bigint": int, "numeric": _parse_decimal}
    return parsers.get(pg_type, str)(text)


def _parse_decimal(text: str) -> Decimal:
    try:
        return _DECIMAL128.create_decimal(text)
    except ArithmeticError:
        raise ValueError(f"expected a number of at most {_DECIMAL128.prec} digits") from None


def parse_instant(text: str) -> datetime:
    """Parse ISO 8601, which is in UTC if it has no offset."""
    instant = datetime.fromisoformat(text)
    return instant.astimezone(UTC) if instant.tzinfo else instant.replace(tzinfo=UTC)


def _parse_time(text: str, time_format: TimeFormat, is_rounded: bool) -> Any:
    instant = parse_instant(text)
    if time_format is TimeFormat.ISO:
        return instant.isoformat().replace("+00:00", "Z")
    tick = timedelta(microseconds=_TICK_MICROS.get(time_format, 1_000))
    ticks = (instant - _EPOCH + tick // 2) // tick
    if _EPOCH + ticks * tick != instant and not is_rounded:
        raise ParseError("the time has more digits of a second than the field can store", ROUND_REMEDY)
    return ticks if time_format in _TICK_MICROS else _EPOCH + ticks * tick


def build_document(values: Mapping[str, Any]) -> dict[str, Any]:
    """Build a nested document from a mapping of dotted paths to values.

    If there is no `_id`, a hash of the values is used, so that repeating a load creates no duplicates.
    """
    items = sorted(values.items())
    identity = values.get("_id") or hashlib.blake2b(json.dumps(items, default=str).encode(), digest_size=16).hexdigest()
    object_id = re.fullmatch(r'(?:ObjectI[dD]\("?)?([0-9a-f]{24})(?:"?\))?', str(identity))
    document: dict[str, Any] = {"_id": bytes.fromhex(object_id[1]) if object_id else identity}
    for path, value in items:
        *parents, name = path.split(".")
        parent = document
        for key in parents:
            parent = parent.setdefault(key, {})
        parent.setdefault(name, value)
    return document
