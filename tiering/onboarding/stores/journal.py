"""The journal of the documents that an untier has returned. It is in the hot database, and so is restored with it."""

from __future__ import annotations

import hashlib
from typing import Any

from bson.raw_bson import RawBSONDocument
from pymongo.client_session import ClientSession

from tiering import errors
from tiering.model import Unit
from tiering.stores.bson.batches import RawBatch, ids
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.remove import id_groups, raw, with_ids

COLLECTION = "tiering_untier"
DOCUMENTS_AT_ONCE, BYTES_AT_ONCE = 500, 2 << 20


class InsertJournal:
    """Inserts each of a unit's documents at most once.

    A batch and its entry are one transaction. A standalone server has none, so a crash there can repeat one batch.
    Entries have hashes, because an `_id` may be personal data.
    """

    def __init__(self, server: MongoDatabase, collection: str, unit: Unit, history: int) -> None:
        self._server, self._target, self._entries = server, server.database[collection], server.database[COLLECTION]
        self._of: dict[str, Any] = {"unit": unit.name, "history": history}
        with mapped("read", COLLECTION):
            self._entries.create_index("unit")
            self._returned = {one for entry in self._entries.find(self._of) for one in entry["ids"]}

    def insert_once(self, batch: RawBatch) -> None:
        """Insert the documents that have not returned yet, and whose `_id` the collection lacks."""
        for part in batch.parts(DOCUMENTS_AT_ONCE, BYTES_AT_ONCE):
            pairs = zip(ids(part), part.documents(), strict=True)
            if new := {key: body for key, body in pairs if _digest(key) not in self._returned}:
                self._commit(new)
                self._returned.update(map(_digest, new))

    def _commit(self, new: dict[bytes, bytes]) -> None:
        with mapped("untier into", self._target.name), self._target.database.client.start_session() as session:
            if self._server.has_transactions:
                session.with_transaction(lambda _: self._insert(session, new), write_concern=self._target.write_concern)
            else:
                self._insert(session, new)

    def _insert(self, session: ClientSession, new: dict[bytes, bytes]) -> None:
        present = self._find(session, list(new))
        if missing := {key: body for key, body in new.items() if key not in present}:
            self._target.insert_many(map(RawBSONDocument, missing.values()), session=session)
            if session.in_transaction and self._find(session, list(missing)) != missing:
                cause = "the server did not store the documents unchanged"
                raise errors.FingerprintMismatch("untier", self._of["unit"], cause, "The unit keeps its copy.")
        self._entries.insert_one({**self._of, "ids": list(map(_digest, new))}, session=session)

    def _find(self, session: ClientSession, keys: list[bytes]) -> dict[bytes, bytes]:
        cursors = (self._target.find_raw_batches(with_ids(group), session=session) for group in id_groups(keys))
        found = RawBatch.from_bytes(b"".join(data for cursor in cursors for data in raw(cursor)))
        return dict(zip(ids(found), found.documents(), strict=True))


def forget_journal(server: MongoDatabase, unit: Unit | None = None) -> None:
    """Delete the entries of a unit, or of all."""
    with mapped("clear", COLLECTION):
        server.database[COLLECTION].delete_many({"unit": unit.name} if unit else {})


def _digest(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()[:16]
