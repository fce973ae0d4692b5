"""Recompute the audit trail's hash chain, and report where it is broken.

Each entry's hash covers the previous hash and the audit row's content, as in tiering/sql/ledger.sql. An *anchor* is a
copy of the newest hash that was saved outside the database. Only anchors can reveal that the chain was truncated or
recomputed.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime

from tiering.model.text import format_time

ANCHOR_PREFIX = "audit/head/"

_ANCHOR = re.compile(re.escape(ANCHOR_PREFIX) + r"(\d{20})-([0-9a-f]{64})\.json")


@dataclass(frozen=True, slots=True)
class ChainLink:
    """One entry in the audit trail's hash chain, with the audit row that it covers.

    Attributes:
        position: the entry's position in the chain, starting at 1. It is None for an audit row that is not in the
            chain.
        content: the audit row's canonical text, or None if the row was deleted.
    """

    position: int | None
    audit_id: int
    content: str | None
    digest: bytes = b""


@dataclass(frozen=True, slots=True, order=True)
class ChainAnchor:
    """The position and hash of an entry in the audit trail, saved on S3 so that later tampering can be detected."""

    position: int
    digest: str

    @property
    def key(self) -> str:
        """The S3 key under which this audit trail hash is saved. The key contains both the position and the hash."""
        return f"{ANCHOR_PREFIX}{self.position:020d}-{self.digest}.json"


@dataclass(frozen=True, slots=True)
class AnchorAcceptance:
    """An audit record in which `tiering reconcile` accepted that some saved audit hashes mismatch because of a
    restore.
    """

    audit_id: int
    actor: str
    at: datetime
    anchors: tuple[ChainAnchor, ...]

    def describe(self, others: Iterable[ChainAnchor]) -> str:
        """Describe who accepted the restore, and which entries of the audit trail the restore may have changed.

        Those entries begin after the last earlier hash in `others`, the saved hashes that are still valid.
        """
        earlier_positions = [other.position for other in others if other.position < self.anchors[0].position]
        first_position = max(earlier_positions, default=0) + 1
        return (
            f"{self.actor} accepted a restore at {format_time(self.at)}: "
            f"links {first_position} to {self.anchors[-1].position} may differ from those of the abandoned history"
        )


@dataclass(frozen=True, slots=True)
class ChainBreak:
    """A place where the audit trail's hash chain is broken, with a description of the problem."""

    subject: str
    text: str


def parse_anchor_key(key: str) -> ChainAnchor | None:
    """Parse the S3 key of a saved audit trail hash. Return None if the key has another form."""
    match = _ANCHOR.fullmatch(key)
    return ChainAnchor(int(match[1]), match[2]) if match else None


def next_link_hash(previous_hash: bytes, content: str) -> bytes:
    """Compute the hash of the next audit trail entry from the previous entry's hash and the new entry's content."""
    return hashlib.sha256(previous_hash + content.encode()).digest()


def find_breaks(links: Iterable[ChainLink], anchors: Iterable[ChainAnchor]) -> Iterator[ChainBreak]:
    """Yield every place where the audit trail's hash chain is broken or differs from the hashes saved on S3, in order.

    Audit rows that have no entry in the chain must come last in `links`.
    """
    anchor_digests: dict[int, set[str]] = {}
    for anchor in anchors:
        anchor_digests.setdefault(anchor.position, set()).add(anchor.digest)
    previous_hash = b""
    last_position = 0
    for link in links:
        row = f"audit row {link.audit_id}"
        if link.position is None:
            yield ChainBreak(
                row,
                "this row has no link in the chain of audit hashes: the trigger was bypassed, or the link was deleted",
            )
            continue
        if link.position != last_position + 1:
            yield ChainBreak(
                f"audit link {last_position + 1}", f"the chain continues at link {link.position}: links were deleted"
            )
        elif link.content is None:
            yield ChainBreak(row, f"link {link.position} of the hash chain refers to this row, but the row is gone")
        elif next_link_hash(previous_hash, link.content) != link.digest:
            yield ChainBreak(row, f"the row's content or its position does not match the hash of link {link.position}")
        anchored_digests = anchor_digests.pop(link.position, set())
        if any(digest != link.digest.hex() for digest in anchored_digests):
            yield ChainBreak(
                row,
                f"link {link.position} differs from its anchor (the copy of its hash in the bucket): the "
                "chain was rewritten",
            )
        # Continuing from the stored hash reports an edited row once, instead of at every later link.
        previous_hash = link.digest
        last_position = link.position
    if anchor_digests:
        last_anchor = f"an anchor at link {max(anchor_digests)}"
        text = f"the chain ends at link {last_position}, but the bucket has {last_anchor}: it was truncated"
        yield ChainBreak(f"audit link {last_position + 1}", text)
