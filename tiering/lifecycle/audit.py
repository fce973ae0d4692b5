"""Anchor the audit trail's hash chain outside the database, and verify the chain against those anchors."""

from __future__ import annotations

import hashlib
import io
import json
from contextlib import suppress
from datetime import datetime
from itertools import islice

from tiering import errors
from tiering.lifecycle.plan import audit as chain
from tiering.lifecycle.plan.fsck import Code, Finding
from tiering.model import Span
from tiering.policy.spans import add
from tiering.stores.ledger import audit
from tiering.stores.opening import Stores

FINDINGS_MAX = 10
"""The most breaks to report: all after the first may be its consequences."""

ANCHOR_KEPT = Span(months=12)
"""The object lock period of an anchor, if the bucket supports object lock."""


def anchor_head(stores: Stores, now: datetime) -> chain.Anchor | None:
    """Store the chain's head as a small object in the lake bucket, once per head. Return None if the chain is empty.

    Best effort: if the bucket is unavailable, the next run writes the anchor.
    """
    head = audit.head(stores.warm)
    if head is None:
        return None
    position, digest, clock = head
    anchor = chain.Anchor(position, digest)
    # Without object lock, only the bucket's access policy protects the anchor.
    until = add(max(now, clock), ANCHOR_KEPT) if stores.objects.is_lockable() else None
    document = {"position": anchor.position, "sha256": anchor.digest, "noted_at": now.isoformat()}
    data = json.dumps(document).encode()
    with suppress(errors.AlreadyExists, errors.TransientError):
        stores.objects.put_new(
            anchor.key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest(), locked_until=until
        )
    return anchor


def check_chain(stores: Stores) -> list[Finding]:
    """Recompute the whole chain and compare it with every anchor. The earliest break comes first."""
    # List versions, because object lock does not prevent a delete marker from hiding an anchor.
    keys = (version.key for version in stores.objects.versions(chain.ANCHOR_PREFIX) if not version.is_delete_marker)
    anchors = [anchor for anchor in map(chain.anchor_in, keys) if anchor is not None]
    breaks = chain.breaks((chain.Link(*link) for link in audit.links(stores.warm)), anchors)
    return [Finding(Code.BROKEN_CHAIN, found.subject, found.text) for found in islice(breaks, FINDINGS_MAX)]
