"""Look up which people have been erased, and which Parquet files those erasures deleted.

The package `tiering.erasure` writes and applies the records that this module reads.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from tiering.lifecycle.compliance import compliance_records
from tiering.lifecycle.plan.compliance import (
    ErasedObjects,
    ErasureCertificate,
    ErasureRegistry,
    ErasureRequest,
    successors_of,
)
from tiering.stores.ledger.compliance import erasure_rows
from tiering.stores.opening import Stores

_DATA_FILE_KEY = re.compile(r"/(lake/[^/]+/(?:year=.+|joined/[^/]+))$")


def read_registry(stores: Stores, *, is_synchronized: bool = False) -> ErasureRegistry:
    """Return the registry that recognizes erased people by their hashed IDs. Read-only."""
    requests = compliance_records.read_compliance_records(stores, ErasureRequest, is_synchronized=is_synchronized)
    return ErasureRegistry([*requests, *find_unrecorded_requests(stores, requests)])


def read_erased_objects(stores: Stores, *, is_synchronized: bool = False) -> dict[str, str | None]:
    """Map the S3 key of each file that an erasure deleted to the key of its replacement, as `ErasedObjects` records
    it.
    """
    return successors_of(
        compliance_records.read_compliance_records(stores, ErasedObjects, is_synchronized=is_synchronized)
    )


def read_certified_rewrites(stores: Stores) -> dict[str, str | None]:
    """Map the S3 key of each file that erasures deleted to the key of the file that has exactly its other rows.

    The value is "" if all of its rows were erased, and None if the file was outdated and so was not rewritten.
    `read_erased_objects` names a time range's current file as the successor of such outdated files too. Only an
    erasure's certificate tells the two apart, so the rewrites of an unfinished erasure are missing here.
    """
    records = []
    for record in compliance_records.read_compliance_records(stores, ErasedObjects):
        emptied: dict[str, str | None] = {key: new for key, new in record.successors.items() if new == ""}
        records.append(ErasedObjects(record.subject_hash, emptied))
    for stored in compliance_records.read_compliance_records(stores, ErasureCertificate):
        records.append(ErasedObjects(stored.subject_hash, list_rewrites(stored.certificate)))
    return successors_of(records)


def find_unrecorded_requests(stores: Stores, requests: Sequence[ErasureRequest]) -> list[ErasureRequest]:
    """Build a request for each erasure that the metadata database lists, but that is missing from `requests`."""
    recorded_keys = {(request.subject_hash, request.opened_at) for request in requests}
    unrecorded_requests = []
    for row in erasure_rows(stores.warm):
        if (row.subject_hash, row.opened_at) in recorded_keys:
            continue
        until = row.closed_at or row.opened_at
        unrecorded_requests.append(
            ErasureRequest(row.erasure_id, row.salt, row.subject_hash, row.reason, row.asked_by, row.opened_at, until)
        )
    return unrecorded_requests


def list_rewrites(certificate: Mapping[str, Any]) -> dict[str, str | None]:
    """Map the S3 key of each file that a certificate lists as erased to the key of its rewrite.

    The value is "" if no rows remained, and None if the file was deleted without being rewritten.
    """
    places = [place for place in certificate["places"] if place["store"] == "lake" and place["state"] == "ERASED"]
    rewrites = {_object_key(place["place"]): _object_key(place["details"].get("new")) for place in places}
    return {key: new for key, new in rewrites.items() if key}


def _object_key(location: str | None) -> str | None:
    """Return the key in an object's URL, wherever the lake was. None and the empty string stay as they are."""
    if data_file := _DATA_FILE_KEY.search(location or ""):
        return data_file[1]
    return location and location.split("/", 3)[-1]
