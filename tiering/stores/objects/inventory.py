"""Compare an S3 bucket with its replica in another region, using listings first and contents only where needed.

This module never copies or deletes objects. `regions/mirror.py` does that.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from itertools import islice

from tiering.errors import InDeepArchive, NotFound
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.ports import Bucket, ObjectStat, ObjectStore

LANES = 8
"""The number of concurrent copies and requests.

Over an 80 ms link, one request at a time could not keep up with ten objects a second.
"""

_UNMATCHED_MAX = 5_000
_BATCH_SIZE = 1_000

StatPair = tuple[ObjectStat | None, ObjectStat | None]


class DifferenceKind(StrEnum):
    """How an S3 object differs between a bucket and its replica in another region."""

    MISSING = "missing"
    DIFFERS = "differs"


@dataclass(frozen=True, slots=True)
class MirrorDifference:
    """An S3 object that is missing or different in another region's replica of the bucket.

    `is_archived` says whether the object must be restored from archive storage before it can be copied.
    """

    key: str
    kind: DifferenceKind
    size_bytes: int
    is_archived: bool = False


def pair_listings(source: Iterable[ObjectStat], target: Iterable[ObjectStat]) -> Iterator[StatPair]:
    """Pair up the entries of two bucket listings by key, using a limited amount of memory.

    An entry without a match is paired with None, and the caller must confirm that the object is really missing. Servers
    list keys in different orders (SeaweedFS by directory, S3 by the whole key), so the match may appear much later.
    """
    # In each of these pairs, index 0 is the source and index 1 the target.
    sides = iter(source), iter(target)
    heads = [next(side, None) for side in sides]
    unmatched: tuple[dict[str, ObjectStat], dict[str, ObjectStat]] = {}, {}
    while heads[0] or heads[1]:
        is_target_next = heads[0] is None or (heads[1] is not None and _sort_key(heads[1]) < _sort_key(heads[0]))
        index = 1 if is_target_next else 0
        stat = heads[index]
        heads[index] = next(sides[index], None)
        assert stat is not None
        if match := unmatched[1 - index].pop(stat.key, None):
            yield (match, stat) if index else (stat, match)
        elif heads[1 - index] is None:
            yield (None, stat) if index else (stat, None)
        else:
            unmatched[index][stat.key] = stat
            if len(unmatched[index]) > _UNMATCHED_MAX:
                oldest = unmatched[index].pop(next(iter(unmatched[index])))
                yield (None, oldest) if index else (oldest, None)
    yield from ((stat, None) for stat in unmatched[0].values())
    yield from ((None, stat) for stat in unmatched[1].values())


def compare_objects(
    source: Bucket | BackupDirectory,
    target: Bucket,
    pairs: Iterable[StatPair],
    settled_before: datetime,
    *,
    read: bool = False,
) -> Iterator[MirrorDifference | None]:
    """Compare objects with their replicas, and yield for each pair how the replica differs.

    None is yielded if the two match, or if the object exists only in the replica.

    Args:
        source: The original bucket or directory.
        target: The bucket that holds the replicas.
        pairs: The output of `pair_listings`.
        settled_before: Objects written after this time are not reported as missing, because they may still be in
            transit.
        read: Whether to download and hash every replica, instead of only those whose listings differ.
    """

    def compare_pair(pair: StatPair) -> MirrorDifference | None:
        original, copy = pair
        if original is None:
            return None
        if copy is None:
            # Listings are not snapshots: the object may have been copied or deleted since, or listed out of order.
            is_missing = (
                original.modified_at < settled_before
                and not object_exists(target, original.key)
                and object_exists(source, original.key)
            )
            if not is_missing:
                return None
            is_archived = original.storage_class in ("GLACIER", "DEEP_ARCHIVE")
            return MirrorDifference(original.key, DifferenceKind.MISSING, original.size, is_archived)
        if original.size == copy.size and (original.etag == copy.etag) and not read:
            return None
        # Equal bytes can have different ETags, for example after a multipart upload or a change of class.
        if original.size == copy.size and has_same_content(original.key):
            return None
        return MirrorDifference(original.key, DifferenceKind.DIFFERS, original.size)

    def has_same_content(key: str) -> bool:
        original = source.stat(key)
        if not read and is_kms_copy(original, target.stat(key)):
            return True
        sha256 = original.sha256
        try:
            return target.digest(key) == (sha256 or source.digest(key))
        except InDeepArchive:  # only the hash that was verified at the upload is available
            return sha256 in ("", target.stat(key).sha256)

    pending_pairs = iter(pairs)
    with ThreadPoolExecutor(LANES, "compare") as pool:
        while batch := list(islice(pending_pairs, _BATCH_SIZE)):
            yield from pool.map(compare_pair, batch)


def is_kms_copy(original: ObjectStat, copy: ObjectStat) -> bool:
    """Return whether two objects have the same size and recorded hash, and at least one uses SSE-KMS.

    With SSE-KMS an ETag is not an MD5, so identical objects can have different ETags.
    """
    has_kms = original.is_kms_encrypted or copy.is_kms_encrypted
    return has_kms and bool(original.sha256) and (original.size, original.sha256) == (copy.size, copy.sha256)


def has_same_hash(source: ObjectStore, target: ObjectStore, key: str) -> bool:
    """Return whether both stores recorded the same hash for an object. Its ETag can change with its storage class."""
    sha256 = source.stat(key).sha256
    return bool(sha256) and sha256 == target.stat(key).sha256


def object_exists(objects: ObjectStore, key: str) -> bool:
    """Return whether an object exists."""
    try:
        objects.stat(key)
        return True
    except NotFound:
        return False


def _sort_key(stat: ObjectStat) -> list[str]:
    return stat.key.split("/")
