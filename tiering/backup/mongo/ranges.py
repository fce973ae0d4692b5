"""Read MongoDB's archived oplog from the backup repository, even while the archiver merges its small objects."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from tiering.backup.catalogue import Catalogue
from tiering.backup.stores.mongo.oplog import RawEntry
from tiering.errors import NotFound
from tiering.model.backup import LogRange
from tiering.stores.limits import LOG_RATIO_MAX
from tiering.stores.mongo.server.entries import merge_entries
from tiering.stores.mongo.server.position import OplogPosition

MERGE_SECONDS = 3600
"""How many seconds before the end of the oplog archive small objects may still be merged.

Older objects never change, so they need not be listed again.
"""


def merge_horizon(archive_end: str) -> str:
    """Return the oplog position before which archived objects are too old to be merged, given the archive's end."""
    return str(OplogPosition(max(0, OplogPosition.parse(archive_end).seconds - MERGE_SECONDS), 0))


def read_range(catalogue: Catalogue, span: LogRange) -> bytes:
    """Read the raw entries of an archived oplog range."""
    return catalogue.vault.read(span.stored.name, ratio=LOG_RATIO_MAX)


def read_newest_range(catalogue: Catalogue, ranges: Sequence[LogRange]) -> list[RawEntry]:
    """Return the entries of the newest oplog range, listing the archive again if a merge has replaced that range.

    Raises:
        NotFound: the range is gone, and no other range contains it.
    """
    last = max(ranges, key=lambda span: OplogPosition.parse(span.ends))
    try:
        return merge_entries([read_range(catalogue, last)])
    except NotFound:
        if find_successor(catalogue, last, {last.stored.name}) is None:
            raise
        return read_newest_range(catalogue, catalogue.logs(last.store, last.source, last.incarnation))


def find_successor(catalogue: Catalogue, deleted_range: LogRange, known_names: Collection[str]) -> LogRange | None:
    """Find the merged oplog range that has replaced `deleted_range`, or return None."""
    ranges = catalogue.logs(deleted_range.store, deleted_range.source, deleted_range.incarnation)
    for span in ranges:
        if range_contains(span, deleted_range) and span.stored.name not in known_names:
            return span
    return None


def range_contains(outer: LogRange, inner: LogRange) -> bool:
    """Return whether the archived oplog range `outer` covers all positions of the range `inner`."""
    begins = OplogPosition.parse(outer.begins)
    ends = OplogPosition.parse(outer.ends)
    return begins <= OplogPosition.parse(inner.begins) and OplogPosition.parse(inner.ends) <= ends
