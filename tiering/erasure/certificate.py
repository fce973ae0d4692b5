"""Record the start of a person's erasure, and issue the erasure certificate at the end.

Both records are written outside the database first, and then to Tiering's metadata tables.
"""

from __future__ import annotations

import hashlib
import io
import json
import logging
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import datetime, timedelta
from typing import Any

from tiering import errors
from tiering.erasure.plan import OUT_OF_REACH, OutstandingPlace, RunningErasure, certificate_text
from tiering.lifecycle.compliance import add_compliance_records, anchor_head, read_compliance_records
from tiering.lifecycle.plan import ErasureCertificate, ErasureRegistry, ErasureRequest
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.compliance import ErasureRow, erasure_rows, server_time
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

CERTIFICATE_PREFIX = "erasure/"


def salts_for(registry: ErasureRegistry, names: Sequence[str]) -> list[bytes]:
    """Return the salt with which to hash each person's ID.

    A person who was erased before keeps the earlier salt. Everybody else gets one shared salt.
    """
    # With a shared salt, a search hashes each subject value once instead of once for each erasure.
    shared_salt = registry.requests[0].salt if registry.requests else secrets.token_hex(32)
    return [bytes.fromhex(subject.first.salt if subject else shared_salt) for subject in map(registry.find, names)]


def open_erasure(stores: Stores, request: ErasureRequest) -> RunningErasure:
    """Record a request to erase a person, or resume that person's unfinished erasure.

    This function sets the request's id and start time.
    """
    rows = [row for row in erasure_rows(stores.warm) if row.subject_hash == request.subject_hash]
    if row := next((row for row in rows if row.closed_at is None), None):
        request = replace(
            request, erasure_id=row.erasure_id, opened_at=row.opened_at, reason=row.reason, asked_by=row.asked_by
        )
    else:
        request = replace(
            request, erasure_id=erasure_ledger.next_erasure_id(stores.warm), opened_at=server_time(stores.warm)
        )

    # The compliance record goes first, because the ledger's row can be rebuilt from it after a crash or restore.
    add_compliance_records(stores, [request], requires_lake=True)
    if row is None:
        erasure_ledger.put_erasure(stores.warm, _open_row(request), request.asked_by, "erase-begun")
    first_id = next((row.erasure_id for row in rows if row.closed_at), None)
    return RunningErasure(request, first_id)


def issue_certificate(
    stores: Stores,
    erasure: RunningErasure,
    proof: Mapping[str, Any],
    outstanding: Sequence[OutstandingPlace],
    now: datetime,
    actor: str,
    *,
    stays_open: bool = False,
    was_found: bool = False,
) -> dict[str, Any]:
    """Write an erasure's certificate to S3, add its hash to the audit trail, and return the certificate.

    The result includes the certificate's location and hash. Set `was_found` if an earlier certificate of the same
    erasure reported that the person's data was found.
    """
    request = erasure.request
    places = _to_json_types(erasure_ledger.list_places(stores.warm, erasure.erasure_id))
    closed_at = max(server_time(stores.warm), request.opened_at)
    is_kept = any(place["state"] != "ERASED" for place in places)
    has_rows = any(place["row_count"] for place in places)
    certificate = {
        "erasure_id": erasure.erasure_id,
        "follows": erasure.follows,
        "subject_hash": request.subject_hash,
        "asked_by": request.asked_by,
        "reason": request.reason,
        "opened_at": request.opened_at.isoformat(),
        "closed_at": closed_at.isoformat(),
        "complete": not (stays_open or is_kept or proof["hits"] or outstanding),
        "found": has_rows or bool(proof["hits"]) or was_found,
        "places": places,
        "proof": _to_json_types(proof),
        "outstanding": [asdict(place) for place in outstanding],
        "out_of_reach": list(OUT_OF_REACH),
        "backups_until": f"{closed_at + timedelta(request.backup_days):%Y-%m-%d}" if request.backup_days else None,
    }
    certificate["text"] = certificate_text(certificate, is_one_database=stores.is_one_database)

    data = json.dumps(certificate, sort_keys=True, ensure_ascii=False).encode()
    sha256 = hashlib.sha256(data).hexdigest()
    key = f"{CERTIFICATE_PREFIX}{erasure.erasure_id:08d}-{sha256[:16]}.json"
    with suppress(errors.AlreadyExists):
        stores.objects.put_new(key, io.BytesIO(data), len(data), sha256)

    if stays_open:
        with stores.warm.transaction("note", "erasure") as connection:
            append_audit(
                connection, actor, "erase-unfinished", "", None, {"erasure": erasure.erasure_id, "sha256": sha256}
            )
    else:
        add_compliance_records(stores, [ErasureCertificate(request.subject_hash, request.opened_at, certificate)])
        erasure_ledger.close_erasure(stores.warm, erasure.erasure_id, certificate, sha256, actor)
    anchor_head(stores, now)
    log.info("erased erasure=%d places=%d hits=%d", erasure.erasure_id, len(places), len(proof["hits"]))
    return certificate | {"object": stores.location(key), "sha256": sha256}


def restore_erasure_rows(stores: Stores, registry: ErasureRegistry, actor: str, *, dry_run: bool = False) -> list[str]:
    """Recreate the erasure records that a restore has removed from Tiering's metadata database.

    The requests and certificates are taken from their copies outside the database. Return a message for each erasure.
    """
    # A restored ledger issues the same ids again, so an erasure is identified by its person and its start.
    rows = {(row.subject_hash, row.opened_at): row for row in erasure_rows(stores.warm)}
    requests = {(request.subject_hash, request.opened_at): request for request in registry.requests}
    unclosed_keys = [key for key in requests if key not in rows or rows[key].closed_at is None]
    records: Sequence[ErasureCertificate] = []
    if unclosed_keys:
        records = read_compliance_records(stores, ErasureCertificate, is_synchronized=not dry_run)
    certificates = {(record.subject_hash, record.opened_at): record.certificate for record in records}
    lost_keys = [key for key in unclosed_keys if key not in rows or key in certificates]

    for key in [] if dry_run else lost_keys:
        row = rows.get(key)
        if row:
            erasure_id = row.erasure_id
        else:
            erasure_id = erasure_ledger.put_erasure(stores.warm, _open_row(requests[key]), actor, "erase-restored")
        if certificate := certificates.get(key):
            data = json.dumps(certificate, sort_keys=True, ensure_ascii=False).encode()
            erasure_ledger.restore_places(stores.warm, erasure_id, certificate["places"])
            erasure_ledger.close_erasure(stores.warm, erasure_id, certificate, hashlib.sha256(data).hexdigest(), actor)
    return [f"Erasure {requests[key].erasure_id} is recorded in the ledger again." for key in lost_keys]


def _to_json_types(value: Any) -> Any:
    return json.loads(json.dumps(value, default=str))


def _open_row(request: ErasureRequest) -> ErasureRow:
    return ErasureRow(
        request.erasure_id,
        request.salt,
        request.subject_hash,
        request.reason,
        request.asked_by,
        request.opened_at,
        closed_at=None,
    )
