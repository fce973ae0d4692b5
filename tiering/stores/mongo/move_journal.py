"""Record which MongoDB documents a move has copied from a database, and which of them it has then removed.

This journal is stored in the database that the documents came from. A removal and its journal entry therefore share one
transaction, and a restore brings back both or neither. Entries contain hashes instead of `_id` values, because an `_id`
may be personal data.

A document that is copied but not removed is *unsettled*: its source decides about it, and readers skip its copy.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import TYPE_CHECKING, Any, Literal

from pymongo.client_session import ClientSession

from tiering.model import Unit
from tiering.model.batching import batched
from tiering.stores.bson.keys import id_key
from tiering.stores.mongo.errors import map_errors

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase

COLLECTION = "tiering_moves"
_HASH_BYTES = 16
_ENTRY_IDS_MAX = 20_000

EntryKind = Literal["copied", "removed"]
READING_ORDER: tuple[EntryKind, ...] = ("removed", "copied")
"""The reverse of the order in which entries are deleted, so that no reader takes a moved document for unsettled."""


class MoveJournal:
    """Reads and writes the record of which documents one move has copied and removed from one collection."""

    def __init__(self, server: MongoDatabase, source: str, unit: Unit, move_id: int) -> None:
        self._source = source
        self._unit = unit
        self._server = server
        self._entries = server.database[COLLECTION]
        self._move: dict[str, Any] = {"unit": unit.name, "move": move_id}

    def create(self) -> None:
        """Create the journal collection in advance, because a snapshot transaction cannot create it.

        The collection needs no index, because moves delete their entries.
        """
        with map_errors("prepare", COLLECTION):
            if self._entries.find_one({}, ["_id"]) is None:
                self._server.writable_collection(COLLECTION).insert_one(self._build_entry("removed", []))

    def record_copied(self, ids: Iterable[bytes]) -> None:
        """Record the documents with these `_id`s as copied. Call this before readers can see the copies."""
        with map_errors("write", COLLECTION):
            for chunk in batched(ids, _ENTRY_IDS_MAX):
                self._server.pace(self._source, 1, _HASH_BYTES * len(chunk))
                self._server.writable_collection(COLLECTION).insert_one(self._build_entry("copied", chunk))

    def record_removed(self, session: ClientSession, ids: Sequence[bytes]) -> None:
        """Record the documents with these `_id`s as removed, inside the transaction that removes them."""
        self._entries.insert_one(self._build_entry("removed", ids), session=session)

    def record_returned(self, session: ClientSession, ids: Sequence[bytes]) -> None:
        """Record the documents with these `_id`s as unsettled, inside the transaction that puts them back."""
        self._entries.insert_one(self._build_entry("copied", ids), session=session)

    def read_hashes(self, kind: EntryKind) -> Iterator[list[bytes]]:
        """Yield the hashed `_id` values of the documents that the move copied or removed, as one list per journal
        entry.
        """
        with map_errors("read", COLLECTION):
            for entry in self._entries.find({**self._move, "kind": kind}):
                yield _split_hashes(entry)

    def _build_entry(self, kind: EntryKind, ids: Iterable[bytes]) -> dict[str, Any]:
        place = {"source": self._source, "begin": self._unit.begin, "end": self._unit.end}
        return {**self._move, **place, "kind": kind, "ids": b"".join(map(id_hash, ids))}


def entries_filter(source: str, begin: datetime, end: datetime) -> dict[str, Any]:
    """Return the filter for the entries of the moves out of a collection whose time range overlaps `[begin, end)`."""
    return {"source": source, "begin": {"$lt": end}, "end": {"$gt": begin}}


def list_unsettled(entries: Iterable[Mapping[str, Any]]) -> set[bytes]:
    """Return the hashed `_id`s of one time range's unsettled documents, given its entries in READING_ORDER."""
    removed_hashes = set[bytes]()
    hashes = set[bytes]()
    for entry in entries:
        if entry["kind"] == "removed":
            removed_hashes.update(_split_hashes(entry))
        else:
            hashes.update(set(_split_hashes(entry)) - removed_hashes)
    return hashes


def read_unsettled(server: MongoDatabase, source: str, unit: Unit) -> set[bytes]:
    """Return the hashed `_id`s of a time range's unsettled documents."""
    where = entries_filter(source, unit.begin, unit.end)
    with map_errors("read", COLLECTION):
        cursors = (server.database[COLLECTION].find(where | {"kind": kind}) for kind in READING_ORDER)
        return list_unsettled(chain.from_iterable(cursors))


def list_journaled_units(server: MongoDatabase, source: str) -> set[str]:
    """Return the names of the time ranges that may have unsettled documents."""
    with map_errors("read", COLLECTION):
        return set(server.database[COLLECTION].distinct("unit", {"source": source, "kind": "copied"}))


def _split_hashes(entry: Mapping[str, Any]) -> list[bytes]:
    joined = entry["ids"]
    return [joined[at : at + _HASH_BYTES] for at in range(0, len(joined), _HASH_BYTES)]


def forget_entries(servers: Sequence[MongoDatabase], unit: Unit | None = None) -> None:
    """Delete the records of which documents were copied and removed by the moves of one time range, or by all moves."""
    of_unit = {} if unit is None else {"unit": unit.name}
    # In the other order, a crash would make the documents that were moved look deleted.
    for kind in ("copied", "removed"):
        for server in servers:
            with map_errors("clear", COLLECTION):
                server.writable_collection(COLLECTION).delete_many({**of_unit, "kind": kind})


def id_hash(identity: bytes) -> bytes:
    """Hash an `_id`. Values that MongoDB treats as equal, such as 1 and 1.0, have the same hash."""
    return hashlib.blake2b(id_key(identity), digest_size=_HASH_BYTES).digest()
