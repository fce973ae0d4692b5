"""Restore MongoDB into staging collections, and swap them with the live collections once they are verified.

    STAGING    the new collections are `tiering_restore.<token>.new.<n>`; nothing else has changed
    SWAPPING   the old ones become `tiering_restore.<token>.old.<n>`, and the new ones get their names
    COMMITTED  the old ones are dropped

A journal on the MongoDB server records the current phase, and records each step of the swap before it is taken. Any
process can therefore clean up after an interrupted restore. Before COMMITTED, it undoes the steps. After COMMITTED, it
drops the old collections.
"""

from __future__ import annotations

import itertools
import logging
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from typing import Any

from pymongo import ReturnDocument

from tiering.backup.stores.mongo import namespaces, time_series
from tiering.backup.stores.mongo.replay import CollectionContent
from tiering.errors import CommitConflict
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import (
    ADMIN_DATABASE,
    FUNCTIONS,
    RECOVERY_DATABASE,
    STAGING_PREFIX,
    CollectionShape,
    MongoServer,
    OplogHistoryId,
    is_buckets,
    public_namespace,
    split_namespace,
)
from tiering.stores.mongo.server.inventory import list_collections

log = logging.getLogger(__name__)

ABORT_COMMAND = "`tiering restore --store mongodb --into URL --abort`"
_JOURNAL = f"{RECOVERY_DATABASE}.restore"
_HEAD = {"_id": "current"}
"""The filter for the document in which a MongoDB restore records its phase and the process that runs it.

The same collection, the restore journal, has one more document for each rename. A restore that another process took
over may leave such a document behind.
"""


class RestorePhase(StrEnum):
    """The phase of a MongoDB restore: loading temporary collections, swapping them with the live data, or done."""

    STAGING = "staging"
    SWAPPING = "swapping"
    COMMITTED = "committed"


@dataclass(frozen=True, slots=True)
class _SwapStep:
    """One rename during a MongoDB restore, which sets an old collection aside or gives a restored one its name.

    Attributes:
        stored_as: The collection's temporary name. Empty for a view.
        options: The definition of a view or a time series collection, or the size limits of a capped collection.
    """

    namespace: str
    is_old: bool
    stored_as: str
    options: Mapping[str, Any]


def _options_to_move(
    namespace: str, options: Mapping[str, Any], indexes: Iterable[Mapping[str, Any]]
) -> dict[str, Any]:
    return time_series.describe_series(options, indexes) if is_buckets(namespace) else dump.caps_of(options)


def read_restore_phase(server: MongoServer) -> RestorePhase | None:
    """Return the phase of a restore that is running or was interrupted; None if there is none."""
    with map_errors("query", server.name):
        head = server.collection(_JOURNAL).find_one(_HEAD)
    return RestorePhase(head["phase"]) if head else None


def end_interrupted_restore(server: MongoServer, now: datetime) -> RestorePhase | None:
    """Take over an unfinished restore, and roll it back, or clean up after it if it was committed.

    Return the phase that it had reached, or None if there is no such restore. If the original process is still running,
    it fails at its next step.
    """
    owner = secrets.token_hex(8)
    with map_errors("take over the restore of", server.name):
        head = server.collection(_JOURNAL).find_one_and_update(_HEAD, {"$set": {"owner": owner}})
    return StagedRestore(server, now, head["token"], owner).end() if head else None


