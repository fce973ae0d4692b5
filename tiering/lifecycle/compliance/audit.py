"""Detect changes to the audit trail by comparing its hash chain with hashes stored on S3 ("anchors")."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from itertools import islice

from tiering import errors
from tiering.lifecycle.integrity import anchors, marks
from tiering.lifecycle.plan import audit as chain
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.model import Span
from tiering.policy.spans import add_span
from tiering.stores.ledger import audit
from tiering.stores.opening import Stores

FINDINGS_MAX = 10
"""The most breaks in the chain that are reported. Later breaks may be consequences of the first."""

ANCHOR_LOCK_PERIOD = Span(months=12)
"""How long S3 Object Lock protects a saved hash of the audit trail, if the bucket supports Object Lock."""


def anchor_head(stores: Stores, now: datetime) -> chain.ChainAnchor | None:
    """Save the audit trail's newest hash on S3, so that later tampering can be detected. Return None if the trail is
    empty.

    This also advances the counters that detect restores. If S3 is unavailable or a restore has been detected, a later
    run saves the hash.
    """
    head = audit.read_chain_head(stores.warm)
    if head is None:
        return None
    position, digest, clock = head
    anchor = chain.ChainAnchor(position, digest)
    # Without object lock, only the bucket's access policy protects the anchor.
    locked_until = add_span(max(now, clock), ANCHOR_LOCK_PERIOD) if stores.objects.is_lockable() else None
    # The mark is made after the head was read, so any ledger that has the mark also has the link.
    if mark := marks.advance_marks(stores):
        with suppress(errors.AlreadyExists, errors.TransientError):
            anchors.write_anchor(stores.objects, anchor, mark, now, locked_until)
    return anchor


def check_chain(stores: Stores, *, went_back: bool = False) -> list[FsckFinding]:
    """Verify the audit trail's hash chain against the hashes saved on S3, and return the problems, earliest first.

    A mismatch that a database restore caused does not count as tampering. It is reported as an unreconciled restore
    until `tiering reconcile` accepts it, and as a note afterwards. `went_back` says that the metadata database is known
    to have been restored.
    """
    valid_anchors = set(anchors.list_anchors(stores.objects))
    abandoned = anchors.find_abandoned(stores, went_back=went_back)
    acceptances = anchors.read_acceptances(stores.warm)
    valid_anchors.difference_update(abandoned, *(acceptance.anchors for acceptance in acceptances))
    breaks = chain.find_breaks((chain.ChainLink(*link) for link in audit.read_chain_links(stores.warm)), valid_anchors)
    findings = [
        FsckFinding(FindingCode.BROKEN_CHAIN, chain_break.subject, chain_break.text)
        for chain_break in islice(breaks, FINDINGS_MAX)
    ]
    if abandoned:
        text = f"the lake stores a hash of audit link {abandoned[-1].position} from a history that a restore abandoned"
        findings.append(FsckFinding(FindingCode.DIVERGED, "audit trail", text))
    for acceptance in acceptances:
        subject = f"audit row {acceptance.audit_id}"
        findings.append(FsckFinding(FindingCode.RESTORED_CHAIN, subject, acceptance.describe(valid_anchors)))
    return findings
