"""Compare the reads of a collection with the twin's answer through PyMongo."""

from __future__ import annotations

from dataclasses import replace

import pyarrow as pa

from tests.suites.twin import client_reads, fields, queries
from tests.suites.twin.columns import TYPES
from tests.suites.twin.compare import describe, require_same
from tests.suites.twin.operations import SYMBOLS
from tests.suites.twin.pair import REFUSED, Reader
from tiering.access import NEWS

FIELDS = ["_id", fields.TIME, "symbol", "price", "order.side", *fields.VALUES]
USUAL = {name: set(map(describe, [*values, None])) for name, values in fields.VALUES.items()}


def compare_range(pair, reader, begin, end, random):
    request = client_reads.choose_request(pair, begin, end, random, FIELDS)
    form = client_reads.choose_form(reader, random)
    documents = pair.find(begin, end, request.where)[:: -1 if request.newest_first else 1][: request.limit or None]
    if form != "rows":
        request = replace(request, columns=_typed_columns(documents, random))
    ours = client_reads.read(pair, reader, request, form, random)
    if ours is REFUSED:
        return REFUSED
    if form != "rows":
        return client_reads.require_same_table(reader, ours, _as_table(pair, documents, request.columns), request)
    if request.columns:
        documents = [{name: _value_at(one, fields.path_of(name)) for name in request.columns} for one in documents]
    return require_same(f"{reader} differs", ours, documents, detail=request)


def compare_news(pair, reader, begin, end, random):
    """Compare a symbol's documents of one day at the exchange."""
    symbol = random.choice(SYMBOLS)
    (date, *span) = client_reads.exchange_day(begin, random)
    answers = client_reads.read_twice(pair, reader, lambda: pair.client("get", NEWS.key(symbol, date)), *span)
    if answers is REFUSED:
        return REFUSED
    for ours in answers:
        require_same(f"{reader} differs", ours or [], pair.find(*span, {"symbol": [symbol]}))
    return span


READERS = {
    "read rows": Reader(compare_range, (56, 3.5)),
    "read arrow": Reader(compare_range, (20, 1.2)),
    "read pandas": Reader(compare_range, (10, 0.8)),
    "ticket": Reader(compare_range, (2, 0.8)),
    "news key": Reader(compare_news, (5, 1)),
} | queries.READERS


def _value_at(value, path):
    """Follow a path. As in a projection, a path through an array gives the values that its elements have."""
    name, _, rest = path.partition(".")
    if isinstance(value, list):
        return [found for one in value if (found := _value_at(one, path)) is not None]
    value = value.get(name) if isinstance(value, dict) else None
    return _value_at(value, rest) if rest else value


def _typed_columns(documents, random):
    """Choose the columns of an Arrow table: the whole document, its time, and fields whose values have one type."""
    names = random.sample(["title", "score", "views", "is_read", "seen", "uid", "content"], 3)
    uniform = [name for name in names if all(describe(one.get(name)) in USUAL[name] for one in documents)]
    return (fields.TIME, "symbol", *uniform, "_raw")


def _as_table(pair, documents, columns):
    rows = [fields.as_columns(one, pair.setup.time_format) | {"content": one.get("content")} for one in documents]
    rows = [row | {"uid": row["uid"] and str(row["uid"])} for row in rows]
    types = pair.columns | {"content": "text", "uid": "text"}
    return pa.table({column: pa.array([row[column] for row in rows], TYPES[types[column]].lake) for column in columns})
