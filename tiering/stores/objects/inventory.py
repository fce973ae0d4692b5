"""Compare two buckets of any size by their listings, and by content where those are inconclusive.

Does not copy or delete; `regions/mirror.py` does.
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
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStat, ObjectStore

LANES = 8
"""Concurrent copies and requests. Over an 80 ms link, a single lane could not keep up with ten objects a second."""

_UNMATCHED_MAX = 5_000
_BATCH_SIZE = 1_000

Both = tuple[ObjectStat | None, ObjectStat | None]


class DifferenceKind(StrEnum):
    """How an object differs between a region and its mirror."""

    MISSING = "missing"
    DIFFERS = "differs"


@dataclass(frozen=True, slots=True)
class MirrorDifference:
    """An object that is missing or different in the mirror. `is_archived`: it must be restored to be copied."""

    key: str
    kind: DifferenceKind
    size_bytes: int
    is_archived: bool = False


def paired(here: Iterable[ObjectStat], there: Iterable[ObjectStat]) -> Iterator[Both]:
    """Join two listings by key, in bounded memory.

    An unmatched entry is paired with None, and the caller must check it again. Servers list in different orders
    (SeaweedFS by directory, S3 by the bytes of the whole key), so its match may come much later.
    """
    sides = iter(here), iter(there)
    heads = [next(side, None) for side in sides]
    unmatched: tuple[dict[str, ObjectStat], dict[str, ObjectStat]] = {}, {}
    while heads[0] or heads[1]:
        which = int(heads[0] is None or (heads[1] is not None and _sort_key(heads[1]) < _sort_key(heads[0])))
        stat, heads[which] = heads[which], next(sides[which], None)
        assert stat is not None
        if other := unmatched[1 - which].pop(stat.key, None):
            yield (other, stat) if which else (stat, other)
        elif heads[1 - which] is None:
            yield (None, stat) if which else (stat, None)
        else:
            unmatched[which][stat.key] = stat
            if len(unmatched[which]) > _UNMATCHED_MAX:
                oldest = unmatched[which].pop(next(iter(unmatched[which])))
                yield (None, oldest) if which else (oldest, None)
    yield from ((stat, None) for stat in unmatched[0].values())
    yield from ((None, stat) for stat in unmatched[1].values())


def compare(
    source: S3Objects | BackupDirectory,
    target: S3Objects,
    both: Iterable[Both],
    settled_before: datetime,
    *,
    read: bool = False,
) -> Iterator[MirrorDifference | None]:
    """Yield the difference for each pair; None if they match or the object exists only in the mirror.

    Args:
        source: the region's bucket.
        target: its mirror.
        both: the output of `paired`.
        settled_before: objects written to the source after this may still be in transit.
        read: hash every object in the mirror, not only those whose listings differ.
    """

    def compare_pair(pair: Both) -> MirrorDifference | None:
        here, there = pair
        if here is None:
            return None
        if there is None:
            is_missing = here.modified_at < settled_before and not has(target, here.key) and has(source, here.key)
            is_archived = here.storage_class in ("GLACIER", "DEEP_ARCHIVE")
            return MirrorDifference(here.key, DifferenceKind.MISSING, here.size, is_archived) if is_missing else None
        if here.size == there.size and (here.etag == there.etag) and not read:
            return None
        return (
            None
            if here.size == there.size and is_equal(here.key)
            else MirrorDifference(here.key, DifferenceKind.DIFFERS, here.size)
        )

    def is_equal(key: str) -> bool:
        recorded = source.stat(key).sha256
        try:
            return target.digest(key) == (recorded or source.digest(key))
        except InDeepArchive:  # only the hash that was verified at the upload is available
            return recorded in ("", target.stat(key).sha256)

    rest = iter(both)
    with ThreadPoolExecutor(LANES, "compare") as lanes:
        while some := list(islice(rest, _BATCH_SIZE)):
            yield from lanes.map(compare_pair, some)


def has_same_hash(source: ObjectStore, target: ObjectStore, key: str) -> bool:
    """Return whether both stores recorded the same hash for an object. Its ETag can change with its storage class."""
    recorded = source.stat(key).sha256
    return bool(recorded) and recorded == target.stat(key).sha256


def has(objects: ObjectStore, key: str) -> bool:
    """Return whether an object exists."""
    try:
        objects.stat(key)
        return True
    except NotFound:
        return False


def _sort_key(stat: ObjectStat) -> list[str]:
    return stat.key.split("/")
