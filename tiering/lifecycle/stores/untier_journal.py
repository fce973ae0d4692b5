"""Record which MongoDB documents `tiering untier` has already put back into the application's collection.

The journal is stored in the hot database, so that both are restored together.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from bson.raw_bson import RawBSONDocument
from pymongo import IndexModel
from pymongo.client_session import ClientSession
from pymongo.errors import BulkWriteError
from pymongo.read_concern import ReadConcern

from tiering import errors
from tiering.model import Unit
from tiering.model.text import plural
from tiering.stores.bson.batches import RawBatch, document_ids, documents_by_key
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import format_id
from tiering.stores.key_set import KeySet
from tiering.stores.mongo.client import majority_quorum
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.move_journal import MoveJournal
from tiering.stores.mongo.remove import id_groups, ids_filter, iter_raw_batches
from tiering.stores.mongo.unfit_documents import IndexRefusal, find_refusal

COLLECTION = "tiering_untier"
DOCUMENTS_AT_ONCE = 500
BYTES_AT_ONCE = 2 << 20
EXAMPLES_MAX = 5


class InsertJournal:
    """Puts moved documents back into the hot collection at most once each, even if `tiering untier` is run repeatedly.

    Each batch is committed in one transaction with its journal entry. A standalone server has no transactions, so a
    batch is announced there, and a person decides about one that a crash has interrupted. The journal stores hashes,
    because an `_id` may be personal data.

    Attributes:
        conflicting_keys: The keys of the documents that were not inserted, because they conflict with a hot document.
        refusals: The number of documents that an index rejected, for each reason.
        withheld_examples: The `_id`s of the first few rejected documents.
    """

    def __init__(
        self,
        server: MongoDatabase,
        collection: str,
        unit: Unit,
        history: int,
        is_conflict: Callable[[bytes, bytes, bytes], bool],
        scratch: Path | None = None,
    ) -> None:
        self._is_conflict = is_conflict
        self.conflicting_keys = set[bytes]()
        self.refusals = Counter[IndexRefusal]()
        self.withheld_examples = list[bytes]()
        self._unit = unit
        self._doubtful = set[bytes]()
        self._server = server
        self._target = server.database[collection]
        self._entries = server.database[COLLECTION]
        self._bypasses_validator = server.bypasses_validator(collection)
        self._of: dict[str, Any] = {"unit": unit.name, "history": history}
        self._move_journal = MoveJournal(server, collection, unit, 0)
        self._move_journal.create()
        with map_errors("read", COLLECTION):
            self._entries.create_indexes([IndexModel("unit")], **majority_quorum(server.database))
            self._returned = KeySet(scratch)
            for entry in self._entries.find(self._of, batch_size=100):
                self._returned.update(entry["ids"])
                self._doubtful.update(entry.get("announced_ids", ()))

    def without_returned(self, batch: RawBatch) -> RawBatch:
        """Return the batch without the documents that an earlier run has already put back into the hot collection."""
        if not self._returned:
            return batch
        digests = [_id_digest(key) for key in document_ids(batch)]
        returned_digests = self._returned & digests
        return batch.take([row for row, digest in enumerate(digests) if digest not in returned_digests])

    def insert_once(self, batch: RawBatch) -> None:
        """Insert the documents that have not been put back yet, unless the hot collection already has their `_id`.

        A document that one of the application's indexes rejects is skipped, and a later run tries it again.
        """
        for part in self.without_returned(batch).parts(DOCUMENTS_AT_ONCE, BYTES_AT_ONCE):
            documents = dict(zip(document_ids(part), part.documents(), strict=True))
            self._server.pace(self._target.name, len(part), part.size_bytes)
            with map_errors("untier into", self._target.name):
                self._commit_fitting(documents)
            self._returned.update(map(_id_digest, documents))

    def record_withheld(self) -> None:
        """Record for `tiering doctor` how many documents indexes rejected and why, replacing the previous record."""
        record = {"unit": self._unit.name, "dataset": self._unit.dataset, "withheld": self.describe_refusals()}
        with map_errors("write", COLLECTION):
            self._entries.replace_one({"unit": self._unit.name, "withheld": {"$exists": True}}, record, upsert=True)

    def describe_refusals(self) -> str:
        """Say how many documents each index has refused, without any of their values."""
        return "; ".join(f"{plural(count, 'document')} refused by {why}" for why, count in self.refusals.items())

    def _commit_fitting(self, documents: dict[bytes, bytes]) -> None:
        """Insert a batch of documents in a transaction. If an index rejects a document, split the batch and insert the
        others.
        """
        pending = [list(documents)]
        indexes = None
        while pending:
            keys = pending.pop()
            try:
                self._commit_batch({key: documents[key] for key in keys})
            except BulkWriteError as exc:
                write_errors = exc.details["writeErrors"]
                indexes = indexes or self._server.indexes(self._target.name)
                refusal = find_refusal(write_errors[0], indexes) if write_errors else None
                if refusal is None:
                    raise
                if len(keys) > 1:
                    middle = len(keys) // 2
                    pending += [keys[middle:], keys[:middle]]
                    continue
                self.refusals[refusal] += 1
                if len(self.withheld_examples) < EXAMPLES_MAX:
                    self.withheld_examples += keys

    def _commit_batch(self, documents: dict[bytes, bytes]) -> None:
        with self._target.database.client.start_session() as session:
            if self._server.has_transactions:
                session.with_transaction(
                    lambda _: self._insert_missing(session, documents),
                    read_concern=ReadConcern("local"),
                    write_concern=self._target.write_concern,
                )
            else:
                self._insert_missing(session, documents)

    def _insert_missing(self, session: ClientSession, documents: dict[bytes, bytes]) -> None:
        bodies = {id_key(key): body for key, body in documents.items()}
        stored_keys = set[bytes]()
        for key, hot_version in self._find_by_ids(session, list(documents)):
            stored_keys.add(key)
            if key in bodies and self._is_conflict(key, hot_version, bodies[key]):
                self.conflicting_keys.add(key)
        if missing := {key: body for key, body in documents.items() if id_key(key) not in stored_keys}:
            self._insert(session, missing)
            expected = {id_key(key): body for key, body in missing.items()}
            # Without a transaction, the application may already have changed the documents, so they are not compared.
            if session.in_transaction and dict(self._find_by_ids(session, list(missing))) != expected:
                cause = "the documents that were read back from MongoDB differ from the documents that were written"
                raise errors.FingerprintMismatch(
                    "untier",
                    self._of["unit"],
                    cause,
                    "Tiering keeps its own copy of this time range, so the documents are not lost.",
                )

        # Documents that were already hot are recorded too, so that a repeated run does not insert one that the
        # application has deleted since. Conflicts are left out, to be examined again.
        keys = [key for key in documents if id_key(key) not in self.conflicting_keys]
        self._move_journal.record_returned(session, keys)
        self._entries.insert_one({**self._of, "ids": list(map(_id_digest, keys))}, session=session)

    def _insert(self, session: ClientSession, documents: dict[bytes, bytes]) -> None:
        if doubtful_keys := [key for key in documents if _id_digest(key) in self._doubtful]:
            raise _doubt_error(self._unit, doubtful_keys)
        announcement = {**self._of, "ids": [], "announced_ids": list(map(_id_digest, documents))}
        if not session.in_transaction:
            self._entries.insert_one(announcement)
        try:
            self._target.insert_many(
                map(RawBSONDocument, documents.values()),
                session=session,
                bypass_document_validation=self._bypasses_validator,
            )
        except BulkWriteError:
            if not session.in_transaction:  # a refused document is not in doubt
                self._entries.delete_one({"_id": announcement["_id"]})
            raise

    def _find_by_ids(self, session: ClientSession, keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield keys and hot documents, which may be far larger than the moved ones, reading 16 MiB at a time."""
        for group in id_groups(keys):
            with self._target.find_raw_batches(ids_filter(group), session=session) as cursor:
                for data in iter_raw_batches(cursor):
                    yield from documents_by_key(RawBatch.from_bytes(data)).items()


