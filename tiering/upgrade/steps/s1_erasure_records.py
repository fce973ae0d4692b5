"""Step 1: record outside the ledger the erasures that releases before 0.3.0 only listed in it."""

from __future__ import annotations

from tiering.lifecycle.compliance import (
    add_compliance_records,
    find_unrecorded_requests,
    list_rewrites,
    read_compliance_records,
    synchronize_records,
)
from tiering.lifecycle.plan import ErasedObjects, ErasureCertificate, ErasureRequest
from tiering.stores.ledger.compliance import erasure_certificate
from tiering.stores.opening import Stores


def run(stores: Stores) -> None:
    """Write the request, the certificate and the deleted files of each such erasure as compliance records."""
    if not _list_unrecorded(stores):
        return
    # After the restore of an old ledger, the other locations already have the records.
    synchronize_records(stores)
    records: list[ErasedObjects | ErasureCertificate | ErasureRequest] = []
    for request in _list_unrecorded(stores):
        if certificate := erasure_certificate(stores.warm, request.erasure_id):
            records.append(ErasedObjects(request.subject_hash, list_rewrites(certificate)))
            records.append(ErasureCertificate(request.subject_hash, request.opened_at, certificate))
        # The request goes last, because it marks the erasure as recorded. After a crash before it, all is repeated.
        records.append(request)
    add_compliance_records(stores, records)


def _list_unrecorded(stores: Stores) -> list[ErasureRequest]:
    return find_unrecorded_requests(stores, read_compliance_records(stores, ErasureRequest, is_synchronized=True))
