"""The journal of a move: which documents it has copied from a database, and which of them it has removed there.

It is in the source's database, so that a removal and its entry are one transaction, and are restored together.
Entries have hashes, because an `_id` may be personal data.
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
        """Remove and record documents without a transaction; return for how many `remove` succeeded.

        The entry comes first and is corrected afterwards. A crash then keeps a copy too many, never one too few.
        """
        # The server persists writes in order, so none of these needs to wait for the disk.
        entries = self._entries.with_options(write_concern=WriteConcern(1))
        entry_id = entries.insert_one(self._build_entry("removed", ids)).inserted_id
        removed_ids = [identity for identity in ids if remove(identity)]
        if len(removed_ids) < len(ids):
            entries.replace_one({"_id": entry_id}, self._build_entry("removed", removed_ids))
        return len(removed_ids)

    def read_hashes(self, kind: EntryKind) -> Iterator[list[bytes]]:
        """Read the `id_hash` of each document that was copied, or removed, one entry at a time."""
        with map_errors("read", COLLECTION):
            for entry in self._entries.find({**self._move, "kind": kind}):
                joined = entry["ids"]
                yield [joined[at : at + _HASH_BYTES] for at in range(0, len(joined), _HASH_BYTES)]

    def _build_entry(self, kind: EntryKind, ids: Iterable[bytes]) -> dict[str, Any]:
        return {**self._move, "kind": kind, "ids": b"".join(map(id_hash, ids))}


def forget_entries(servers: Sequence[MongoDatabase], unit: Unit | None = None) -> None:
    """Delete the entries of a unit's moves, or all entries."""
    of_unit = {} if unit is None else {"unit": unit.name}
    # In the other order, a crash would make the documents that were moved look deleted.
    for kind in ("copied", "removed"):
        for server in servers:
            with map_errors("clear", COLLECTION):
                server.writable_collection(COLLECTION).delete_many({**of_unit, "kind": kind})


def id_hash(identity: bytes) -> bytes:
    """Hash an `_id`. Values that MongoDB treats as equal, such as 1 and 1.0, have the same hash."""
    return hashlib.blake2b(id_key(identity), digest_size=_HASH_BYTES).digest()
