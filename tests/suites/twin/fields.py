"""The documents of the collections: their `_id`s, times and fields, and their representation as typed columns."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import bson
from bson import Binary, CodecOptions, Decimal128, Int64, ObjectId, json_util

from tests.support import bson_torture

CODEC = CodecOptions(tz_aware=True)
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
TIME = "publish_time"
TIME_UNITS = {"epoch_seconds": 1_000_000, "epoch_millis": 1000, "epoch_micros": 1}
TIME_FORMATS = ("date", "iso", "epoch_millis", "date", "epoch_seconds", "epoch_micros")
"""Drawn in turn."""

ANY_VALUES = [
    value
    for name, element in bson_torture.KEPT.items()
    if name != "string_of_1_mb"
    for value in bson.decode(bson_torture.document(element), CODEC).values()
]
"""Every BSON type that PyMongo decodes, with its difficult values."""

FIELDS = {
    "symbol": "text",
    "title": "text",
    "score": "double",
    "views": "long",
    "is_read": "bool",
    "seen": "date",
    "uid": "uuid",
    "extra": "json",
    "price": {"path": "order.price", "type": "double"},
}
VALUES = {
    "title": ["B", "a", "", "世界 🦀", "=1+1", 'it\'s, "so"\n'],
    "score": [9.5, 100.25, 9, Int64(10), -0.0, float("inf")],
    "views": [9, 10, Int64(2**53 + 1), 9.0],
    "is_read": [False, True],
    "seen": [EPOCH - timedelta(milliseconds=1), datetime(2024, 2, 29, 9, 31, 15, tzinfo=UTC)],
    "uid": [Binary.from_uuid(UUID(int=number << 124)) for number in (7, 10)],
    "extra": [{"a": [1, 2.5]}, "text", Decimal128("1.50")],
    "order": [{"price": 9.5, "side": "buy"}, {"side": "sell", "price": 10}, {}],
    "content": ["long text", "other text", ""],
    "tags": [["x", "y"], ["y"], [], "x"],
    "authors": [[{"name": "a"}, {"name": "b"}], {"name": "a"}],
    "anything": ANY_VALUES,
}
"""The usual values of each top-level field. Those from `order` on are not declared."""

FILTERS = {
    "symbol": ["AA", "BB"],
    **{name: values for name, values in VALUES.items() if name not in ("order", "tags", "authors", "anything")},
    "price": [9.5, 10.0],
    "order.side": ["buy", "sell"],
    "tags": ["x", "y"],
    "authors.name": ["a", "b"],
    "anything": [one for one in ANY_VALUES if isinstance(one, int | float | Decimal128 | ObjectId | datetime | bytes)],
}
COLUMNS = {"_id": "text", "_raw": "bytea", TIME: "timestamptz", "symbol": "text", "title": "text", "score": "double"}
COLUMNS |= {"views": "bigint", "is_read": "boolean", "seen": "timestamptz", "uid": "uuid", "extra": "text"}
COLUMNS |= {"price": "double"}
"""The columns in the lake and in queries, with their types in columns.py."""


def path_of(name):
    return "order.price" if name == "price" else name


def id_of(day, slot):
    """Return the `_id` of a slot, of one of eight types."""
    number = day * 100 + slot
    return (
        ObjectId(f"{number:024x}"),
        f"article {number}",
        number,
        f"{number:024x}",
        Int64(2**60 + number),
        {"day": day, "slot": slot},
        Binary.from_uuid(UUID(int=number)),
        number + 0.5,
    )[(day + slot) % 8]


def spellings_of(value):
    """List the `_id`s that MongoDB takes for this one."""
    if isinstance(value, dict):
        return [value | {"slot": slot} for slot in spellings_of(value["slot"])]
    if not isinstance(value, int | float | Decimal128):
        return [value]
    number = Decimal(str(value))
    kinds = [kind for kind in (int, Int64, float) if kind(number) == number and (kind is not float or number < 2**53)]
    return [*(kind(number) for kind in kinds), Decimal128(f"{number:.2f}")]


def choose_fields(random, is_partial):
    """Choose a document's other fields. A few have a value of any type instead of a usual one."""
    names = [name for name in VALUES if random.random() < (0.3 if is_partial else 0.85)]
    random.shuffle(names)
    chosen = {name: random.choice(ANY_VALUES if random.random() < 0.02 else VALUES[name]) for name in names}
    if "\0" in str(chosen.get("title")):  # queries are compared in PostgreSQL, whose text cannot hold it
        del chosen["title"]
    return chosen