@dataclass
class StagedRestore:
    """Manages one MongoDB restore's temporary collections, their swap with the live data, and its rollback.

    Attributes:
        token: A random ID in the names of this restore's temporary collections, so that cleanup drops no others.
        owner: The ID of the process that may continue the restore.
    """

    server: MongoServer
    now: datetime
    token: str = field(default_factory=lambda: secrets.token_hex(8))
    owner: str = field(default_factory=lambda: secrets.token_hex(8))
    _numbers: Iterator[int] = field(default_factory=itertools.count, init=False)

    def begin(self) -> None:
        """Record on the MongoDB server that a restore has begun; raise CommitConflict if another one is unfinished."""
        head = {"token": self.token, "owner": self.owner, "phase": RestorePhase.STAGING.value}
        with map_errors("begin the restore of", self.server.name):
            self.server.collection(_JOURNAL).update_one(_HEAD, {"$setOnInsert": head}, upsert=True)
        # The upsert leaves another restore's head unchanged, so the owner has to be checked.
        self._update_head()

    def stop_backups(self, incarnation: OplogHistoryId, on_abort: OplogHistoryId | None) -> None:
        """Mark the server as being restored, which stops its backups and ends its current oplog history.

        `on_abort` is the history ID that the server gets if the restore is undone.
        """
        # The journal is written first, so that after a crash `end` can always clear the restoring flag.
        self._update_head(incarnation=asdict(on_abort) if on_abort else None, note="a restore was undone")
        self.server.record_incarnation(replace(incarnation, is_restoring=True), note="restoring", now=self.now)

    def create_collection(self, namespace: str, options: Mapping[str, Any]) -> str:
        """Create the staging collection for `namespace`, in the same database if possible, and return its name."""
        try:
            stored_as = self._next_name(split_namespace(namespace)[0], "new")
            namespaces.create_collection(self.server, stored_as, options)
        except namespaces.DatabaseCaseTaken:
            stored_as = self._next_name(RECOVERY_DATABASE, "new")
            namespaces.create_collection(self.server, stored_as, options)
        return stored_as

    def swap(self, old_shapes: Sequence[CollectionShape], contents: Mapping[str, CollectionContent]) -> None:
        """Rename the live collections to temporary names, and give restored collections and views their names."""
        self._update_head(phase=RestorePhase.SWAPPING.value)
        for number, step in enumerate(self._plan_swap(old_shapes, contents)):
            record = {"_id": {"token": self.token, "number": number}, **asdict(step)}
            with map_errors("record the restore of", step.namespace):
                self.server.collection(_JOURNAL).insert_one(record)
            # Ownership is checked after the step is recorded, so a process that takes over later finds the step.
            self._update_head()
            if not step.is_old:
                self._give_name(step)
            elif is_buckets(step.namespace):
                self._set_series_aside(step)
            elif step.stored_as:
                namespaces.move_collection(self.server, step.namespace, step.stored_as, step.options)
            else:
                dump.drop(self.server, step.namespace)

    def commit(self, incarnation: OplogHistoryId, note: str) -> None:
        """Record that the restored collections have replaced the old ones, so that the restore is no longer undone."""
        self._update_head(phase=RestorePhase.COMMITTED.value, incarnation=asdict(incarnation), note=note)

    def end(self) -> RestorePhase:
        """Undo the restore unless it is committed, remove its leftovers, and return its phase. Idempotent.

        Raises:
            CommitConflict: another process has taken it over.
        """
        journal = self.server.collection(_JOURNAL)
        # A rename of a killed process may still be running, and would otherwise complete after its undo.
        if self._update_head()["phase"] == RestorePhase.SWAPPING:
            namespaces.await_renames(self.server, self.token)
        head = self._update_head()
        is_committed = head["phase"] == RestorePhase.COMMITTED

        # An undo drops the new collections first. A former owner that still runs then cannot rename one of them over an
        # old collection that has its name back.
        databases = self.drop_collections("old" if is_committed else "new")
        with map_errors("end the restore of", self.server.name):
            # Steps are undone in reverse, so that each name is free before the old collection returns to it.
            for record in list(journal.find({"_id.token": self.token}).sort("_id", -1)):
                step_id = record.pop("_id")
                step = _SwapStep(**record)
                databases.add(split_namespace(step.namespace)[0])
                if not is_committed:
                    self._update_head()
                    self._undo_step(step)
                    # If a resumed undo repeated a new collection's step, it would drop the returned old collection.
                    journal.delete_one({"_id": step_id})
            for database in sorted(databases):
                namespaces.drop_database_if_empty(self.server, database)

            # Backups resume only now that the data is final. A missing key means that they were never stopped, and None
            # that the server had no incarnation before.
            if head.get("incarnation"):
                self.server.record_incarnation(OplogHistoryId(**head["incarnation"]), note=head["note"], now=self.now)
            elif "incarnation" in head:
                self.server.forget_incarnation()
            self._update_head()
            # The journal is dropped last, so that `end` can be repeated after a crash at any earlier point.
            journal.drop()
        return RestorePhase(head["phase"])

    def drop_collections(self, role: str) -> set[str]:
        """Drop this restore's "new" or "old" collections that still have staging names; return their databases."""
        databases = set()
        for database in (*self.server.databases(), ADMIN_DATABASE, RECOVERY_DATABASE):
            for name in list_collections(self.server, database):
                if name.startswith(f"{STAGING_PREFIX}{self.token}.{role}."):
                    dump.drop(self.server, f"{database}.{name}")
                    databases.add(database)
        return databases

    def _plan_swap(
        self, old_shapes: Sequence[CollectionShape], contents: Mapping[str, CollectionContent]
    ) -> Iterator[_SwapStep]:
        spellings = {database.lower(): database for database, _ in map(split_namespace, contents)}
        for shape in old_shapes:
            if shape.kind == "view":
                yield _SwapStep(shape.namespace, True, "", shape.options)
            else:
                # MongoDB refuses two databases whose names differ only in case. If the restore needs the other
                # spelling, the old collections have to leave their database.
                may_stay = spellings.get(shape.database.lower(), shape.database) == shape.database
                stored_as = self._next_name(shape.database if may_stay else RECOVERY_DATABASE, "old")
                options = _options_to_move(shape.namespace, shape.options, shape.indexes)
                yield _SwapStep(shape.namespace, True, stored_as, options)
        for namespace, content in contents.items():
            options = content.options
            if content.kind != "view":
                options = _options_to_move(namespace, content.options, content.indexes.values())
            yield _SwapStep(namespace, False, content.stored_as, options)

    def _set_series_aside(self, step: _SwapStep) -> None:
        namespaces.create_collection(self.server, step.stored_as, {})
        time_series.copy_buckets(self.server, step.namespace, step.stored_as)
        dump.drop(self.server, step.namespace)

    def _put_series_in_place(self, step: _SwapStep) -> None:
        """Copy staged buckets into their time series collection. An undo may find either copy incomplete."""
        if not namespaces.collection_exists(self.server, step.namespace):
            namespaces.create_collection(self.server, step.namespace, step.options["options"])
        time_series.copy_buckets(self.server, step.stored_as, step.namespace)
        if not step.is_old:
            time_series.require_same_buckets(self.server, step.stored_as, step.namespace)
        time_series.finish_series(self.server, step.namespace, step.options)
        dump.drop(self.server, step.stored_as)

    def _give_name(self, step: _SwapStep) -> None:
        if is_buckets(step.namespace):
            self._put_series_in_place(step)
        elif step.stored_as:
            namespaces.move_collection(self.server, step.stored_as, step.namespace, step.options)
        else:
            namespaces.create_collection(self.server, step.namespace, step.options)

    def _undo_step(self, step: _SwapStep) -> None:
        """Reverse one rename of a MongoDB restore. This works even if the rename or its reversal was interrupted."""
        if not step.is_old:
            namespaces.drop_if_exists(self.server, step.namespace)
        elif is_buckets(step.namespace):
            if namespaces.collection_exists(self.server, step.stored_as):
                self._vacate_series_name(step)
                self._put_series_in_place(step)
        elif not namespaces.collection_exists(self.server, step.namespace):
            if not step.stored_as or namespaces.collection_exists(self.server, step.stored_as):
                self._give_name(step)
        elif step.stored_as and namespaces.collection_exists(self.server, step.stored_as):
            self._undo_onto_taken_name(step)
        elif step.options and step.stored_as.startswith(f"{RECOVERY_DATABASE}."):
            # A move between databases lifts a capped collection's limits, and may have been interrupted.
            dump.set_caps(self.server, step.namespace, step.options)

    def _undo_onto_taken_name(self, step: _SwapStep) -> None:
        # `system.js` is moved by copying, and either copy may be the partial one, so the two are merged.
        if split_namespace(step.namespace)[1] == FUNCTIONS:
            for batch in dump.read_documents(self.server, step.stored_as):
                dump.insert_documents(self.server, step.namespace, batch)
            dump.drop(self.server, step.stored_as)
            return

        self._keep_recreated(step.namespace)
        self._give_name(step)

    def _vacate_series_name(self, step: _SwapStep) -> None:
        namespace = public_namespace(step.namespace)
        has_buckets = namespaces.collection_exists(self.server, step.namespace)
        if not has_buckets and namespaces.collection_exists(self.server, namespace):
            self._keep_recreated(namespace)

    def _keep_recreated(self, namespace: str) -> None:
        # An application's write has created the collection again. Its documents may exist nowhere else.
        kept_as = f"{namespace}.during-restore-{secrets.token_hex(4)}"
        dump.rename_collection(self.server, namespace, kept_as)
        log.warning("%s was created again during the restore; those documents are now in %s", namespace, kept_as)

    def _next_name(self, database: str, role: str) -> str:
        return f"{database}.{STAGING_PREFIX}{self.token}.{role}.{next(self._numbers)}"

    def _update_head(self, **changes: object) -> dict[str, Any]:
        """Update the document that records this restore's state on the server, and return the new document.

        Raise CommitConflict if another process has taken the restore over.
        """
        owner = {"owner": self.owner}
        with map_errors("record the restore of", self.server.name):
            head = self.server.collection(_JOURNAL).find_one_and_update(
                _HEAD | owner, {"$set": {**owner, **changes}}, return_document=ReturnDocument.AFTER
            )
        if head is None:
            cause = "another restore, or a command with --abort, has taken control of this server"
            raise CommitConflict("restore", self.server.name, cause, "Wait for that command, and read its result.")
        return head
