"""Build and serialise manifests. A manifest lists one group of documents that were moved out of MongoDB.

It identifies each document's saved copy by its key, timestamp, `_id` and save time. One checksum covers the contents of
all the documents.
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import accumulate, pairwise
from typing import NamedTuple

from tiering import errors
from tiering.policy.spans import EPOCH
from tiering.tradingagents.plan.originals import VersionReference
from tiering.upgrade.readers.trading_platform import read_stub_manifest

FORMAT = 2
MASK = "\0"
"""The prefix that marks a value as hashed or removed for privacy. No stored text contains this character."""
MICROSECOND = timedelta(microseconds=1)
_DIGEST_MODULUS = 1 << 128
_OBJECT_ID = re.compile("[0-9a-f]{24}")


class StubMember(NamedTuple):
    """The entry for one document in a list of documents that were moved out of MongoDB.

    Attributes:
        saved: When the document's copy was saved, in microseconds since 1970.
        version: The document's hash, which identifies its copy if `saved` is unknown, and therefore 0.
    """

    key: str
    at: datetime
    id: str
    subject: str | None
    saved: int
    version: str = ""


@dataclass(frozen=True, slots=True)
class Manifest:
    """A list of documents that were moved out of MongoDB together, with a checksum of their contents.

    `digest` is the sum of the documents' hashes, so removing a document only subtracts its hash.
    """

    members: Sequence[StubMember]
    digest: int

    @property
    def name(self) -> str:
        """The name of this list of documents, which is its checksum in hexadecimal."""
        return f"{self.digest:032x}"

    def without(self, refs: Sequence[VersionReference]) -> Manifest:
        """Return a copy without the given documents."""
        ids = {ref.id for ref in refs}
        members = [member for member in self.members if member.id not in ids]
        return Manifest(members, (self.digest - digest_versions(refs)) % _DIGEST_MODULUS)

    def masked(self) -> Manifest:
        """Return a copy in which the keys, `_id`s and user IDs that could identify a person are hashed or removed.

        This copy is what Tiering's metadata database stores.
        """
        members = [
            member._replace(
                key=mask_key(member.key),
                id=member.id if _OBJECT_ID.fullmatch(member.id) and member.id != member.subject else mask_id(member.id),
                subject=None if member.subject is None else MASK,
            )
            for member in self.members
        ]
        return Manifest(members, self.digest)


def digest_versions(refs: Iterable[VersionReference]) -> int:
    """Return the sum of the given document versions' hashes, a checksum that does not depend on their order."""
    return sum(int(ref.version, 16) for ref in refs) % _DIGEST_MODULUS


def build_manifest(refs: Sequence[VersionReference], saved: Mapping[VersionReference, int]) -> Manifest:
    """Build the list (manifest) of a group of archived documents from references to their saved copies.

    Each copy is identified by its save time in `saved` or, if it has none, by its hash.
    """
    members = [
        StubMember(ref.key, ref.at, ref.id, ref.subject, saved.get(ref, 0), "" if ref in saved else ref.version)
        for ref in refs
    ]
    return Manifest(members, digest_versions(refs))


def mask_key(key: str) -> str:
    """Hash a document's grouping key, such as a stock code, so that it can be stored without identifying anyone.

    The hash only narrows a search, so collisions are harmless.
    """
    return MASK + hashlib.blake2b(key.encode(), digest_size=2).hexdigest()


def mask_id(identity: str) -> str:
    """Hash a document's `_id`, so that it can be stored without identifying a person."""
    return MASK + hashlib.blake2b(identity.encode(), digest_size=8).hexdigest()


def pack_manifest(manifest: Manifest) -> bytes:
    """Serialise a list of archived documents as a format byte, a 16-byte checksum and compressed JSON columns.

    Times and ObjectIds are delta-encoded, because their differences repeat and so compress well.
    """
    keys, times, ids, subjects, saved, versions = zip(*manifest.members, strict=True)
    columns = (
        keys,
        _differences((at - EPOCH) // MICROSECOND for at in times),
        _differences(int(text, 16) for text in ids) if all(map(_OBJECT_ID.fullmatch, ids)) else ids,
        subjects,
        _differences(saved),
        versions,
    )
    text = json.dumps(columns, separators=(",", ":"))
    return bytes([FORMAT]) + manifest.digest.to_bytes(16) + zlib.compress(text.encode())


def unpack_manifest(packed: bytes) -> Manifest:
    """Deserialise a list of archived documents from `pack_manifest`, or raise CorruptCopy if it is unreadable."""
    try:
        if packed[0] != FORMAT:
            raise ValueError(f"the format number {packed[0]} is unknown")
        keys, times, ids, subjects, saved, versions = json.loads(zlib.decompress(packed[17:]))
    except (IndexError, ValueError, zlib.error) as exc:
        hint = (
            "The gateway's list of moved documents is damaged, or a later release of Tiering wrote it. Check that "
            "all Tiering processes run the same release."
        )
        raise errors.CorruptCopy("read", "the manifest of a stub", str(exc), hint) from exc
    if isinstance(ids[0], int):
        ids = [f"{number:024x}" for number in accumulate(ids)]
    times = [EPOCH + micros * MICROSECOND for micros in accumulate(times)]
    members = list(map(StubMember, keys, times, ids, subjects, accumulate(saved), versions, strict=False))
    return Manifest(members, int.from_bytes(packed[1:17]))


def pack_refs(refs: Iterable[VersionReference]) -> bytes:
    """Serialise references to saved documents as compressed JSON.

    The gateway keeps these references while it deletes the documents.
    """
    columns = zip(*((ref.key, ref.at.isoformat(), *ref[2:]) for ref in refs), strict=True)
    return zlib.compress(json.dumps(list(columns)).encode(), 1)


def unpack_refs(packed: bytes) -> list[VersionReference]:
    """Deserialise the result of `pack_refs`."""
    rows = zip(*json.loads(zlib.decompress(packed)), strict=True)
    return [VersionReference(key, datetime.fromisoformat(at), *rest) for key, at, *rest in rows]


def manifest_of(stub: Mapping[str, bytes]) -> Manifest:
    """Return the list of archived documents from a gateway record (a stub).

    The record must have been read with its fields `manifest` and `refs`.
    """
    return read_stub_manifest(stub, unpack_manifest, lambda refs: build_manifest(unpack_refs(refs), {}))


def _differences(numbers: Iterable[int]) -> list[int]:
    return [number - previous for previous, number in pairwise((0, *numbers))]