def write_time(random, at, time_format):
    """Write a time in a format, or as a BSON date, which is a time in every format."""
    at = at.replace(microsecond=at.microsecond // 1000 * 1000)
    if time_format == "date" or random.random() < 0.2:
        return at
    if time_format == "iso":
        zone = timezone(timedelta(hours=random.choice((0, 8, -5))))
        return at.astimezone(zone).isoformat(random.choice("T ")).replace("+00:00", "Z")
    whole, rest = divmod((at - EPOCH) // timedelta(microseconds=1), TIME_UNITS[time_format])
    return whole + rest / TIME_UNITS[time_format] if rest else random.choice((int, Int64, float))(whole)


def choose_undated(random, at, time_format):
    """Choose the time field of a document that has no usable time."""
    other = 1_577_836_800_000 if time_format in ("date", "iso") else at.isoformat()
    return random.choice(({}, {TIME: None}, {TIME: "yesterday"}, {TIME: [at.replace(microsecond=0)]}, {TIME: other}))


def time_in(document, time_format):
    """Read back what `write_time` wrote; None if the document is undated."""
    value = document.get(TIME)
    if isinstance(value, datetime):
        return value.astimezone(UTC)
    if time_format == "iso" and isinstance(value, str) and value[0].isdigit():
        return datetime.fromisoformat(value).astimezone(UTC)
    if time_format in TIME_UNITS and isinstance(value, int | float):
        return EPOCH + timedelta(microseconds=round(value * TIME_UNITS[time_format]))
    return None


def as_columns(document, time_format):
    """Return a document's typed columns. A value that its column cannot hold exactly is NULL."""
    order = document.get("order")
    values = document | {"price": order.get("price") if isinstance(order, dict) else None}
    row = {"_id": id_text(document["_id"]), "_raw": bson.encode(document), TIME: time_in(document, time_format)}
    for name, declared in FIELDS.items():
        row[name] = _typed(values.get(name), declared if isinstance(declared, str) else declared["type"])
    return row


def _typed(value, declared):
    if value is None:
        return None
    if declared == "json":
        return str(value) if isinstance(value, Decimal128) else _canonical_json(value)
    if declared == "text" and type(value) in (str, ObjectId):
        return str(value)
    if declared == "double" and (type(value) is float or (type(value) in (int, Int64) and float(value) == value)):
        return float(value)
    if declared == "long" and type(value) in (int, Int64, float) and value % 1 == 0 and -(2**63) <= value < 2**63:
        return int(value)
    if declared == "uuid" and isinstance(value, Binary) and value.subtype == 4 and len(value) == 16:
        return value.as_uuid()
    return value if (declared, type(value)) in (("bool", bool), ("date", datetime)) else None


def id_text(value):
    """An ObjectId is its hex digits and a string is itself, unless it looks like those. Others are Extended JSON."""
    is_itself = isinstance(value, ObjectId) or (isinstance(value, str) and not ObjectId.is_valid(value))
    return str(value) if is_itself else _canonical_json(value)


def sortable_id(value):
    """Put a prefix before an `_id`'s text, with which it sorts by its type as in MongoDB, and then by its value."""
    if isinstance(value, str):
        return f"\x01a{value}\x01{id_text(value)}"
    if not isinstance(value, int | float | Decimal128):
        rank = {dict: "b", ObjectId: "d"}.get(type(value), "c")
        return f"\x01{rank}\x01{id_text(value)}"
    return f"\x01{Decimal(str(value)):030.2f}\x01{id_text(value)}"


def _canonical_json(value):
    return json_util.dumps(value, json_options=json_util.CANONICAL_JSON_OPTIONS)
