"""Replay oplog entries with ordinary MongoDB commands, and track the expected contents of every collection.

Updates are applied in memory and written in batches of a thousand entries, each document once per batch. Indexes are
built at the end, because intermediate states may violate a unique index that the final state satisfies. The caller
chooses where each collection is stored, and afterwards gives them their names and creates the views (`staging.py`).

`applyOps` is not used: it is an internal command that needs privileges beyond `root`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Any

import bson

from tiering.backup.hints import DAMAGED_OPLOG_HINT
from tiering.backup.stores.mongo.replayable import (
    COLLECTION_COMMANDS,
    TRANSACTION_COMMANDS,
    command_name,
    describe_unknown,
)
from tiering.backup.stores.mongo.time_series import change_granularity, has_measurements
from tiering.errors import CorruptCopy, Unsupported
from tiering.model.text import plural
from tiering.stores.bson import edit
from tiering.stores.bson.batches import RawBatch, document_ids, hash_batches
from tiering.stores.bson.edit import Element
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import (
    ADMIN_DATABASE,
    BUCKETS_PREFIX,
    CODEC,
    UNSAVED_DATABASES,
    CollectionShape,
    MongoServer,
    is_backed_up,
    is_buckets,
    public_namespace,
    split_namespace,
)
from tiering.stores.mongo.server.entries import OplogEntry, nested_operations, parse_entry
from tiering.stores.mongo.server.position import OplogPosition
from tiering.upgrade.readers import secantusdb_oplog

_CHUNK_ENTRIES = 1000
_CHUNK_BYTES = 16 << 20
_CACHE_BYTES = 64 << 20
_VIEWS = "system.views"
"""The collection in which MongoDB stores view definitions. It appears in the oplog, but clients cannot write it."""
_HASH_MODULUS = 2**64


@dataclass(frozen=True, slots=True)
class ReplayRules:
    """The properties of a MongoDB backup that determine how its oplog is replayed.

    Attributes:
        has_admin: Whether the backup includes the `admin` database, so that oplog entries for it are replayed too.
        lifts_caps: Whether capped collections get their size limits only after the replay. This needs an oplog that
            records every eviction. Otherwise the restored server evicts documents itself, and these collections cannot
            be verified.
        time_series: The time series collections that the backup does not include.
    """

    has_admin: bool = True
    lifts_caps: bool = True
    time_series: tuple[str, ...] = ()


@dataclass(slots=True)
class CollectionContent:
    """The definition of a MongoDB collection that is being restored, and its expected count and checksum.

    Attributes:
        kind: "collection" or "view".
        options: The options for the `create` command.
        indexes: The index definitions by name, without the `_id` index.
        total: The sum of the documents' hashes, which serves as a checksum.
        stored_as: The temporary collection that holds the documents during the restore. Empty for a view.
    """

    kind: str = "collection"
    options: dict[str, Any] = field(default_factory=dict)
    indexes: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    count: int = 0
    total: int = 0
    stored_as: str = ""

    @classmethod
    def from_shape(cls, shape: CollectionShape) -> CollectionContent:
        """Create the expected state for a collection that has this definition and no documents yet."""
        return cls(shape.kind, dict(shape.options), {str(index["name"]): index for index in shape.indexes})

    @property
    def is_capped(self) -> bool:
        """Whether this is a capped collection, from which MongoDB itself deletes the oldest documents."""
        return bool(self.options.get("capped"))


class OplogReplay:
    """Applies MongoDB oplog entries to a server, and tracks what each collection should contain afterwards.

    Args:
        server: the server to write to.
        create: a function that takes a namespace and collection options, creates a collection for that namespace, and
            returns the namespace under which it was actually created.
        rules: the replay rules of the backup that precedes the entries.

    Attributes:
        contents: the expected contents of each collection, by namespace.
        time_series: the time series collections whose entries are skipped.
        entries: the number of entries applied.
        deletions: the number of applied entries that deleted a document, by namespace.
        at: the oplog position of the last entry applied.
        written_at: when the last entry was originally written.
    """

    def __init__(
        self, server: MongoServer, create: Callable[[str, Mapping[str, Any]], str], rules: ReplayRules
    ) -> None:
        self._server = server
        self._create = create
        self._rules = rules
        self._skipped_databases = UNSAVED_DATABASES if rules.has_admin else (*UNSAVED_DATABASES, ADMIN_DATABASE)
        self.time_series = set(rules.time_series)
        self.contents: dict[str, CollectionContent] = {}
        self.entries = 0
        self.deletions = Counter[str]()
        self.at: OplogPosition | None = None
        self.written_at: datetime | None = None
        self._known: dict[tuple[str, Element], bytes] = {}
        self._known_bytes = 0
        self._waiting: list[OplogEntry] = []
        self._waiting_bytes = 0
        self._transactions: dict[bytes, list[OplogEntry]] = {}
        self._may_be_newer = False

    def create_collection(self, shape: CollectionShape) -> None:
        """Create an empty collection, or record a view."""
        content = CollectionContent.from_shape(shape)
        self.contents[shape.namespace] = content
        if shape.kind == "collection":
            options = {} if is_buckets(shape.namespace) else dict(shape.options)  # see time_series.py
            if content.is_capped and self._rules.lifts_caps:
                options.pop("max", None)
                options["size"] = dump.LIFTED_CAPS["size"]
            content.stored_as = self._create(shape.namespace, options)

    def load(self, namespace: str, batch: RawBatch) -> list[Element]:
        """Insert documents from a dump, and return the `_id`s of the duplicates that were skipped."""
        duplicates = dump.insert_documents(self._server, self.contents[namespace].stored_as, batch)
        if duplicates:
            batch = _without_duplicates(batch, duplicates)
        documents = batch.documents()
        self._update_fingerprint(namespace, [], documents)
        if self._known_bytes + batch.size_bytes < _CACHE_BYTES:
            for identity, document in zip(document_ids(batch), documents, strict=True):
                self._cache_document((namespace, identity), document)
        return duplicates

    def apply(self, entries: Iterable[tuple[OplogPosition, bytes]], *, may_be_newer: bool) -> None:
        """Apply raw entries in order. Their effects may stay buffered until `flush`.

        `may_be_newer` means that documents may already reflect later entries, as they do in a dump.

        Raises:
            CorruptCopy: an entry does not match the data, which shows that an earlier entry is missing.
            Unsupported: replay does not know an entry; see `replayable.py`.
        """
        # Buffered entries are validated when they are written, so they are flushed before the mode changes.
        if may_be_newer != self._may_be_newer:
            self.flush()
            self._may_be_newer = may_be_newer
        for position, raw in entries:
            entry = parse_entry(raw)
            self._apply_entry(entry, len(raw))
            self.entries += 1
            self.at = position
            self.written_at = entry.wall or self.written_at

    def flush(self) -> None:
        """Write the buffered changes."""
        pending = self._waiting
        self._waiting = []
        self._waiting_bytes = 0
        by_namespace: dict[str, list[OplogEntry]] = {}
        for entry in pending:
            by_namespace.setdefault(entry.namespace, []).append(entry)
        for namespace, entries in by_namespace.items():
            self._write_batch(namespace, entries)

    def finish(self) -> None:
        """Finish the oplog replay: write the buffered changes, build the indexes and set the collection options."""
        self.flush()
        for namespace, content in self.contents.items():
            if content.kind == "collection" and not is_buckets(namespace):
                dump.create_indexes(self._server, content.stored_as, list(content.indexes.values()), content.options)
                dump.set_late_options(self._server, content.stored_as, content.options)

    def limit_capped(self) -> None:
        """Give capped collections their size limits back after the oplog replay.

        Documents that grew during the replay may exceed the limits.
        """
        self.flush()
        for content in self.contents.values():
            if content.is_capped and self._rules.lifts_caps:
                dump.set_caps(self._server, content.stored_as, dump.caps_of(content.options))

    def differences(self) -> list[str]:
        """Read all documents back, and describe each collection that differs from its expected contents."""
        problems = []
        for namespace, content in sorted(self.contents.items()):
            if content.kind == "collection" and not self._evicts(content):
                fingerprint = hash_batches(dump.read_documents(self._server, content.stored_as))
                if (fingerprint.row_count, fingerprint.columns[0].hash_sum) != (content.count, content.total):
                    counts = f"found {plural(fingerprint.row_count, 'document')}, expected {content.count:,}"
                    problems.append(f"{namespace}: the count or checksum differs: {counts}")
        return problems

    def _evicts(self, content: CollectionContent) -> bool:
        return content.is_capped and not self._rules.lifts_caps

    def _is_restored(self, namespace: str) -> bool:
        database, name = split_namespace(namespace)
        is_skipped = database in self._skipped_databases or public_namespace(namespace) in self.time_series
        return is_backed_up(name) and not is_skipped

    def _apply_entry(self, entry: OplogEntry, size: int) -> None:
        if cause := describe_unknown(entry):
            hint = f"To restore to the point before this oplog entry, pass --to {entry.position.preceding}."
            raise Unsupported("replay", str(entry.position), cause, hint)
        if entry.kind == "c" and command_name(entry) in TRANSACTION_COMMANDS:
            self._apply_transaction(entry, command_name(entry))
        elif entry.kind == "n" or entry.database in self._skipped_databases:
            return
        elif entry.kind == "c":
            self._apply_command(entry)
        elif entry.namespace == f"{entry.database}.{_VIEWS}":
            self._apply_view_change(entry)
        elif entry.namespace in self.contents or self._is_restored(entry.namespace):
            if entry.kind == "d":
                self.deletions[entry.namespace] += 1
            self._waiting.append(entry)
            self._waiting_bytes += size
            if len(self._waiting) >= _CHUNK_ENTRIES or self._waiting_bytes >= _CHUNK_BYTES:
                self.flush()

    def _apply_command(self, entry: OplogEntry) -> None:
        # Buffered writes refer to collections by name, so they must precede a drop or a rename.
        self.flush()
        name = command_name(entry)
        command = bson.decode(entry.document, CODEC)
        if name == "dropDatabase":
            self._drop_all(entry.database, kinds=("view", "collection"))
            self.time_series = {kept for kept in self.time_series if not kept.startswith(f"{entry.database}.")}
        elif name == "renameCollection":
            self._rename_collection(str(command[name]), str(command["to"]))
        elif name == "drop" and command[name] == _VIEWS:
            self._drop_all(entry.database, kinds=("view",))
        elif name == "drop":
            self._drop_namespace(f"{entry.database}.{command[name]}")
            # A time series collection ends with its buckets. From MongoDB 9 on, it has no view.
            self.time_series.discard(public_namespace(f"{entry.database}.{command[name]}"))
        elif name == "upgradeDowngradeViewlessTimeseries":
            self._drop_namespace(f"{entry.database}.{BUCKETS_PREFIX}{command[name]}")
            self.time_series.add(f"{entry.database}.{command[name]}")
        elif name in COLLECTION_COMMANDS and self._is_restored(namespace := f"{entry.database}.{command[name]}"):
            self._apply_collection_command(namespace, name, command)

    def _apply_collection_command(self, namespace: str, name: str, command: Mapping[str, Any]) -> None:
        match name:
            case "create" if "timeseries" in command and not is_buckets(namespace):  # from MongoDB 9 on
                self.time_series.add(namespace)
            case "create":
                self._apply_create(namespace, command)
            case "createIndexes" | "commitIndexBuild":
                self._add_indexes(namespace, command)
            case (
                "startIndexBuild" | "abortIndexBuild"
            ):  # an index exists only from its commit on, whatever the dump lists
                for index in command.get("indexes", ()):
                    self._drop_indexes(namespace, index["name"])
            case "dropIndexes" | "deleteIndexes":
                self._drop_indexes(namespace, command.get("index", "*"))
            case "collMod":
                self._apply_coll_mod(namespace, command)

    def _apply_transaction(self, entry: OplogEntry, name: str) -> None:
        """Apply a transaction at its commit. MongoDB logs large ones in several entries, and prepared ones in two."""
        before = self._transactions.pop(entry.transaction, []) if entry.transaction else []
        if name == "abortTransaction":
            return
        # An unprepared transaction is logged at commit, so one that started before the dump's oplog is in the dump.
        is_dumped = self._may_be_newer and name == "applyOps" and b"prepare" not in entry.change
        if entry.transaction and entry.continues and not before and not is_dumped:
            raise CorruptCopy(
                "replay",
                str(entry.position),
                "the beginning of a transaction is missing from the archived oplog",
                DAMAGED_OPLOG_HINT,
            )
        if name == "applyOps" and (b"partialTxn" in entry.change or b"prepare" in entry.change):
            self._transactions[entry.transaction] = [*before, entry]
            return
        parts = [*before, entry] if name == "applyOps" else before
        for part in parts:
            for operation in nested_operations(part, part.change[b"applyOps"]):
                self._apply_entry(operation, len(operation.document))

    def _apply_create(self, namespace: str, command: Mapping[str, Any]) -> None:
        if namespace in self.contents:
            if not self._may_be_newer:
                raise CorruptCopy(
                    "replay",
                    namespace,
                    "the oplog creates this collection, but it already exists in the restored data",
                    DAMAGED_OPLOG_HINT,
                )
            return
        options = {key: value for key, value in command.items() if key not in ("create", "idIndex", "viewPipeline")}
        if "viewOn" in options:
            options["pipeline"] = command.get("viewPipeline", command.get("pipeline", []))
        shape = CollectionShape(*split_namespace(namespace), "view" if "viewOn" in options else "collection", options)
        self.create_collection(shape)

    def _apply_view_change(self, entry: OplogEntry) -> None:
        self.flush()
        document = bson.decode(entry.document, CODEC)
        namespace = str(document.get("_id", "")) or edit.decode_string(entry.document_id)
        if str(document.get("viewOn")).startswith(BUCKETS_PREFIX):
            return  # this view is created together with its buckets
        self._drop_namespace(namespace)
        if entry.kind != "d":
            options = {key: value for key, value in document.items() if key != "_id"}
            self.contents[namespace] = CollectionContent("view", options)

    def _drop_namespace(self, namespace: str) -> None:
        content = self.contents.pop(namespace, None)
        if content is not None and content.kind == "collection":
            dump.drop(self._server, content.stored_as)
            self._evict_namespace(namespace)
        self.time_series.discard(namespace)

    def _drop_all(self, database: str, kinds: tuple[str, ...]) -> None:
        for namespace, content in list(self.contents.items()):
            if namespace.startswith(f"{database}.") and content.kind in kinds:
                self._drop_namespace(namespace)

    def _rename_collection(self, old: str, new: str) -> None:
        if old in self.time_series:  # possible from MongoDB 9 on
            self._drop_namespace(new)
            self.time_series.remove(old)
            self.time_series.add(new)
            return
        if not self._is_restored(old):
            return
        self.time_series.discard(public_namespace(new))
        if old not in self.contents:
            raise CorruptCopy(
                "replay",
                old,
                "the oplog renames this collection, but it does not exist in the restored data",
                DAMAGED_OPLOG_HINT,
            )
        self._evict_namespace(old)
        self._drop_namespace(new)
        # The staging collection keeps its name on the server until the swap, so only the mapping changes.
        self.contents[new] = self.contents.pop(old)
        self.deletions[new] = self.deletions.pop(old, 0)

    def _add_indexes(self, namespace: str, command: Mapping[str, Any]) -> None:
        inline_spec = {key: value for key, value in command.items() if key not in ("createIndexes", "indexes")}
        for spec in command.get("indexes", [inline_spec]):
            # Creating an index implicitly creates its collection.
            self._ensure_collection(namespace).indexes[str(spec["name"])] = dict(spec)

    def _drop_indexes(self, namespace: str, index_name: object) -> None:
        content = self.contents.get(namespace, CollectionContent())
        for name in list(content.indexes) if index_name == "*" else [str(index_name)]:
            content.indexes.pop(name, None)

    def _apply_coll_mod(self, namespace: str, command: Mapping[str, Any]) -> None:
        content = self.contents.get(namespace) or self._ensure_collection(namespace)
        for key, value in command.items():
            if key == "index":
                index = content.indexes.get(str(value.get("name")))
                if index is not None:
                    content.indexes[str(value["name"])] = _modified_index(index, value)
            elif key == "timeseries":
                content.options[key] = change_granularity(content.options.get(key, {}), value)
            elif key in dump.CAP_OPTIONS:
                content.options[dump.CAP_OPTIONS[key]] = value
                if self._evicts(content):  # the limits determine which later documents are kept
                    dump.modify_collection(self._server, content.stored_as, {key: value})
            elif key != "collMod":
                content.options[key] = value

    def _ensure_collection(self, namespace: str) -> CollectionContent:
        """Return the tracked state of a collection that is being restored, first creating the collection if needed."""
        if namespace not in self.contents or self.contents[namespace].kind == "view":  # a dump may be newer
            self.create_collection(CollectionShape(*split_namespace(namespace)))
        return self.contents[namespace]

    def _write_batch(self, namespace: str, entries: list[OplogEntry]) -> None:
        """Apply a batch of entries in memory, and write each affected document once."""
        content = self._ensure_collection(namespace)
        if self._evicts(content) and self._may_be_newer:
            self._replay_capped(namespace, content, entries)
            return

        before = self._current_documents(namespace, entries)
        after: dict[Element, bytes | None] = dict(before)
        appended = set()
        for entry in entries:
            identity = entry.document_id
            after[identity] = self._apply_to_document(content, entry, after[identity])
            # A capped collection evicts in insertion order. A document that is inserted again must therefore move to
            # the end, so it is deleted and inserted instead of updated.
            if content.is_capped and entry.kind == "i":
                after[identity] = after.pop(identity)
                appended.add(identity)

        removed = []
        for identity, document in after.items():
            if before[identity] is not None and (document is None or identity in appended):
                removed.append(identity)
        old_docs = []
        for identity, document in before.items():
            if document is not None and (document != after[identity] or identity in appended):
                old_docs.append(document)
        before |= dict.fromkeys(appended)

        # New documents are inserted in oplog order, which becomes their natural order.
        new_docs = []
        changed = {}
        for identity, document in after.items():
            if document is None:
                continue
            if before[identity] is None:
                new_docs.append(document)
            elif before[identity] != document:
                changed[identity] = document

        # Deletes go first: the server treats 1 and 1.0 as the same `_id`, and "a" and "A" under some collations.
        dump.write_changes(self._server, content.stored_as, changed, removed)
        if new_docs:
            duplicates = dump.insert_documents(self._server, content.stored_as, RawBatch.from_documents(new_docs))
            if duplicates:
                raise CorruptCopy(
                    "replay",
                    namespace,
                    f"the oplog inserts {plural(len(duplicates), 'existing document')}, so the oplog does not match "
                    "the restored data",
                    DAMAGED_OPLOG_HINT,
                )
        self._update_fingerprint(namespace, old_docs, [*new_docs, *changed.values()])
        for identity, document in after.items():
            self._cache_document((namespace, identity), document)

    def _replay_capped(self, namespace: str, content: CollectionContent, entries: list[OplogEntry]) -> None:
        """Apply entries one by one to a capped collection that was loaded from a dump.

        The first oplog entries may insert documents that the capped collection had already evicted when it was dumped.
        Inserting those documents evicts newer documents that came from the dump. Because every missing document is
        inserted again in oplog order, the collection still ends up with the correct documents.
        """
        self._evict_namespace(namespace)
        for is_new, group in groupby(entries, lambda entry: entry.kind == "i"):
            if is_new:
                dump.insert_documents(
                    self._server, content.stored_as, RawBatch.from_documents([entry.document for entry in group])
                )
                continue
            for entry in group:
                documents = dump.find_documents(self._server, content.stored_as, [entry.document_id])
                before = documents.get(entry.document_id)
                after = self._apply_to_document(content, entry, before)
                if after != before:
                    if after:
                        dump.write_changes(self._server, content.stored_as, {entry.document_id: after}, [])
                    else:
                        dump.write_changes(self._server, content.stored_as, {}, [entry.document_id])

    def _current_documents(self, namespace: str, entries: list[OplogEntry]) -> dict[Element, bytes | None]:
        """Return the current version of each document that these oplog entries change, or None where there is none.

        An `_id` that is being inserted is looked up on the server only if the dump may already contain it.
        """
        documents: dict[Element, bytes | None] = {}
        uncached_ids = []
        for entry in entries:
            identity = entry.document_id
            if identity not in documents:
                documents[identity] = self._known.get((namespace, identity))
                if documents[identity] is None and (self._may_be_newer or entry.kind != "i"):
                    uncached_ids.append(identity)
        if uncached_ids:
            documents |= dump.find_documents(self._server, self.contents[namespace].stored_as, uncached_ids)
        return documents

    def _apply_to_document(self, content: CollectionContent, entry: OplogEntry, document: bytes | None) -> bytes | None:
        # A dump may already reflect an entry. After the dump's own oplog, a mismatch means that an entry is missing.
        if entry.kind == "i":
            if document is not None and not self._may_be_newer:
                raise self._mismatch_error(entry, "the oplog inserts a document that already exists")
            return entry.document
        if document is None:
            # A capped collection may have evicted the document itself.
            if not self._may_be_newer and not (self._evicts(content) and entry.kind == "d"):
                raise self._mismatch_error(entry, "the oplog changes a document that does not exist")
            return None
        if entry.kind == "d":
            return None
        if self._may_be_newer and is_buckets(entry.namespace) and has_measurements(document, entry.change):
            return document
        return secantusdb_oplog.apply_update(document, entry.change, may_be_newer=self._may_be_newer)

    def _mismatch_error(self, entry: OplogEntry, text: str) -> CorruptCopy:
        hint = (
            "An earlier oplog entry is missing, or the oplog belongs to another history of the server. Replay was "
            "stopped. Restore to an earlier time, or choose another backup."
        )
        return CorruptCopy("replay", f"{entry.namespace} at {entry.position}", text, hint)

    def _update_fingerprint(self, namespace: str, old_docs: list[bytes], added: list[bytes]) -> None:
        content = self.contents[namespace]
        for documents, sign in ((old_docs, -1), (added, 1)):
            if documents:
                fingerprint = hash_batches(
                    [RawBatch.from_documents(list(map(secantusdb_oplog.move_id_first, documents)))]
                )
                content.count += sign * fingerprint.row_count
                content.total = (content.total + sign * fingerprint.columns[0].hash_sum) % _HASH_MODULUS

    def _cache_document(self, key: tuple[str, Element], document: bytes | None) -> None:
        old = self._known.pop(key, None)
        self._known_bytes -= len(old or b"")
        if document is not None:
            self._known[key] = document
            self._known_bytes += len(document)
        while self._known_bytes > _CACHE_BYTES:
            self._known_bytes -= len(self._known.pop(next(iter(self._known))))

    def _evict_namespace(self, namespace: str) -> None:
        for key in [key for key in self._known if key[0] == namespace]:
            self._known_bytes -= len(self._known.pop(key))


def _modified_index(index: Mapping[str, Any], change: Mapping[str, Any]) -> dict[str, Any]:
    """Return an index specification after `collMod`."""
    modified = {**index, **change}
    if modified.pop("forceNonUnique", False):
        modified.pop("unique", None)
    if modified.get("unique"):
        modified.pop("prepareUnique", None)
    return modified


def _without_duplicates(batch: RawBatch, duplicates: list[Element]) -> RawBatch:
    """Remove the duplicates that were not inserted. The server kept the first occurrence of each `_id`."""
    to_skip = Counter(duplicates)
    kept_indexes: list[int] = []
    for index, identity in reversed(list(enumerate(document_ids(batch)))):
        if to_skip[identity]:
            to_skip[identity] -= 1
        else:
            kept_indexes.append(index)
    return batch.take(kept_indexes[::-1])
