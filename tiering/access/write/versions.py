"""Look up the current versions of the rows and documents that buffered writes will replace.

After a crash, plan/replay.py uses the versions to decide whether a buffered write can still be applied.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.directory import DatasetDirectory, hot_table, missing_key_error
from tiering.access.invalidation import Row
from tiering.access.plan.replay import ABSENT
from tiering.access.stores.journal_rows import KeyLookup, read_versions
from tiering.access.stores.mongo import AsyncMongoDatabase, pack_documents, unpack_documents
from tiering.access.stores.postgres import AsyncPostgres, quote_name
from tiering.access.write.records import JournalRecord
from tiering.model import Dataset

if TYPE_CHECKING:
    from tiering.access.stores import bson_values
else:
    bson_values = extras.DOCUMENTS.module("tiering.access.stores.bson_values")

log = logging.getLogger(__name__)

PAUSE_SECONDS = 5.0
"""How long a dataset's writes skip the lookup of row versions after a lookup has timed out."""


def document_version(document: Row | None) -> int:
    """Return the version of a decoded document: an odd hash of its BSON."""
    if document is None:
        return ABSENT
    # The lowest bit is set so that no hash equals ABSENT.
    return int.from_bytes(hashlib.sha256(pack_documents([document])).digest()[:7]) | 1


def document_identity(document: Row) -> object:
    """Return a value that is equal for documents with equal `_id`s."""
    return bson_values.sort_key(document.get("_id"))


class RowVersions:
    """Looks up the current versions of journaled rows in the hot tier, by primary key.

    Bound to one event loop. The methods raise like `AsyncPostgres.fetch`.
    """

    def __init__(self, directory: DatasetDirectory, hot: AsyncPostgres, documents: AsyncMongoDatabase) -> None:
        self._directory = directory
        self._hot = hot
        self._documents = documents
        self._paused_until: dict[str, float] = {}

    async def try_read(self, record: JournalRecord, seconds: float) -> list[int] | None:
        """Like `read`, but return None on any error, so that writes are accepted even while the database is down."""
        if time.monotonic() < self._paused_until.get(record.dataset, 0.0):
            return None
        try:
            return await self.read(record, seconds)
        except errors.TieringError as exc:
            if isinstance(exc, errors.TimedOut):
                self._paused_until[record.dataset] = time.monotonic() + PAUSE_SECONDS
            log.debug("rows of %s are journaled without versions: %s", record.dataset, type(exc).__name__)
            return None

    async def read(self, record: JournalRecord, seconds: float, trash: str = "") -> list[int]:
        """Return the version of each of a record's rows in the hot tier.

        With `trash`, look in that table or collection instead, which keeps deleted rows for undo.
        """
        if record.columns:
            return await read_versions(self._hot, await self.key_lookup(record, seconds, trash), seconds)
        return list(map(document_version, await self.stored_documents(record, seconds, trash)))

    async def key_lookup(self, record: JournalRecord, seconds: float, trash: str = "") -> KeyLookup:
        """Build the query that finds a record's rows by primary key in the hot table.

        With `trash`, the query looks in that table instead, which keeps deleted rows for undo.
        """
        dataset = self._directory.dataset(record.dataset)
        texts = record.texts()
        shape = await self._directory.shape(dataset, seconds)
        if missing := [name for name in shape.key if name not in texts]:
            raise missing_key_error(dataset, missing)
        relation = quote_name(*trash.split(".")) if trash else hot_table(dataset)
        types = [column.cast_type for column in shape.column_types(shape.key)]
        return KeyLookup(relation, shape.key, types, [texts[name] for name in shape.key], has_index=not trash)

    async def stored_documents(
        self, record: JournalRecord, seconds: float, trash: str = ""
    ) -> list[dict[str, Any] | None]:
        """Return the stored version of each document of a record, or None where there is none."""
        documents = record.rows()
        collection = trash or self._directory.dataset(record.dataset).hot_collection
        where = {"_id": {"$in": [document["_id"] for document in documents]}}
        stored_documents = await self._documents.find(collection, where, seconds=seconds)
        by_identity = {document_identity(document): document for document in stored_documents}
        return [by_identity.get(document_identity(document)) for document in documents]

    async def identify(self, record: JournalRecord, seconds: float) -> Sequence[object]:
        """Return a comparable form of each row's primary key, with None for keys that cannot be determined."""
        if not record.columns:
            return list(map(document_identity, record.rows()))
        shape = await self._directory.shape(self._directory.dataset(record.dataset), seconds)
        return shape.row_keys.written_texts(record.texts()) or [None] * record.count

    async def identify_rows(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> set[object]:
        """Like `identify`, for rows as the application passes them."""
        shape = await self._directory.shape_for_write(dataset, (), seconds)
        if shape is None:
            stored_ids = unpack_documents(pack_documents([{"_id": row.get("_id")} for row in rows]))
            return set(map(document_identity, stored_ids))
        return {key and key.text for key in map(shape.row_keys.written_key, rows)}
