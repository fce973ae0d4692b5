"""Bring the store up to date with a server, or only compare the two.

A collection consists of its documents and of those that its stubs name. Stubs are read first: a recall inserts the
documents before it changes their stub, and a trim needs the lock that the caller holds, so no document is missed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from tiering import errors
from tiering.lifecycle.compliance import erased
from tiering.originals import table
from tiering.originals.plan import DELETED, WITHHELD, CollectionLayout, Original, digest_of, in_parts, size_of
from tiering.originals.store import Originals
from tiering.originals.stores import ledger
from tiering.originals.stores.documents import identity_of
from tiering.originals.stores.index import VersionIndex
from tiering.originals.stores.server import RESTORES, SourceServer, decode_shape, encode_shape
from tiering.policy.spans import EPOCH
from tiering.query.engine import BoundFilter
from tiering.stores.mongo.server.connection import CollectionShape, split_namespace

CATALOG = "$catalog"
"""The namespace that has the definition of each collection and view. It is saved after their documents."""


@dataclass(frozen=True, slots=True)
class CollectionRequest:
    """How to read a collection.

    Attributes:
        only: a filter for the documents that may have changed. Without one, deletions are found too.
        is_retained: the documents stay in the index, for the caller to read.
    """

    layout: CollectionLayout
    only: Mapping[str, Any] | None = None
    is_retained: bool = False


@dataclass(slots=True)
class MirrorCounts:
    """Counts of documents.

    Attributes:
        new, changed: those that were saved, or would be.
        deleted: those that were marked as deleted, by collection.
        withheld: confidential ones that cannot be saved without a backup key.
        lost: trimmed ones that the store lacks.
    """

    documents: int = 0
    new: int = 0
    changed: int = 0
    deleted: Counter[str] = field(default_factory=Counter)
    withheld: int = 0
    lost: int = 0


def read_catalog(store: Originals, index: VersionIndex, now: datetime) -> dict[str, CollectionShape]:
    """Return the definitions that the last complete run saved, by namespace."""
    bounds = [BoundFilter("namespace", "=", (CATALOG,)), BoundFilter("ts", "<=", (EPOCH,))]
    index.add_stored(table.read_refs(store.stores, store.dataset, bounds, now))
    shapes = (decode_shape(one.document) for one in store.fetch(CATALOG, index.unseen(CATALOG), now))
    return {shape.namespace: shape for shape in shapes}


def load_index(store: Originals, index: VersionIndex, namespaces: Collection[str], now: datetime) -> None:
    """Add all rows of some collections to the index, with one query."""
    if namespaces:
        bounds = [BoundFilter("namespace", "=", tuple(namespaces))]
        index.add_stored(table.read_refs(store.stores, store.dataset, bounds, now))


def uuids_of(shapes: Iterable[CollectionShape], database: str | None = None) -> set[str]:
    """Return the UUIDs of the collections of a database, or of all."""
    return {shape.uuid for shape in shapes if shape.uuid and database in (None, shape.database)}


@dataclass
class OriginalsMirror:
    """One run. Unless it `is_dry`, the caller holds the lock `writing`. It can be killed and repeated.

    Attributes:
        known, present: the definitions in the store and on the server.
    """

    store: Originals
    server: SourceServer
    index: VersionIndex
    now: datetime
    progress: Callable[[int, str], None]
    is_dry: bool = False

    def __post_init__(self) -> None:
        self.known = read_catalog(self.store, self.index, self.now)
        self.present = {shape.namespace: shape for shape in self.server.shapes()}
        self._registry, self._counts = erased.registry(self.store.stores), MirrorCounts()

    def namespaces(self) -> list[str]:
        """List the collections that the server's chosen databases have, or had at the last run."""
        shapes = (*self.known.values(), *self.present.values())
        return sorted({s.namespace for s in shapes if s.kind == "collection" and s.database in self.server.names})

    def is_continued(self, namespace: str) -> bool:
        """Return whether a collection has been neither created, dropped nor replaced since the last run."""
        before, after = self.known.get(namespace), self.present.get(namespace)
        return (before and before.uuid) == (after and after.uuid)

    def require_same_databases(self) -> None:
        """Refuse a database that was lost and set up again. Following it would mark every document as deleted."""
        is_restoring, restored = self.server.last_restore()
        if is_restoring:
            hint = f"Run `tiering adopt restore` again. To abandon it, drop the collection {RESTORES}."
            raise errors.PermanentError("follow", self.server.name, "a restore into it has not finished", hint)
        for name in self.server.names:
            known = uuids_of(self.known.values(), name)
            if known and (known | restored).isdisjoint(uuids_of(self.present.values(), name)):
                hint = (
                    "Nothing was changed. If it was lost, `tiering adopt restore` rebuilds it. If you replaced it, "
                    "run `tiering adopt copy --replaced`, which marks all that it lacks as deleted."
                )
                raise errors.PermanentError("follow", name, "it has none of the collections that were followed", hint)

    def run(self, wanted: Mapping[str, CollectionRequest]) -> MirrorCounts:
        """Save what is new or changed in these collections, mark what is gone, and then save the definitions."""
        if ledger.has_trimmed(self.store.stores):
            self.server.require_stubs_readable()
        whole = [namespace for namespace, how in wanted.items() if not how.only]
        load_index(self.store, self.index, whole, self.now)
        for namespace, how in wanted.items():
            self._read(namespace, how)
        counts, self._counts = self._counts, MirrorCounts()
        if not self.is_dry:
            if not uuids_of(self.present.values()) <= uuids_of(self.server.shapes()):
                raise errors.StoreUnavailable("follow", self.server.name, "a collection was dropped meanwhile")
            for namespace in whole:
                if count := self._mark_deleted(namespace, wanted[namespace].layout):
                    counts.deleted[split_namespace(namespace)[1]] += count
            others = [shape for shape in self.known.values() if shape.database not in self.server.names]
            self._take(
                CATALOG,
                CollectionRequest(CollectionLayout()),
                list(map(encode_shape, [*others, *self.present.values()])),
            )
            self._mark_deleted(CATALOG, CollectionLayout())
        return counts

    def retain_deleted(self, namespace: str, after: int) -> None:
        """Add to the index the last versions of the documents that were marked as deleted after a time."""
        refs = (ref for ref in self.index.deleted(namespace, after) if not ref.vault or self.store.confidential.vault)
        for part in in_parts(refs, size_of):
            found = self.store.find(namespace, part, self.now)
            self.index.add_deleted(namespace, {one.ref.id: one.document for one in found})

    def _read(self, namespace: str, how: CollectionRequest) -> None:
        if namespace not in self.present or self.present[namespace].kind != "collection":
            return
        if not how.only:
            self.index.add_trimmed(namespace, self.server.trimmed(namespace))
        for documents in in_parts(self.server.documents(namespace, how.only), len):
            self._take(namespace, how, documents)
        for part in in_parts(self.index.unseen_trimmed(namespace), size_of):
            self._take(namespace, how, [one.document for one in self.store.find(namespace, part, self.now)])
        for part in in_parts(self.index.unseen_trimmed(namespace), size_of):
            self.index.add_seen(namespace, dict.fromkeys(ref.id for ref in part))
            lost = [ref for ref in part if not (ref.subject and self._registry.covers(ref.subject, ref.at))]
            self._counts.lost += len(lost)
            older = self.index.versions(namespace, (ref.id for ref in lost))
            # Rows without a document, so that a restore can say what it lacks.
            rows = [Original(ref._replace(version=WITHHELD), b"") for ref in lost if ref.id not in older]
            self._write(namespace, how.layout, rows)

    def _take(self, namespace: str, how: CollectionRequest, part: Sequence[bytes]) -> None:
        """Save those documents whose last stored version is another."""
        store, counts = self.store, self._counts
        by_id = {identity_of(document): document for document in part}
        if how.only and (refs := [o.ref for those in store.sort_out(how.layout, part, self._registry) for o in those]):
            bounds = table.around(namespace, refs)
            self.index.add_stored(table.read_refs(store.stores, store.dataset, bounds, self.now, list(by_id)))
        stored = self.index.versions(namespace, by_id)
        differing = (document for identity, document in by_id.items() if stored.get(identity) != digest_of(document))
        ordinary, confidential = store.sort_out(how.layout, differing, self._registry)
        counts.withheld += sum(one.ref.version == WITHHELD for one in confidential)
        # Without the key, a version that was saved with it stays.
        confidential = [
            one
            for one in confidential
            if one.ref.id not in stored or one.ref.version not in (stored[one.ref.id], WITHHELD)
        ]
        saved = [one.ref.id in stored for one in (*ordinary, *confidential) if one.ref.version != WITHHELD]
        counts.documents += len(by_id)
        counts.new += saved.count(False)
        counts.changed += saved.count(True)
        if not self.is_dry:
            self._write(namespace, how.layout, [*ordinary, *store.confidential.put(confidential)])
        self.index.add_seen(namespace, by_id if how.is_retained else dict.fromkeys(by_id))
        self.progress(len(part), f"originals of {namespace}")

    def _mark_deleted(self, namespace: str, layout: CollectionLayout) -> int:
        marks = (ref._replace(version=DELETED, size=0, vault=None) for ref in self.index.unseen(namespace))
        count = 0
        for part in in_parts(marks, size_of):
            saved = self._write(namespace, layout, [Original(ref, b"") for ref in part])
            self.index.add_stored((namespace, ref, saved) for ref in part)
            count += len(part)
        return count

    def _write(self, namespace: str, layout: CollectionLayout, rows: Sequence[Original]) -> int:
        if self.is_dry or not rows:
            return 0
        return table.write(self.store.stores, self.store.dataset, namespace, rows, keeps_older=bool(layout.time))
