"""Copy a MongoDB server's new and changed documents into the dataset `originals`, or only compare the two.

Documents that Tiering's MongoDB proxy (the gateway) has archived still count as part of their collection. The records
of archived documents (the stubs) are read before the collection itself. This order misses no document, for two reasons.
The gateway reinserts documents before it updates their stub. No documents can be archived meanwhile, because archiving
needs the lock that the caller holds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any

from tiering import errors
from tiering.lifecycle.compliance import read_registry
from tiering.policy.spans import EPOCH
from tiering.query import BoundFilter
from tiering.stores.mongo.server.connection import CollectionShape, split_namespace
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.plan import (
    DELETED,
    UNDATED,
    WITHHELD,
    CollectionLayout,
    IdRange,
    Original,
    batch_by_size,
    digest_of,
    size_of,
)
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.originals.stores import ledger
from tiering.tradingagents.originals.stores.documents import identity_of
from tiering.tradingagents.originals.stores.index import VersionIndex
from tiering.tradingagents.originals.stores.server import RESTORES, SourceServer, decode_shape, encode_shape
from tiering.tradingagents.plan.originals import VersionReference
from tiering.tradingagents.stubs.check import trimmed_refs
from tiering.tradingagents.stubs.compare import list_trimmed, require_matching
from tiering.tradingagents.stubs.plan.comparison import STATE_DATABASE
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND, Manifest
from tiering.tradingagents.stubs.resolve import StubResolver
from tiering.tradingagents.stubs.stores.record import StubRecord

CATALOG = "$catalog"
"""The fake collection name under which the definitions of collections and views are saved."""


@dataclass(frozen=True, slots=True)
class CollectionRequest:
    """Options for copying one MongoDB collection into Tiering's saved documents.

    Attributes:
        only: A filter for the documents that may have changed. Deletions are detected only without a filter.
        is_retained: Whether to keep the documents in the temporary index, so that the caller can read them.
        has_new_layout: Whether to save unchanged documents again if they now get another timestamp or encryption.
    """

    layout: CollectionLayout
    only: Mapping[str, Any] | None = None
    is_retained: bool = False
    has_new_layout: bool = False


@dataclass(slots=True)
class MirrorCounts:
    """The numbers of documents that one copy of a MongoDB server read, saved, or found to be deleted or lost.

    Attributes:
        new, changed: The documents that were saved, or that would be saved if this were not a dry run.
        deleted: The documents that were marked as deleted, by collection.
        withheld: The confidential documents that cannot be saved without a backup key.
        lost: The documents that were moved out of MongoDB and whose saved copies are missing.
        unexamined: The names of the collections that were skipped or only partly compared.
    """

    documents: int = 0
    new: int = 0
    changed: int = 0
    deleted: Counter[str] = field(default_factory=Counter)
    withheld: int = 0
    lost: int = 0
    unexamined: list[str] = field(default_factory=list)


def read_catalog(store: Originals, index: VersionIndex, now: datetime) -> dict[str, CollectionShape]:
    """Return the definitions of the MongoDB collections and views as of the last complete copy, by full name."""
    bounds = [BoundFilter("namespace", "=", (CATALOG,)), BoundFilter("ts", "<=", (EPOCH,))]
    index.add_stored(table.read_refs(store.stores, store.dataset, bounds, now))
    shapes = (decode_shape(original.document) for original in store.fetch(CATALOG, index.unseen_refs(CATALOG), now))
    return {shape.namespace: shape for shape in shapes}


def load_index(store: Originals, index: VersionIndex, namespaces: Collection[str], now: datetime) -> None:
    """Load references to all saved documents of the given collections into the temporary index, in one query."""
    if namespaces:
        bounds = [BoundFilter("namespace", "=", tuple(namespaces))]
        index.add_stored(table.read_refs(store.stores, store.dataset, bounds, now))


def uuids_of(shapes: Iterable[CollectionShape], database: str | None = None) -> set[str]:
    """Return the UUIDs of the collections of a database, or of all."""
    return {shape.uuid for shape in shapes if shape.uuid and database in (None, shape.database)}


@dataclass
class OriginalsMirror:
    """One run that saves unchanged copies of a MongoDB server's documents in the dataset `originals`.

    The run can be killed and repeated. Unless `is_dry` is set, the caller must hold `Lock.ADOPT`.

    Attributes:
        copies: Collections that may have been copied from a collection with archived documents. Copied markers alone do
            not make them count as having archived documents.
        known, present: The collection definitions that Tiering has saved, and those now on the server.
    """

    store: Originals
    server: SourceServer
    index: VersionIndex
    now: datetime
    progress: Callable[[int, str], None]
    is_dry: bool = False
    copies: Collection[str] = ()

    def __post_init__(self) -> None:
        self.known = read_catalog(self.store, self.index, self.now)
        self.present = {shape.namespace: shape for shape in self.server.collection_shapes()}
        self._registry = read_registry(self.store.stores)
        self._counts = MirrorCounts()
        self._are_stubs_checked = False
        self._stubs_uuid = ""

    def namespaces(self) -> list[str]:
        """List the collections that the server's chosen databases have, or had at the last run."""
        shapes = (*self.known.values(), *self.present.values())
        return sorted({s.namespace for s in shapes if s.kind == "collection" and s.database in self.server.names})

    def is_same_collection(self, namespace: str) -> bool:
        """Return whether a collection has been neither created, dropped nor replaced since the last run."""
        before = self.known.get(namespace)
        after = self.present.get(namespace)
        return (before and before.uuid) == (after and after.uuid)

    def require_same_databases(self) -> None:
        """Raise PermanentError if a source database was lost and set up again, or is still being restored.

        Copying from such a database would mark every document as deleted.
        """
        is_restoring, restored = self.server.last_restore()
        if is_restoring:
            hint = f"Run `tiering adopt restore` again. To abandon the restore instead, drop the collection {RESTORES}."
            raise errors.PermanentError("follow", self.server.name, "a restore into this server has not finished", hint)
        for name in self.server.names:
            known_uuids = uuids_of(self.known.values(), name)

            # `tiering adopt restore` gives the collections new UUIDs too, but records them on the server.
            if known_uuids and (known_uuids | restored).isdisjoint(uuids_of(self.present.values(), name)):
                hint = (
                    "Nothing was changed. If the database was lost, rebuild it with `tiering adopt restore`. If "
                    "you replaced it on purpose, run `tiering adopt copy --replaced`, which marks every document "
                    "that the new database lacks as deleted."
                )
                raise errors.PermanentError(
                    "follow", name, "the database contains none of the collections that Tiering copied earlier", hint
                )

    def run(self, requests: Mapping[str, CollectionRequest]) -> MirrorCounts:
        """Save the new and changed documents of the requested collections, and mark vanished ones as deleted.

        The collection definitions are saved last.
        """
        self._require_matching_stubs()
        unfiltered = [namespace for namespace, request in requests.items() if not request.only]
        load_index(self.store, self.index, unfiltered, self.now)
        for namespace, request in requests.items():
            self._mirror_collection(namespace, request)

        # Start new counters, so that the catalog's entries, which are saved below, do not count as documents.
        counts = self._counts
        self._counts = MirrorCounts()
        if not self.is_dry:
            # Every unseen document is about to be marked as deleted. A collection that was dropped during the pass
            # would have read as empty.
            self._require_no_drop()
            for namespace in unfiltered:
                if count := self._mark_deleted(namespace, requests[namespace].layout):
                    counts.deleted[split_namespace(namespace)[1]] += count

            # The definitions are saved last, so that they describe the last complete pass. Those of other databases are
            # included, or they would be unseen and marked as deleted.
            other_shapes = [shape for shape in self.known.values() if shape.database not in self.server.names]
            self._save_changed(
                CATALOG,
                CollectionRequest(CollectionLayout()),
                list(map(encode_shape, [*other_shapes, *self.present.values()])),
            )
            self._mark_deleted(CATALOG, CollectionLayout())
        return counts

    def compare_range(self, namespace: str, layout: CollectionLayout, ids: IdRange) -> None:
        """Save the new, changed and deleted documents in one `_id` range of a collection.

        Call this before `run`, because it ends by removing the collection from the temporary index.
        """
        self._require_matching_stubs()
        stores = self.store.stores
        bounds = table.bounds_of_range(namespace, ids)
        self.index.add_stored(table.read_refs(stores, self.store.dataset, bounds, self.now))
        for resolved in StubResolver(stores, namespace, self.now).resolve(self._differing_stubs(namespace, ids)):
            self.index.add_trimmed(namespace, (ref for ref in resolved.refs() if ids.includes(ref.id)))

        self._save_collection(namespace, CollectionRequest(layout), self.server.documents_in(namespace, ids))
        self._require_no_drop()
        if count := self._mark_deleted(namespace, layout):
            self._counts.deleted[split_namespace(namespace)[1]] += count
        self.index.forget(namespace)

    def retain_saved(self, namespace: str, since: int) -> None:
        """Load the documents and deletions that were saved since a given time into the temporary index.

        Call this before `run`.
        """
        read_refs = partial(table.read_refs, self.store.stores, self.store.dataset)
        bounds = [
            BoundFilter("namespace", "=", (namespace,)),
            BoundFilter("saved_at", ">=", (EPOCH + since * MICROSECOND,)),
        ]
        for rows in batch_by_size(read_refs(bounds, self.now), lambda _: 0):
            self.index.add_stored(rows)

            # `retain_deleted` needs each deleted document's last version, which may have been saved before `since`.
            if marks := [ref for _, ref, _ in rows if ref.version == DELETED]:
                self.index.add_stored(
                    read_refs(table.bounds_around(namespace, marks), self.now, [ref.id for ref in marks])
                )
        for documents in self._read_stored(namespace, self.index.unseen_refs(namespace)):
            self.index.add_seen(namespace, documents)

    def retain_deleted(self, namespace: str, after: int) -> None:
        """Add to the index the last versions of the documents that were marked as deleted after a time."""
        for documents in self._read_stored(namespace, self.index.deleted_refs(namespace, after)):
            self.index.add_deleted(namespace, documents)

    def omit_copies(self, namespace: str, preferred: str, request: CollectionRequest) -> None:
        """Skip the documents of the collection `namespace` whose `_id` exists or existed in the collection `preferred`.

        Call this last. `request` is the one with which `run` has read the `preferred` collection.
        """
        if request.only:
            for part in batch_by_size((document for document, _ in self.index.documents(namespace)), len):
                self._load_versions(preferred, request.layout, part)
        self.index.omit_copies(namespace, preferred)

    def _load_versions(self, namespace: str, layout: CollectionLayout, documents: Sequence[bytes]) -> None:
        """Load references to the saved versions of the given documents into the temporary index."""
        store = self.store
        groups = store.classify(layout, documents, self._registry)
        if refs := [original.ref for group in groups for original in group]:
            bounds = table.bounds_around(namespace, refs)
            ids = list(map(identity_of, documents))
            self.index.add_stored(table.read_refs(store.stores, store.dataset, bounds, self.now, ids))

    def _read_stored(self, namespace: str, refs: Iterable[VersionReference]) -> Iterator[dict[str, bytes]]:
        readable_refs = (ref for ref in refs if not ref.vault or self.store.confidential.vault)
        for part in batch_by_size(readable_refs, size_of):
            yield {original.ref.id: original.document for original in self.store.find(namespace, part, self.now)}

    def _differing_stubs(self, namespace: str, ids: IdRange) -> Iterator[Manifest]:
        """Yield the lists of archived documents in an `_id` range that refer to anything but the latest saved versions.

        The archived documents in the other lists are up to date, and are marked as seen without being read.
        """
        for manifest in self.server.manifests_around(namespace, ids):
            members = [member for member in manifest.members if ids.includes(member.id)]
            if self.index.are_latest(namespace, members):
                self.index.add_seen(namespace, dict.fromkeys(member.id for member in members))
            else:
                yield manifest

    def _require_no_drop(self) -> None:
        if not uuids_of(self.present.values()) <= uuids_of(self.server.collection_shapes()):
            raise errors.StoreUnavailable(
                "follow", self.server.name, "a collection was dropped during the copy", "Run the command again."
            )
        if self._stubs_uuid and self._stubs_uuid != self._read_stubs_uuid():
            raise errors.StoreUnavailable(
                "follow",
                self.server.name,
                "the gateway's records of moved documents (stubs) were dropped during the copy",
                "To see which collections are affected, run `tiering gateway status`.",
            )

    def _read_stubs_uuid(self) -> str:
        return self.server.stubs.read_uuids(STATE_DATABASE, ["stubs"])[0]

    def _require_matching_stubs(self) -> None:
        """Raise an error if a collection's records of archived documents were lost, or were restored without it.

        The copy would otherwise mistake archived documents for deleted documents.
        """
        if self._are_stubs_checked:
            return
        stubs = self.server.stubs
        record = StubRecord(self.store.stores.warm)
        if ledger.has_trimmed(self.store.stores):
            self.server.require_stubs_readable()
        untrimmed = {name for name in self.copies if not self.server.has_stubs(name)} - record.identities().keys()
        if trimmed_namespaces := sorted(set(list_trimmed(stubs, record, self.server.names)) - untrimmed):
            self._stubs_uuid = self._read_stubs_uuid()
            require_matching(stubs, record, "follow", trimmed_namespaces, is_dry=self.is_dry)
        self._are_stubs_checked = True

    def _mirror_collection(self, namespace: str, request: CollectionRequest) -> None:
        if namespace not in self.present or self.present[namespace].kind != "collection":
            return
        if not request.only:
            self.index.add_trimmed(namespace, trimmed_refs(self.store.stores, self.server.stubs, namespace, self.now))
        self._save_collection(namespace, request, self.server.documents(namespace, request.only))

    def _save_collection(self, namespace: str, request: CollectionRequest, on_server: Iterable[bytes]) -> None:
        """Save a collection's new and changed documents, both those in `on_server` and those that are archived."""
        for documents in batch_by_size(on_server, len):
            self._save_changed(namespace, request, documents)

        # A trimmed document is the version that its stub names. After a restore of the server, that may not be the
        # latest stored version, and is then saved again.
        for part in batch_by_size(self.index.unseen_trimmed(namespace), size_of):
            self._save_changed(
                namespace, request, [original.document for original in self.store.find(namespace, part, self.now)]
            )

        # Trimmed documents that are still unseen are in no tier. The application has not deleted them, so they count as
        # seen and get no deletion mark.
        for part in batch_by_size(self.index.unseen_trimmed(namespace), size_of):
            self.index.add_seen(namespace, dict.fromkeys(ref.id for ref in part))
            lost_refs = [ref for ref in part if not (ref.subject and self._registry.covers(ref.subject, ref.at))]
            self._counts.lost += len(lost_refs)
            versions = self.index.versions(namespace, (ref.id for ref in lost_refs))
            # Rows without a document, so that a restore can say what it lacks.
            rows = [Original(ref._replace(version=WITHHELD), b"") for ref in lost_refs if ref.id not in versions]
            self._write(namespace, request.layout, rows)

    def _save_changed(self, namespace: str, request: CollectionRequest, part: Sequence[bytes]) -> None:
        """Save the documents that differ from their latest stored version."""
        store = self.store
        counts = self._counts
        by_id = {identity_of(document): document for document in part}

        # For a filtered request, `run` has not loaded the collection's stored versions into the index.
        if request.only:
            self._load_versions(namespace, request.layout, part)

        stored = self.index.versions(namespace, by_id)
        if request.has_new_layout and stored:
            stored |= dict.fromkeys(stored.keys() & self._find_misplaced(namespace, request.layout, by_id), "")
        differing = (document for identity, document in by_id.items() if stored.get(identity) != digest_of(document))
        ordinary, confidential = store.classify(request.layout, differing, self._registry)
        counts.withheld += sum(original.ref.version == WITHHELD for original in confidential)
        # Confidential versions have a keyed hash, which the comparison above cannot match. Without the backup key they
        # are WITHHELD, and must not supersede a version that was saved with the key.
        confidential = [
            original
            for original in confidential
            if original.ref.id not in stored or original.ref.version not in (stored[original.ref.id], WITHHELD)
        ]

        was_stored = [
            original.ref.id in stored for original in (*ordinary, *confidential) if original.ref.version != WITHHELD
        ]
        counts.documents += len(by_id)
        counts.new += was_stored.count(False)
        counts.changed += was_stored.count(True)

        if not self.is_dry:
            self._write(namespace, request.layout, [*ordinary, *store.confidential.put(confidential)])
        self.index.add_seen(namespace, by_id if request.is_retained else dict.fromkeys(by_id))
        self.progress(len(part), f"originals of {namespace}")

    def _find_misplaced(self, namespace: str, layout: CollectionLayout, by_id: Mapping[str, bytes]) -> Iterator[str]:
        """Yield the `_id`s of the saved documents whose timestamp or encryption differs from what `layout` requires."""
        stored_refs = self.index.latest_refs(namespace, by_id)
        ordinary, confidential = self.store.classify(layout, by_id.values(), self._registry)
        for group, is_encrypted in ((ordinary, False), (confidential, True)):
            for ref, _ in group:
                if (old := stored_refs.get(ref.id)) and (old.at, bool(old.vault)) != (ref.at, is_encrypted):
                    yield ref.id

    def _mark_deleted(self, namespace: str, layout: CollectionLayout) -> int:
        marks = (ref._replace(version=DELETED, size=0, vault=None) for ref in self.index.unseen_refs(namespace))
        if layout.time:
            # A document may have been saved as current state. To a restore, a mark at that time has overwritten it.
            marks = (ref._replace(at=UNDATED) if ref.at == EPOCH else ref for ref in marks)
        count = 0
        for part in batch_by_size(marks, size_of):
            saved_at = self._write(namespace, layout, [Original(ref, b"") for ref in part])
            self.index.add_stored((namespace, ref, saved_at) for ref in part)
            count += len(part)
        return count

    def _write(self, namespace: str, layout: CollectionLayout, rows: Sequence[Original]) -> int:
        if self.is_dry or not rows:
            return 0
        return table.write(self.store.stores, self.store.dataset, namespace, rows, keeps_older=bool(layout.time))
