"""Save hashes of the audit trail ("anchors") on S3 and check them, so that tampering with the trail can be detected.

The hashes also stop matching when the metadata database is restored from a backup. To tell a restore from tampering,
each anchor names a numbered marker (marks.py) that Tiering wrote to the database after the hashed audit record. If the
database still has that marker, it must also have the record, so a mismatch means tampering. A restore explains the
mismatch only if the marker is missing too.
"""

from __future__ import annotations

import hashlib
import io
import json
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.plan.audit import ANCHOR_PREFIX, AnchorAcceptance, ChainAnchor, parse_anchor_key
from tiering.model.marks import Mark
from tiering.stores.ledger import marks as mark_ledger
from tiering.stores.ledger.audit import list_abandoned_anchors
from tiering.stores.ledger.units import append_audit
from tiering.stores.limits import fetch_bytes, parse_json
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import Postgres

SETTLE_ACTION = "settle"
"""The action name of the audit record that is written when `tiering reconcile` finishes."""

_BYTES_MAX = 1 << 16


def write_anchor(
    objects: Bucket, anchor: ChainAnchor, mark: Mark, now: datetime, locked_until: datetime | None
) -> None:
    """Save a hash of the audit trail on S3. Raise AlreadyExists if the bucket already has it."""
    document = {"position": anchor.position, "sha256": anchor.digest, "noted_at": now.isoformat()}
    data = json.dumps(document | {"mark": mark.number, "token": mark.token}).encode()
    digest = hashlib.sha256(data).hexdigest()
    objects.put_new(anchor.key, io.BytesIO(data), len(data), digest, locked_until=locked_until)


def list_anchors(objects: Bucket) -> dict[ChainAnchor, datetime]:
    """List the audit trail hashes that are saved on S3, with the time when each was stored.

    This includes hashes that are hidden by a delete marker, which Object Lock does not prevent.
    """
    versions = (version for version in objects.versions(ANCHOR_PREFIX) if not version.is_delete_marker)
    return {anchor: version.modified_at for version in versions if (anchor := parse_anchor_key(version.key))}


def find_unmatched(database: Postgres, anchors: Sequence[ChainAnchor]) -> dict[ChainAnchor, datetime | None]:
    """Return the saved hashes that do not match the audit trail.

    Each maps to the time of the audit record that is now at its position, or to None if there is no such record.
    """
    links = mark_ledger.chain_links(database, [anchor.position for anchor in anchors]) if anchors else {}
    links_by_anchor = {anchor: links.get(anchor.position, ("", None)) for anchor in anchors}
    return {anchor: at for anchor, (digest, at) in links_by_anchor.items() if digest != anchor.digest}


def find_abandoned(stores: Stores, *, went_back: bool) -> list[ChainAnchor]:
    """List the saved audit hashes that mismatch because the metadata database was restored, and are not reconciled yet.

    A hash whose restore detection marker cannot be read, as behind a delete marker, is listed if a restore is known
    (`went_back`), and the audit record at its position is missing or newer than the hash.
    """
    accepted_anchors = {anchor for acceptance in read_acceptances(stores.warm) for anchor in acceptance.anchors}
    stored_at = list_anchors(stores.objects)
    abandoned_anchors = []
    for anchor, linked_at in find_unmatched(stores.warm, sorted(stored_at.keys() - accepted_anchors)).items():
        if mark := _read_mark(stores.objects, anchor):
            # If the ledger has the mark but not the link, the chain was edited, and the anchor must go on showing that.
            is_explained = mark.token not in mark_ledger.known_tokens(stores.warm, [mark])
        else:
            is_explained = went_back and (linked_at is None or linked_at >= stored_at[anchor])
        if is_explained:
            abandoned_anchors.append(anchor)
    return abandoned_anchors


def _read_mark(objects: Bucket, anchor: ChainAnchor) -> Mark | None:
    try:
        document = parse_json(fetch_bytes(objects, anchor.key, _BYTES_MAX), "read", anchor.key)
        return Mark(int(document["mark"]), str(document["token"]))
    except errors.NotFound, errors.CorruptCopy, KeyError, TypeError, ValueError:
        return None


def accept_abandoned(
    connection: Connection, actor: str, divergences: Sequence[str], anchors: Sequence[ChainAnchor]
) -> None:
    """Write the audit record that ends `tiering reconcile`, listing the saved audit hashes that a restore has
    invalidated.
    """
    details = {"divergences": list(divergences), "abandoned_anchors": [anchor.key for anchor in anchors]}
    append_audit(connection, actor, SETTLE_ACTION, "", None, details)


def read_acceptances(database: Postgres) -> list[AnchorAcceptance]:
    """Read the audit records in which `tiering reconcile` accepted that a restore invalidated some saved audit
    hashes.
    """
    with database.transaction("read", "the audit trail's reconciliations", read_only=True) as connection:
        rows = list_abandoned_anchors(connection, SETTLE_ACTION)
    acceptances = []
    for audit_id, actor, at, keys in rows:
        if anchors := _parse_anchors(keys):
            acceptances.append(AnchorAcceptance(audit_id, actor, at, anchors))
    return acceptances


def _parse_anchors(keys: Sequence[Any]) -> tuple[ChainAnchor, ...]:
    return tuple(sorted(anchor for key in keys if (anchor := parse_anchor_key(str(key)))))
