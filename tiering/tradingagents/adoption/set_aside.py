"""Store the TradingAgents-CN documents that cannot be converted in a separate collection, so they are not lost."""

from __future__ import annotations

from typing import Any

from tiering.ingest import BATCH_DOCUMENTS
from tiering.stores.bson.encode import encode_documents
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.plan.values import without_secrets

ASIDE = "adopt_set_aside"
"""The collection that stores unusable source documents, each with the reason."""


class SetAside:
    """Writes documents that cannot be converted to a separate MongoDB collection, in batches."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._queue: list[dict[str, Any]] = []

    def add(self, collection: str, document: dict[str, Any], reason: str) -> None:
        """Queue an unconvertible document for writing, with the reason. An already stored copy is not overwritten."""
        identity = {"collection": collection, "_id": document["_id"]}
        self._queue.append({"_id": identity, "reason": reason, "document": without_secrets(document)})
        if len(self._queue) >= BATCH_DOCUMENTS:
            self.flush()

    def flush(self) -> None:
        """Write the queued documents."""
        if self._queue:
            self._stores.hot_documents.insert_missing(ASIDE, encode_documents(self._queue))
            self._queue = []
