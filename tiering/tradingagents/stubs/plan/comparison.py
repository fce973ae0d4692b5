"""Detect that a MongoDB collection and the records of its archived documents no longer belong together.

This happens if the collection or the records are lost, or if only one of the two is restored. To detect this, the
records in the gateway's database (stubs) are compared with their counterparts in the application's database (markers).
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tiering import errors
from tiering.model.text import plural

STATE_DATABASE = "tiering_gateway"
MARKERS = "tiering_trimmed"
PROPOSED = "proposed"
TRIMMING = "trimming"
TRIMMED = "trimmed"
RECALLED = "recalled"
WRITING_MARKERS = "markers"
WRITING_STUBS = "stubs"
"""The second phase of `tiering gateway rebuild`, which recreates the gateway's records of archived documents.

The first phase, `WRITING_MARKERS`, recreates their counterparts in the application's database.
"""
REBUILD_HINT = "Run `tiering gateway rebuild`; see docs/tradingagents/gateway.md#after-a-restore."

Document = Mapping[str, Any]


class CollectionUuids(NamedTuple):
    """The UUIDs of an application's collection and of the two collections that record its archived documents.

    A UUID is empty if its collection does not exist. Restoring a collection from a dump gives it a new UUID.
    """

    documents: str
    markers: str
    stubs: str


class RecordedIdentity(NamedTuple):
    """The collection UUIDs that Tiering's metadata database has recorded for a collection with archived documents.

    Attributes:
        stubs: The last known UUID of the gateway's collection `stubs`, which describes the archived documents.
        complete: The UUID of a copy of the collection that has all its documents, and so needs no such records.
    """

    stubs: str
    complete: str


@dataclass(frozen=True, slots=True)
class CollectionEvidence:
    """Everything read from MongoDB to check that a collection matches the records of its archived documents.

    The records are the stubs in the gateway's database, and the markers and a header in the application's database.

    Attributes:
        uuids: The current UUIDs of the collections that hold the documents, the markers and the stubs.
        bound: The UUIDs that the header recorded when all three last matched, or None if there is no header.
        rebuilding: The phase of an unfinished rebuild, or an empty string.
    """

    uuids: CollectionUuids
    bound: CollectionUuids | None
    rebuilding: str
    stubs: Sequence[Document]
    markers: Sequence[Document]

    @property
    def trimmed(self) -> list[Document]:
        """The records (stubs) of the groups of documents that are currently absent from MongoDB."""
        return [stub for stub in self.stubs if stub["state"] == TRIMMED and "recalled_at" not in stub]

    @property
    def is_replaced(self) -> bool:
        """Whether the collection was dropped or restored since the gateway last recorded its UUID."""
        return self.bound is not None and self.bound.documents != self.uuids.documents

    @property
    def has_own_markers(self) -> bool:
        """Whether the collection and its archive records (markers) were restored together, or neither was."""
        if self.bound is None or self.rebuilding == WRITING_MARKERS:
            return False
        return self.is_replaced == (self.bound.markers != self.uuids.markers)

    @property
    def needed_markers(self) -> list[Document]:
        """The application database's records (markers) of the groups of documents that should be archived.

        A restored dump may predate the return of some documents, so after a restore all of its markers count.
        """
        return [marker for marker in self.markers if self.is_replaced or not marker.get("recalled")]


@dataclass(frozen=True, slots=True)
class StubMismatch:
    """The reason why a collection does not match the records of its archived documents, and so cannot be served.

    `stub_ids` identifies the records that disagree. Moving documents concurrently can cause that for a moment, so the
    caller should compare those records again.
    """

    cause: str
    stub_ids: Set[Hashable] = field(default_factory=frozenset)


def find_mismatch(evidence: CollectionEvidence, recorded: RecordedIdentity | None) -> StubMismatch | None:
    """Return why a collection does not match the records of its archived documents, or None if it matches.

    The gateway's records (stubs) are compared with those in the application's database (markers). If that database has
    no header for the collection, the UUIDs recorded in the stubs and in Tiering's metadata are checked too.
    """
    if evidence.rebuilding:
        return StubMismatch("a rebuild of the gateway's records for this collection has not finished")
    uuids = evidence.uuids
    bound = evidence.bound
    replaced_alone = StubMismatch(
        f"the collection was dropped or restored directly on MongoDB, without the gateway's database {STATE_DATABASE}"
    )

    # A stub's `origin` has the UUIDs from when it was written. These stubs are still in their original collection.
    unrestored_stubs = [stub for stub in evidence.trimmed if uuid_text(stub["origin"]["stubs"]) == uuids.stubs]
    if bound is None:
        if any(uuid_text(stub["origin"]["documents"]) != uuids.documents for stub in unrestored_stubs):
            return replaced_alone
        is_complete = recorded and uuids.documents and recorded.complete == uuids.documents
        if recorded and not is_complete and not evidence.trimmed and recorded.stubs != uuids.stubs:
            return StubMismatch(
                "documents were moved out of the collection, but this server has no record of them, either in "
                f"the gateway's database or in {MARKERS}"
            )

    document_counts = {stub["_id"]: stub["count"] for stub in evidence.stubs if stub["state"] != RECALLED}
    orphan_markers = {
        marker["_id"]: marker["count"]
        for marker in evidence.needed_markers
        if marker["_id"] not in document_counts
        or (evidence.is_replaced and document_counts[marker["_id"]] != marker["count"])
    }
    if orphan_markers:
        documents = plural(sum(orphan_markers.values()), "trimmed document")
        return StubMismatch(f"{STATE_DATABASE}.stubs lacks the records of {documents}", orphan_markers.keys())

    # A backup of the whole server reads the stubs first, so it may lack the markers that a later recall removed.
    if bound is None or (evidence.is_replaced and not unrestored_stubs):
        return None
    if evidence.is_replaced and not evidence.has_own_markers:
        return replaced_alone
    if unmarked := {stub["_id"] for stub in evidence.trimmed} - {marker["_id"] for marker in evidence.markers}:
        return StubMismatch(
            f"the collection is from a different point in time than {plural(len(unmarked), 'record')} of moved "
            f"documents in {STATE_DATABASE}",
            unmarked,
        )
    return None


def uuid_text(uuid: bytes | None) -> str:
    """Return a collection's UUID in hexadecimal, or "" if there is none."""
    return uuid.hex() if uuid else ""


def mismatch_error(operation: str, namespace: str, cause: str) -> errors.PermanentError:
    """Build the error that rejects an operation because a collection's records of archived documents are wrong."""
    return errors.PermanentError(operation, namespace, cause, REBUILD_HINT)
