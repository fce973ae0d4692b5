"""Let `tiering query` read the saved documents of a TradingAgents-CN collection under the collection's own name."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

from tiering.model.text import plural
from tiering.policy.spans import EPOCH
from tiering.query.plan import BadQuery
from tiering.stores.mongo.server.connection import split_namespace
from tiering.stores.opening import Stores
from tiering.stores.scratch_database import scratch_database
from tiering.tradingagents.adoption.plan.databases import DatabaseRoles
from tiering.tradingagents.adoption.plan.layouts import LayoutRecord
from tiering.tradingagents.adoption.plan.values import to_json_value
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.originals.mirror import load_index
from tiering.tradingagents.originals.plan import WITHHELD, VersionReference, batch_by_size
from tiering.tradingagents.originals.store import Originals, has_originals
from tiering.tradingagents.originals.stores.documents import try_decode
from tiering.tradingagents.originals.stores.index import VersionIndex
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND


def name_collections(stores: Stores) -> dict[str, str]:
    """Map each name that a SQL query can use for a copied TradingAgents-CN collection to `database.collection`.

    A name without a database refers to the collection that TradingAgents-CN currently uses.
    """
    if not has_originals(stores.policies) or not ledger.is_installed(stores):
        return {}
    roles = ledger.read_roles(stores) or DatabaseRoles()
    names = {namespace: namespace for namespace in ledger.read_layouts(stores)}
    for collection in {split_namespace(namespace)[1] for namespace in names}:
        namespaces = (f"{database}.{collection}" for database in roles.sources_of(collection))
        if preferred := next((namespace for namespace in namespaces if namespace in names), None):
            names[collection] = preferred
    return names


def find_query_obstacle(record: LayoutRecord) -> str:
    """Return why a collection cannot be queried under its own name, or "" if it can."""
    if record.origin != "built in" and not record.sampled_count:
        return ""  # it has never had a document, so its table is empty
    if record.layout.is_confidential:
        return "it is encrypted"
    return "" if record.layout.time else "it is kept as current state"


def read_collection(
    stores: Stores,
    namespace: str,
    is_wanted: Callable[[datetime], bool],
    warn: Callable[[str], None],
    *,
    has_documents: bool,
) -> Iterator[list[dict[str, Any]]]:
    """Yield batches of rows with the latest saved version of each document in a collection, from all tiers.

    Only documents whose timestamp satisfies `is_wanted` are included.

    Raises:
        BadQuery: The collection is encrypted, or is kept as current state and not as history.
        VerificationError: A document is missing from every tier.
    """
    if obstacle := find_query_obstacle(ledger.read_layouts(stores)[namespace]):
        hint = "See docs/tradingagents/adopting.md#changing-how-a-collection-is-kept."
        raise BadQuery("query", "SQL", f"Tiering's copy of {namespace} cannot be queried, because {obstacle}", hint)
    store = Originals(stores)
    now = datetime.now(UTC)
    encrypted_count = 0
    with scratch_database(stores.scratch_dir) as scratch:
        # The versions of all times are needed, because an update can change a document's time.
        index = VersionIndex(scratch)
        load_index(store, index, [namespace], now)
        versions = (version for version in index.last_versions(namespace) if is_wanted(version[0].at))
        for part in batch_by_size(versions, lambda version: version[0].size if has_documents else 0):
            # Without its subject, a document is also read if a legal hold has kept it from being erased.
            readable_refs = [ref._replace(subject=None) for ref, _ in part if not ref.vault and ref.version != WITHHELD]
            documents = {}
            if has_documents:
                encrypted_count += len(part) - len(readable_refs)
                documents = {ref.id: document for ref, document in store.fetch(namespace, readable_refs, now)}
            yield [_to_row(ref, deleted, documents) for ref, deleted in part]
    if encrypted_count:
        warn(f"{namespace} has {plural(encrypted_count, 'document')} with a secret, for which `document` is NULL.")


def _to_row(ref: VersionReference, deleted: int | None, documents: Mapping[str, bytes]) -> dict[str, Any]:
    values = try_decode(documents[ref.id]) if ref.id in documents else None
    return {
        "_id": json.loads(ref.id) if ref.id.startswith('"') else ref.id,  # text that looks like an ObjectId is quoted
        "ts": ref.at,
        "user_id": ref.subject,
        "source_deleted_at": EPOCH + deleted * MICROSECOND if deleted else None,
        "document": None if values is None else json.dumps(to_json_value(values), ensure_ascii=False),
    }
