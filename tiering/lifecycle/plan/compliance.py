"""The record types for legal holds and erasures that are kept outside the database, and how to interpret them.

Records are only ever added, and their meaning does not depend on their order. The union of any copies is therefore a
valid state, and a restored copy cannot undo a later record (docs/decisions/0034-compliance-records.md).
"""

from __future__ import annotations

import hashlib
import hmac
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import lru_cache
from operator import attrgetter
from typing import Any, ClassVar

from tiering.model import Dataset
from tiering.model.subjects import COLLATED_PREFIX, PARENT_KEY_PREFIX, IdType, TypedId, simpler_spellings

COMPLIANCE_PREFIX = "compliance/"
"""The key prefix under which records of legal holds and erasures are stored. These records are never deleted."""

Subject = tuple[str, datetime | None]
"""The target of a hold: a dataset name, and the start of a time range or None for the whole dataset."""


@dataclass(frozen=True, slots=True)
class HoldChange:
    """A record, kept outside the database, that a legal hold was placed or lifted.

    Attributes:
        placed_at: When the hold was placed, which also identifies it. None if this record only lifts a hold.
        ends: The `placed_at` times of the holds that this record lifts or replaces. This field orders the records.
        range_end: The end of the held time range. None if it could not be looked up yet.
    """

    KIND: ClassVar[str] = "holds"
    dataset: str
    begin: datetime | None
    placed_at: datetime | None
    reason: str
    actor: str
    ends: tuple[datetime, ...] = ()
    range_end: datetime | None = None


@dataclass(frozen=True, slots=True)
class ErasureRequest:
    """A record, kept outside the database, that a person's data was erased.

    `subject_hash` and `opened_at` identify the erasure's row in Tiering's metadata tables.

    Attributes:
        salt: The key with which the person's ID was hashed to `subject_hash`, in hex.
        until: The erasure covers the person's rows that are dated up to this time.
        later: The times of any erased rows that were dated after `until`.
        backup_days: The longest retention of a backup, or 0 if it is not known.
        aliases: Keyed hashes of other forms of the person's ID, such as `7` for `007`.
    """

    KIND: ClassVar[str] = "erasures"
    erasure_id: int
    salt: str
    subject_hash: str
    reason: str
    asked_by: str
    opened_at: datetime
    until: datetime
    later: tuple[datetime, ...] = ()
    backup_days: int = 0
    aliases: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ErasureCertificate:
    """The compliance record that holds the certificate of a finished erasure."""

    KIND: ClassVar[str] = "certificates"
    subject_hash: str
    opened_at: datetime
    certificate: dict[str, Any]


@dataclass(frozen=True, slots=True)
class ErasedObjects:
    """A record of the S3 objects that an erasure deletes, so that they are never restored or copied again.

    Attributes:
        successors: Maps each deleted key to the key of the file that replaces it. The value is "" if no rows remain,
            and None if there is no single replacement, as for Iceberg manifests.
    """

    KIND: ClassVar[str] = "objects"
    subject_hash: str
    successors: dict[str, str | None]


def holds_in_force(changes: Sequence[HoldChange]) -> dict[Subject, list[HoldChange]]:
    """Return the holds that no record has lifted or replaced, grouped by their target.

    A target can have several holds if they were placed independently of each other.
    """
    ended_holds = {(change.dataset, change.begin, at) for change in changes for at in change.ends}
    in_force = defaultdict[Subject, list[HoldChange]](list)
    for change in changes:
        if change.placed_at and (change.dataset, change.begin, change.placed_at) not in ended_holds:
            in_force[change.dataset, change.begin].append(change)
    return dict(in_force)


def held_until(placements: Iterable[HoldChange]) -> datetime | None:
    """Return the latest end of the time ranges under these legal holds, or None if no hold records an end."""
    return max((placement.range_end for placement in placements if placement.range_end), default=None)


def combine_holds(placements: Sequence[HoldChange]) -> HoldChange:
    """Return the first of several legal holds on one target, with the reasons of all and the longest range."""
    placements = sorted(placements, key=attrgetter("placed_at"))  # the records are listed in the order of their hashes
    reasons = dict.fromkeys(placement.reason for placement in placements)
    return replace(placements[0], reason="; ".join(reasons), range_end=held_until(placements))


def successors_of(records: Iterable[ErasedObjects]) -> dict[str, str | None]:
    """Map each S3 key that an erasure deleted to its final replacement, following the chain through later erasures.

    The value is "" if no rows remain, and None if there is no single replacement.
    """
    successors: dict[str, str | None] = {}
    for record in records:
        # Records come in any order, so None must not overwrite a known successor.
        successors |= {key: successor for key, successor in record.successors.items() if successors.get(key) is None}

    # A later erasure may have replaced the successor too. `seen_keys` ends the walk if the records form a cycle.
    final_successors = {}
    for key, successor in successors.items():
        seen_keys = {key}
        last_key = successor
        while last_key and last_key in successors and last_key not in seen_keys:
            seen_keys.add(last_key)
            last_key = successors[last_key]
        final_successors[key] = last_key
    return final_successors