def _doubt_error(unit: Unit, keys: list[bytes]) -> errors.PermanentError:
    cause = (
        "an earlier untier was interrupted on a standalone server. Either it did not insert the documents with these "
        f"_ids, or your application has deleted them since: {', '.join(map(format_id, keys))}"
    )
    command = f'db.{COLLECTION}.deleteMany({{unit: "{unit.name}", announced_ids: {{$exists: true}}}})'
    hint = (
        f"To bring them back, run `{command}` in mongosh, and repeat the untier. Then delete again those that your "
        "application had deleted."
    )
    return errors.PermanentError("untier", unit.name, cause, hint)


def has_entries(server: MongoDatabase, unit: Unit, history: int) -> bool:
    """Return whether `tiering untier` has already put any documents of this time range back into the hot collection."""
    with map_errors("read", COLLECTION):
        return server.database[COLLECTION].find_one({"unit": unit.name, "history": history}, ["_id"]) is not None


def list_withheld(server: MongoDatabase, dataset: str) -> dict[str, str]:
    """Describe, for each time range by name, the documents that the last `tiering untier` could not put back."""
    with map_errors("read", COLLECTION):
        records = server.database[COLLECTION].find({"dataset": dataset, "withheld": {"$exists": True}})
        return {record["unit"]: record["withheld"] for record in records}


def forget_journal(server: MongoDatabase, unit: Unit | None = None) -> None:
    """Delete the records of which documents `tiering untier` has put back, for one time range or for all."""
    with map_errors("clear", COLLECTION):
        server.database[COLLECTION].delete_many({"unit": unit.name} if unit else {})


def _id_digest(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()[:16]
