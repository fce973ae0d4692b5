"""A log in the shapes that mongod 8.2 writes, with what must be there after it.

The shapes are those that a real server was seen to write: inserts of a session one by one and in bulk, changes as
differences, removals of many as one entry without a session, and what it makes for itself in `config` and `admin`.
"""

from __future__ import annotations

import itertools
from datetime import UTC, datetime
from typing import Any

from bson import Binary, Int64, Timestamp

_BEGAN = 1_718_880_000
_numbers = itertools.count(1)
_SESSION = {"lsid": {"id": Binary(bytes(range(16)), 4), "uid": Binary(bytes(32), 0)}}
_NOTHING_BEFORE = {"prevOpTime": {"ts": Timestamp(0, 0), "t": Int64(-1)}}
_DOOMED = {"v": 2, "key": {"bulk": 1}, "name": "bulk_1", "unique": True}
_ID = {"idIndex": {"v": 2, "key": {"_id": 1}, "name": "_id_"}}


def _entry(kind: str, namespace: str, change: dict[str, Any], **more: Any) -> dict[str, Any]:
    number = next(_numbers)
    when = {"ts": Timestamp(_BEGAN + number // 4, number), "t": Int64(1), "v": Int64(2)}
    wall = datetime.fromtimestamp(_BEGAN + number // 4, UTC)
    return {
        "op": kind,
        "ns": namespace,
        "ui": Binary(bytes(15) + b"\x01", 4),
        "o": change,
        **more,
        **when,
        "wall": wall,
    }


def _said(number: int, **more: Any) -> dict[str, Any]:
    """Add what an entry has that a driver may send again."""
    return {**_SESSION, "txnNumber": Int64(number), "stmtId": 0, **_NOTHING_BEFORE, **more}


def _put(*documents: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        {"op": "i", "ns": "shop.bars", "o": document, "o2": {"_id": document["_id"]}, "stmtId": number}
        for number, document in enumerate(documents)
    ]


def _bulk() -> list[dict[str, Any]]:
    """An insertMany in three entries: each stands alone, though they are chained like a transaction."""
    found, before = [], _NOTHING_BEFORE
    for first in (100, 600, 1100):
        change = {"applyOps": _put(*({"_id": first + number, "bulk": True} for number in range(3)))}
        more = {**_SESSION, "txnNumber": Int64(9), **before, "multiOpType": 1}
        found.append(_entry("c", "admin.$cmd", change, **more))
        before = {"prevOpTime": {"ts": found[-1]["ts"], "t": Int64(1)}}
    return found


def _delta(**parts: Any) -> dict[str, Any]:
    return {"$v": 2, "diff": parts}


ENTRIES: list[dict[str, Any]] = [
    _entry("n", "", {"msg": "initiating set"}),
    _entry("c", "config.$cmd", {"create": "sampledQueriesDiff", **_ID}),
    _entry("c", "admin.$cmd", {"create": "system.keys", **_ID}),
    _entry("c", "shop.$cmd", {"create": "bars", **_ID}),
    _entry("i", "shop.bars", {"_id": 1, "a": 1}, o2={"_id": 1}, **_said(1)),
    _entry("c", "admin.$cmd", {"applyOps": _put({"_id": 2, "a": 2}, {"_id": 3, "a": 3})}, **_said(2, multiOpType=1)),
    *_bulk(),
    _entry("u", "shop.bars", _delta(u={"a": 10}), o2={"_id": 1}, **_said(3)),
    _entry("u", "shop.bars", {"_id": 2, "b": "x"}, o2={"_id": 2}, **_said(4)),
    _entry("u", "shop.bars", _delta(i={"f": [1, 2, 3]}), o2={"_id": 1}, needsRetryImage="preImage", **_said(5)),
    _entry("u", "shop.bars", _delta(sf={"a": True, "l": 2, "u0": 7}), o2={"_id": 1}, **_said(6)),
    _entry("d", "shop.bars", {"_id": 3}, **_said(7)),
    _entry("c", "admin.$cmd", {"applyOps": [{"op": "d", "ns": "shop.bars", "o": {"_id": 601}}]}),
    _entry("c", "shop.$cmd", {"create": "old", **_ID}),
    _entry("i", "shop.old", {"_id": "k"}, o2={"_id": "k"}),
    _entry("c", "shop.$cmd", {"renameCollection": "shop.old", "to": "shop.new", "stayTemp": False}),
    _entry("c", "shop.$cmd", {"createIndexes": "bars", "v": 2, "key": {"a": 1}, "name": "a_1"}),
    _entry("c", "shop.$cmd", {"collMod": "bars", "index": {"name": "a_1", "hidden": True}}),
    # A dump lists an index that is only being built; this one then fails on the documents that are there.
    _entry("c", "shop.$cmd", {"createIndexes": "bars", **_DOOMED}),
    _entry("c", "shop.$cmd", {"abortIndexBuild": "bars", "indexes": [_DOOMED]}),
    _entry("c", "shop.$cmd", {"create": "gone", **_ID}),
    _entry("c", "shop.$cmd", {"drop": "gone"}),
    _entry("i", "config.transactions", {"_id": {"id": Binary(bytes(16), 4)}}),
    _entry("n", "", {"msg": "periodic noop"}),
]

LEFT: dict[str, list[dict[str, Any]]] = {
    "shop.bars": [
        {"_id": 1, "a": 10, "f": [7, 2]},
        *({"_id": first + number, "bulk": True} for first in (100,) for number in range(3)),
        *({"_id": number, "bulk": True} for number in (1100, 1101, 1102)),
        {"_id": 2, "b": "x"},
        *({"_id": number, "bulk": True} for number in (600, 602)),
    ],
    "shop.new": [{"_id": "k"}],
}
"""Every collection's documents, sorted as texts."""