def subject_path(dataset: Dataset) -> str:
    """Return the column, or the path of the document field, that identifies the person."""
    return next((field.path for field in dataset.fields if field.name == dataset.subject), dataset.subject)


def keyed_hash(salt: bytes, name: str) -> str:
    """Return the HMAC of a person's ID, which erasure records store instead of the ID itself."""
    return hmac.digest(salt, name.encode("utf-8", "surrogatepass"), "sha256").hex()


def hash_aliases(salt: bytes, name: str, ids: Iterable[TypedId]) -> tuple[str, ...]:
    """Hash the other forms of a person's ID, which the hash of `name` would not match.

    For example, the ID `007` is also the integer 7.
    """
    aliases = (typed_id for typed_id in ids if typed_id.text != name or not _may_be_name(typed_id))
    return tuple(sorted(_hash_alias(salt, typed_id) for typed_id in aliases))


def _hash_alias(salt: bytes, typed_id: TypedId) -> str:
    return keyed_hash(salt, f"{typed_id.space}\0{typed_id.text}")


def _may_be_name(typed_id: TypedId) -> bool:
    return typed_id.space != IdType.UNSUPPORTED and not typed_id.space.startswith(PARENT_KEY_PREFIX)


@dataclass(frozen=True, slots=True)
class ErasedSubject:
    """Which rows of one person are erased, by time, combining all erasures of that person. `first` is the earliest
    request.
    """

    first: ErasureRequest
    until: datetime
    later: frozenset[datetime]

    @classmethod
    def of(cls, requests: Sequence[ErasureRequest]) -> ErasedSubject:
        """Combine all erasure requests for one person."""
        first = min(requests, key=lambda request: (request.erasure_id, request.opened_at))
        later = frozenset(at for request in requests for at in request.later)
        return cls(first, max(request.until for request in requests), later)

    @property
    def last(self) -> datetime:
        """The latest time of any row that these erasures cover."""
        return max((self.until, *self.later))

    def covers(self, at: datetime | None) -> bool:
        """Return whether the erasure applies to the person's row with the time `at`.

        The erasure always applies to a row that has no time.
        """
        return at is None or at <= self.until or at in self.later


class ErasureRegistry:
    """Recognizes erased people by their keyed hashes.

    A new erasure reuses a known salt, so checking a value takes one hash computation for each distinct salt, however
    many people were erased.
    """

    def __init__(self, requests: Iterable[ErasureRequest]) -> None:
        self.requests = sorted(requests, key=lambda request: (request.erasure_id, request.opened_at))
        self._by_hash: Mapping[str, list[ErasureRequest]] = defaultdict(list)
        self._hashes_by_alias: Mapping[str, set[str]] = defaultdict(set)
        for request in self.requests:
            self._by_hash[request.subject_hash].append(request)
            for alias in request.aliases:
                self._hashes_by_alias[alias].add(request.subject_hash)
        distinct_salts = dict.fromkeys(request.salt for request in self.requests)
        self._salts = [bytes.fromhex(salt) for salt in distinct_salts]
        self.find = lru_cache(1 << 16)(self._find)
        self.recognize = lru_cache(1 << 16)(self._recognize)

    def _find(self, name: str) -> ErasedSubject | None:
        requests = [request for salt in self._salts for request in self._by_hash.get(keyed_hash(salt, name), ())]
        return ErasedSubject.of(requests) if requests else None

    def _recognize(self, stored: TypedId) -> list[tuple[ErasedSubject, TypedId]]:
        """List the erased people whom a value in a person ID column may identify, each with the form of the ID that
        matched.

        The matched ID certainly belongs to that person. If its type is `TEXT`, it is the ID that was given for the
        erasure. Under a special collation, it can be a simpler spelling of the value, and only the database can tell
        whether the two are equal.
        """
        matches = []
        for text in simpler_spellings(stored.text) if stored.space.startswith(COLLATED_PREFIX) else [stored.text]:
            if _may_be_name(stored) and (subject := self.find(text)):
                matches.append((subject, TypedId(IdType.TEXT, text)))
            typed_id = TypedId(stored.space, text)
            for salt in () if stored.space == IdType.TEXT else self._salts:
                subject_hashes = self._hashes_by_alias.get(_hash_alias(salt, typed_id), ())
                matches += [(ErasedSubject.of(self._by_hash[known]), typed_id) for known in subject_hashes]
        return matches

    def covers(self, name: str, at: datetime | None) -> bool:
        """Return whether a row with this person ID and timestamp falls under an erasure."""
        subject = self.find(name)
        return subject is not None and subject.covers(at)

    @property
    def digest(self) -> str:
        """A hash of which people and times the erasures cover. Repeating an erasure does not change it."""
        covered_times = set()
        for request in self.requests:
            for at in (request.until, *request.later):
                covered_times.add((request.subject_hash, at.timestamp()))
        return hashlib.sha256(repr(sorted(covered_times)).encode()).hexdigest()
