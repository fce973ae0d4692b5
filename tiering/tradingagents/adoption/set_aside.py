"""Keep the platform's documents that cannot be converted."""

from __future__ import annotations

from typing import Any

from tiering.ingest import BATCH_DOCUMENTS
from tiering.stores.bson.encode import encode_documents
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.plan.values import without_secrets

ASIDE = "adopt_set_aside"
"""The collection that stores unusable source documents, each with the reason."""


class SetAside:
    """A buffered writer for unusable documents, so that the migration drops no history."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._queue: list[dict[str, Any]] = []

    def add(self, collection: str, document: dict[str, Any], reason: str) -> None:
        """Queue a document. One that is already stored is left unchanged."""
        identity = {"collection": collection, "_id": document["_id"]}
        self._queue.append({"_id": identity, "reason": reason, "document": without_secrets(document)})
        if len(self._queue) >= BATCH_DOCUMENTS:
            self.flush()

    def flush(self) -> None:
        """Write the queued documents."""
        if self._queue:
            self._stores.hot_documents.insert_missing(ASIDE, encode_documents(self._queue))
            self._queue = []
