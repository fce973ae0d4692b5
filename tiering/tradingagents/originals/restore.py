"""`tiering adopt restore`: rebuild MongoDB databases on an empty server from the saved original documents.

Collections are restored with their options, documents and indexes. Views are restored too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from datetime import datetime

from tiering import errors
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.compliance import read_registry
from tiering.policy.spans import EPOCH
from tiering.query import BoundFilter
from tiering.stores.bson.batches import RawBatch
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import CollectionShape, split_namespace
from tiering.stores.scratch_database import scratch_database
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.mirror import CATALOG, load_index, read_catalog, uuids_of
from tiering.tradingagents.originals.plan import DELETED, WITHHELD, CollectionLayout, batch_by_size, digest_of, size_of
from tiering.tradingagents.originals.retention import require_unexpired
from tiering.tradingagents.originals.store import Originals, is_erased
from tiering.tradingagents.originals.stores.documents import try_decode
from tiering.tradingagents.originals.stores.index import VersionIndex
from tiering.tradingagents.originals.stores.server import SourceServer
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import STUBS

LATE_OPTIONS = ("expireAfterSeconds",)
"""Collection options that are set only after the documents are loaded.

The validator is not among them: the load bypasses it, and setting it with `collMod` would add defaults.
"""


@dataclass(slots=True)
class RestoredCollection:
    """The result of restoring one MongoDB collection or view from Tiering's saved documents.

    Attributes:
        missing: The number of documents that are known to have existed, but have no saved copy.
        problems: Messages about what could not be restored, such as indexes that could not be built.
    """

    namespace: str
    kind: str
    documents: int = 0
    indexes: int = 0
    missing: int = 0
    problems: list[str] = field(default_factory=list)


def restore(
    store: Originals,
    server: SourceServer,
    expected: Collection[str],
    now: datetime,
    progress: Callable[[int, str], None],
    at: datetime | None = None,
    layout_of: Callable[[str], CollectionLayout] = lambda namespace: CollectionLayout(),
) -> list[RestoredCollection]:
    """Restore all saved MongoDB databases to an empty server, without deleted documents or those of erased people.

    With `at`, documents that have a timestamp are restored as they were saved at that time, even if they were deleted
    later. `layout_of` tells which fields of a collection identify people. Each collection is read back and compared. A
    killed restore can be run again, and nothing is ever dropped.

    Raises:
        NotFound: No documents are saved, or one of the `expected` databases is not saved.
        AlreadyExists: The target databases are not empty.
        SettingsError: The backup key is needed and is not set.
        VerificationError: A collection does not contain exactly what was written.
    """
    with begin_operation(store.stores, Operation.ADOPT), scratch_database(store.stores.scratch_dir) as scratch:
        index = VersionIndex(scratch)
        shapes = read_catalog(store, index, now)
        dropped = _load_index_at(store, index, at, now) - shapes.keys() if at else set()
        shapes |= {name: CollectionShape(*split_namespace(name)) for name in dropped}
        server.names = sorted({shape.database for shape in shapes.values()})
        existing = _require_empty(server, shapes, expected)
        if at is None:
            load_index(store, index, shapes, now)
        if ref := index.any_confidential():
            # A missing or wrong backup key fails here, before anything is written.
            list(store.confidential.read([ref]))

        # While the restore is recorded as unfinished, `follow` refuses the half-filled server, and a repeated restore
        # accepts the collections that exist.
        server.record_restore(None)
        results = {}
        for name, shape in sorted(shapes.items()):
            results[name] = RestoredCollection(name, shape.kind)
            if name not in existing:
                dump.create_collection(server, name, shape.options, late_options=LATE_OPTIONS)
            if shape.kind == "collection":
                _load_collection(store, server, index, results[name], layout_of(name), now, progress)

        for name, shape in shapes.items():
            progress(0, f"indexes of {name}")
            _finish_collection(server, shape, results[name])
        for name in dropped:
            results[name].problems.append("the collection was dropped later, so its options and indexes are not kept")

        # The restored collections include their trimmed documents. Without this record, the gateway would refuse them
        # for having lost their stubs.
        record = StubRecord(store.stores.warm)
        for name in record.identities().keys() & shapes.keys():
            record.put_complete(name, *server.stubs.read_uuids(shapes[name].database, [shapes[name].name]))
        server.record_restore(uuids_of(server.collection_shapes()))
        return list(results.values())


def _load_index_at(store: Originals, index: VersionIndex, at: datetime, now: datetime) -> set[str]:
    """Load the document versions that were saved by the time `at` into the index, and return their collections.

    For a collection without timestamps, only each document's last version exists, so that version is used whenever it
    was saved. If it is a deletion after `at`, the document counts as missing.
    """
    require_unexpired(store, at)
    until = (at - EPOCH) // MICROSECOND
    namespaces = set[str]()
    is_kept = False
    for namespace, ref, saved in table.read_refs(store.stores, store.dataset, [BoundFilter("ts", ">=", (EPOCH,))], now):
        is_kept |= saved <= until
        if namespace != CATALOG and (saved <= until or ref.at == EPOCH):
            is_lost = saved > until and ref.version == DELETED
            index.add_stored([(namespace, ref._replace(version=WITHHELD) if is_lost else ref, saved)])
            namespaces.add(namespace)
    if not is_kept:
        raise errors.NotFound(
            "restore to", at.isoformat(), "Tiering had not saved any documents by that time", "Choose a later time."
        )
    return {namespace for namespace in namespaces if any(index.unseen_refs(namespace))}


def _require_empty(server: SourceServer, namespaces: Collection[str], expected: Collection[str]) -> set[str]:
    """Raise an error unless the expected databases were saved and are empty on the target server.

    Collections that an unfinished restore created are allowed, and their namespaces are returned.
    """
    if not namespaces:
        hint = (
            "A restore is possible only if `tiering adopt copy` or `tiering adopt follow` has completed a copy before."
        )
        raise errors.NotFound("restore", server.name, "Tiering has not saved any documents of TradingAgents-CN", hint)
    if unknown := sorted(set(expected) - set(server.names)):
        hint = f"Databases are restored under their own names, so use one of these names: {', '.join(server.names)}."
        raise errors.NotFound("restore", unknown[0], "Tiering has no copy of a database with this name", hint)
    existing = {shape.namespace for shape in server.collection_shapes()}
    is_resuming, _ = server.last_restore()
    foreign = existing - set(namespaces) if is_resuming else existing
    if foreign or any(map(server.count_trimmed, namespaces)):
        obstacle = min(foreign, default=STUBS)
        hint = (
            "Nothing was changed. Choose an empty server. To use this server instead, stop the application, take "
            f"a dump, and then drop the database {split_namespace(obstacle)[0]}. You need the dump because the "
            "restore does not bring back what was written since `tiering adopt follow` last ran."
        )
        raise errors.AlreadyExists("restore into", server.name, f"the server already contains {obstacle}", hint)
    return existing


def _load_collection(
    store: Originals,
    server: SourceServer,
    index: VersionIndex,
    result: RestoredCollection,
    layout: CollectionLayout,
    now: datetime,
    progress: Callable[[int, str], None],
) -> None:
    name = result.namespace
    registry = read_registry(store.stores)
    checksum = 0
    refs = (ref for ref in index.unseen_refs(name) if not (ref.subject and registry.covers(ref.subject, ref.at)))
    for part in batch_by_size(refs, size_of):
        saved_refs = [ref for ref in part if ref.version != WITHHELD]
        found = store.find(name, saved_refs, now)
        documents = [
            document
            for ref, document in found
            if not (registry.requests and is_erased(registry, layout, ref, try_decode(document) or {}))
        ]
        if documents:
            dump.insert_documents(server, name, RawBatch.from_documents(documents))
        checksum += sum(int(digest_of(document), 16) for document in documents)
        result.documents += len(documents)
        result.missing += len(part) - len(found)
        progress(len(part), name)

    # A sum of hashes does not depend on the order in which the server returns the documents.
    if checksum != sum(int(digest_of(document), 16) for document in server.documents(name)):
        hint = "Stop whatever writes to this server, drop the collection, and run the restore again."
        raise errors.VerificationError(
            "restore", name, "the restored collection differs from the documents that Tiering saved", hint
        )


def _finish_collection(server: SourceServer, shape: CollectionShape, result: RestoredCollection) -> None:
    """Build a restored collection's indexes, and set the options that had to wait until its documents were loaded."""
    for definition in shape.indexes:
        try:
            dump.create_indexes(server, shape.namespace, [definition], shape.options)
            result.indexes += 1
        except errors.PermanentError as exc:
            # `follow` takes no snapshot, so the documents can violate a unique index. Build the others anyway.
            result.problems.append(f"index {definition['name']} on {dict(definition['key'])}: {exc.cause}")
    dump.set_late_options(
        server, shape.namespace, {key: shape.options[key] for key in LATE_OPTIONS if key in shape.options}
    )
