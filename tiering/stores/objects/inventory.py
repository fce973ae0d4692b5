"""Compare what two buckets hold, however many objects there are: by their listings, and by their bytes in doubt.

Does not: copy or delete; `regions/mirror.py` does.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from itertools import islice

from tiering.errors import NotFound
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import ObjectStat

LANES = 8
"""Copies and questions at once: over a line of 80 ms, one at a time fell behind ten objects a second."""

_ALONE_MAX = 5_000
_AT_ONCE = 1_000

Both = tuple[ObjectStat | None, ObjectStat | None]


class Kind(StrEnum):
    """How an object differs between a region and its mirror."""

    MISSING = "missing"
    DIFFERS = "differs"


@dataclass(frozen=True, slots=True)
class Difference:
    """An object that the mirror does not have as it is at home."""

    key: str
    kind: Kind
    size_bytes: int


def paired(here: Iterable[ObjectStat], there: Iterable[ObjectStat]) -> Iterator[Both]:
    """Join two listings by key, in bounded memory.

    What stands on one side alone comes with None, and is to be asked for again: servers list in different orders
    (SeaweedFS folder by folder, S3 by the bytes of the whole key), so that its other half may come much later.
    """
    sides = iter(here), iter(there)
    heads = [next(side, None) for side in sides]
    alone: tuple[dict[str, ObjectStat], dict[str, ObjectStat]] = {}, {}
    while heads[0] or heads[1]:
        which = int(heads[0] is None or (heads[1] is not None and _place(heads[1]) < _place(heads[0])))
        stat, heads[which] = heads[which], next(sides[which], None)
        assert stat is not None
        if other := alone[1 - which].pop(stat.key, None):
            yield (other, stat) if which else (stat, other)
        elif heads[1 - which] is None:
            yield (None, stat) if which else (stat, None)
        else:
            alone[which][stat.key] = stat
            if len(alone[which]) > _ALONE_MAX:
                oldest = alone[which].pop(next(iter(alone[which])))
                yield (None, oldest) if which else (oldest, None)
    yield from ((stat, None) for stat in alone[0].values())
    yield from ((None, stat) for stat in alone[1].values())


def compare(
    source: S3Objects, target: S3Objects, both: Iterable[Both], settled_before: datetime, *, read: bool = False
) -> Iterator[Difference | None]:
    """Judge each pair: None where both are the same, or home has deleted what the mirror still keeps.

    Args:
        source: the region's bucket.
        target: its mirror.
        both: as `paired` gives them.
        settled_before: what was written at home later may still be under way.
        read: read every byte of the mirror, not only of those objects whose listings differ.
    """

    def judge(pair: Both) -> Difference | None:
        here, there = pair
        if here is None:
            return None
        if there is None:
            is_missing = here.modified_at < settled_before and not has(target, here.key) and has(source, here.key)
            return Difference(here.key, Kind.MISSING, here.size) if is_missing else None
        if here.size == there.size and (here.etag == there.etag) and not read:
            return None
        if here.size == there.size and target.digest(there.key) == (
            source.stat(here.key).sha256 or source.digest(here.key)
        ):
            return None
        return Difference(here.key, Kind.DIFFERS, here.size)

    rest = iter(both)
    with ThreadPoolExecutor(LANES, "compare") as lanes:
        while some := list(islice(rest, _AT_ONCE)):
            yield from lanes.map(judge, some)


def has(objects: S3Objects, key: str) -> bool:
    """Ask for one object."""
    try:
        objects.stat(key)
        return True
    except NotFound:
        return False


def is_proven(source: S3Objects, target: S3Objects, key: str) -> bool:
    """Tell whether the mirror has an object whose bytes it checked when they arrived, and that are those of home."""
    try:
        here, there = source.stat(key), target.stat(key)
    except NotFound:
        return False
    return bool(there.sha256) and (here.sha256 or source.digest(key), here.size) == (there.sha256, there.size)


def _place(stat: ObjectStat) -> list[str]:
    return stat.key.split("/")
