"""Cross-check the three places that record which documents were moved out of MongoDB.

The three places are the gateway's database (whose records are called stubs), the application's database (markers) and
Tiering's metadata database. This module also brings the records in the metadata database up to date.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from tiering.tradingagents.stubs.plan.comparison import (
    CollectionEvidence,
    RecordedIdentity,
    find_mismatch,
    mismatch_error,
)
from tiering.tradingagents.stubs.plan.manifest import manifest_of
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ABSENT, ServerStubs

_READINGS = 3
_STUBS_AT_ONCE = 200


def compare_collection(
    stubs: ServerStubs, namespace: str, recorded: RecordedIdentity | None
) -> tuple[CollectionEvidence, str]:
    """Check that a collection matches its records of archived documents, and return (state read, problem or "").

    The reads are not a snapshot, so a valid record can look wrong once while its documents are being archived, and once
    while they are being restored. It counts as wrong only if three consecutive readings agree.
    """
    suspects = None
    for _ in range(_READINGS):
        evidence = stubs.evidence(namespace)
        if (mismatch := find_mismatch(evidence, recorded)) is None:
            return evidence, ""
        cause = mismatch.cause
        if not mismatch.stub_ids:
            break
        suspects = mismatch.stub_ids & (suspects or mismatch.stub_ids)
        if not suspects:
            return evidence, ""
    return evidence, cause


def find_mismatches(stubs: ServerStubs, identities: Mapping[str, RecordedIdentity]) -> dict[str, str]:
    """Map each collection that does not match its records of archived documents to the reason. Nothing is changed."""
    namespaces = sorted({*identities, *stubs.namespaces()})
    causes = {name: compare_collection(stubs, name, identities.get(name))[1] for name in namespaces}
    return {namespace: cause for namespace, cause in causes.items() if cause}


def list_trimmed(stubs: ServerStubs, record: StubRecord, databases: Sequence[str]) -> list[str]:
    """List the collections in `databases` that have archived documents, according to MongoDB or Tiering's metadata."""
    recorded = (namespace for namespace in record.identities() if namespace.partition(".")[0] in databases)
    return sorted({*recorded, *stubs.namespaces(databases)})


def require_matching(
    stubs: ServerStubs, record: StubRecord, operation: str, namespaces: Iterable[str], *, is_dry: bool = False
) -> None:
    """Raise PermanentError if a collection does not match its records of archived documents.

    Otherwise, copy those records to Tiering's metadata database, which can be out of date, for example after a restore.
    """
    identities = record.identities()
    for namespace in namespaces:
        # Read the record before the server. In the other order, a stub that is created in between would be in the
        # record but not in the evidence, and would be recorded as ended.
        recorded_names = set(record.names(namespace))
        evidence, cause = compare_collection(stubs, namespace, identities.get(namespace))
        if cause:
            raise mismatch_error(operation, namespace, cause)

        if not is_dry and (evidence.bound or evidence.trimmed):
            record.put_identity(namespace, evidence.uuids.stubs)
            names = {marker["_id"]: marker["manifest"] for marker in evidence.markers}
            new_ids = [stub["_id"] for stub in evidence.trimmed if names.get(stub["_id"]) not in recorded_names]
            added_names = record_stubs(stubs, record, namespace, new_ids)
            record.end(namespace, recorded_names - added_names - set(names.values()))


def record_stubs(stubs: ServerStubs, record: StubRecord, namespace: str, stub_ids: Sequence[object]) -> set[str]:
    """Copy the given records of archived documents from MongoDB to Tiering's metadata database.

    Return the names of their document lists (manifests).
    """
    names = set[str]()
    for begin in range(0, len(stub_ids), _STUBS_AT_ONCE):
        only = {"_id": {"$in": stub_ids[begin : begin + _STUBS_AT_ONCE]}, **ABSENT}
        part = stubs.find(namespace, only, "manifest", "refs")
        manifests = [(manifest_of(stub), stub["_id"].generation_time) for stub in part]
        record.add(namespace, manifests)
        names.update(manifest.name for manifest, _ in manifests)
    return names
