"""Record which MongoDB documents a move has copied from a database, and which of them it has then removed.

This journal is stored in the database that the documents came from. A removal and its journal entry therefore share one
transaction, and a restore brings back both or neither. Entries contain hashes instead of `_id` values, because an `_id`
may be personal data.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

from pymongo import WriteConcern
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


class MoveJournal:
    """Reads and writes the record of which documents one move has copied and removed from one database."""

    def __init__(self, server: MongoDatabase, unit: Unit, move_id: int) -> None:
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

    def record_copied(self, collection: str, ids: Iterable[bytes]) -> None:
        """Record the documents with these `_id`s as copied. Call this before readers can see the copies."""
        with map_errors("write", COLLECTION):
            for chunk in batched(ids, _ENTRY_IDS_MAX):
                self._server.pace(collection, 1, _HASH_BYTES * len(chunk))
                self._server.writable_collection(COLLECTION).insert_one(self._build_entry("copied", chunk))

    def record_removed(self, session: ClientSession, ids: Sequence[bytes]) -> None:
        """Record the documents with these `_id`s as removed, inside the transaction that removes them."""
        self._entries.insert_one(self._build_entry("removed", ids), session=session)

    def remove_each(self, ids: Sequence[bytes], remove: Callable[[bytes], bool]) -> int:
        """Call `remove` for each `_id` and record the removals, without a transaction. Return how many calls succeeded.

        The journal entry is written first and corrected afterwards. A crash can therefore leave an extra copy of a
        document, but never loses one.
        """
        # The server persists writes in order, so none of these needs to wait for the disk.
        entries = self._entries.with_options(write_concern=WriteConcern(1))
        entry_id = entries.insert_one(self._build_entry("removed", ids)).inserted_id
        removed_ids = [identity for identity in ids if remove(identity)]
        if len(removed_ids) < len(ids):
            entries.replace_one({"_id": entry_id}, self._build_entry("removed", removed_ids))
        return len(removed_ids)

    def read_hashes(self, kind: EntryKind) -> Iterator[list[bytes]]:
        """Yield the hashed `_id` values of the documents that the move copied or removed, as one list per journal
        entry.
        """
        with map_errors("read", COLLECTION):
            for entry in self._entries.find({**self._move, "kind": kind}):
                joined = entry["ids"]
                yield [joined[at : at + _HASH_BYTES] for at in range(0, len(joined), _HASH_BYTES)]

    def _build_entry(self, kind: EntryKind, ids: Iterable[bytes]) -> dict[str, Any]:
        return {**self._move, "kind": kind, "ids": b"".join(map(id_hash, ids))}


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
