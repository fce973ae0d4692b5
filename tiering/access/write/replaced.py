"""Look up the MongoDB documents that a write will replace, so that their cache keys can be invalidated.

The new documents are not enough to find those keys, because a write may change a document's symbol or time.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.access.invalidation import KEY_INPUTS, LISTED_DOCUMENTS, Row, affected_keys
from tiering.access.plan.keys import Key
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.model import Dataset
from tiering.model.document_time import time_field
from tiering.policy.spans import EARLIEST

NEW_AGE_MAX = timedelta(hours=1)
WARM_SECONDS = 0.5
"""The timeout for the warm database. It is short because a write needs that database only for this lookup."""


class ReplacedDocuments:
    """Looks up the stored documents that a write will replace, so that their cache keys can be invalidated.

    Only the hot and warm tiers are searched. read/versioned_keys.py covers the documents that are not found.
    """

    def __init__(self, hot: AsyncMongoDatabase, warm: AsyncMongoDatabase) -> None:
        self._hot = hot
        self._warm = warm

    async def announce(self, dataset: Dataset, documents: Sequence[Row], seconds: float) -> None:
        """Record that these documents replace any moved versions, which would otherwise be conflicts.

        Recording every insert would double the writes, so this skips an ObjectId that was created just now, together
        with its document's time.
        """
        if dataset.late == "replace" or not dataset.is_tiered:
            return
        field = time_field(dataset)
        new_since = datetime.now(UTC) - NEW_AGE_MAX
        old_documents = []
        for document in documents:
            created_at = getattr(document["_id"], "generation_time", EARLIEST)
            if min(created_at, field.instant(field.value_in(document)) or EARLIEST) < new_since:
                old_documents.append(document)
        await self._hot.record_replacements(dataset.hot_collection, old_documents, seconds=seconds)

    async def keys_of(self, dataset: Dataset, documents: Sequence[Row], seconds: float) -> list[Key]:
        """Return the cache keys that depend on the currently stored versions of these documents.

        Raises like `AsyncMongoDatabase.find`.
        """
        if dataset.name not in LISTED_DOCUMENTS:
            return []
        where = {"_id": {"$in": [doc["_id"] for doc in documents]}}
        fields = [*KEY_INPUTS, time_field(dataset).name]
        versions = await self._hot.find(dataset.hot_collection, where, seconds=seconds, fields=fields)
        if len(versions) < len(documents):
            with suppress(errors.TransientError, errors.AccessDenied):
                versions += await self._warm.find(f"warm_{dataset.name}", where, seconds=WARM_SECONDS, fields=fields)
        return [key for version in versions for key in affected_keys(dataset, version)]
