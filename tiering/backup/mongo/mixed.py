"""Detect an oplog archive that has two histories on one timeline.

A promotion that is forced by hand starts no timeline. The old and the new primary then archive overlapping ranges with
different entries. Nothing says which entries have survived.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.ranges import read_range
from tiering.backup.stores.mongo.replayable import is_staging_write
from tiering.errors import KeyMissing, NotFound
from tiering.model.backup import Backup, LogRange
from tiering.stores.mongo.server.entries import merge_entries
from tiering.stores.mongo.server.position import OplogPosition
from tiering.upgrade.readers.secantusdb_oplog import read_dialect

MIXED = "the archived oplog mixes the histories of two primaries"


def first_difference(parts: Sequence[tuple[LogRange, bytes]], backup: Backup) -> OplogPosition | None:
    """Return the first position after a backup that one range has, and another range that covers it lacks."""
    if len(parts) < 2 or not read_dialect(backup.facts).is_in_order:
        return None
    after = OplogPosition.parse(backup.ends)
    contents = []
    for span, data in parts:
        # Whether a write to a restore's staging collection is archived depends on where its range ends.
        positions = {position for position, raw in merge_entries([data]) if not is_staging_write(raw)}
        if data:
            contents.append((span, positions))
    known = sorted({position for _, positions in contents for position in positions if position > after})
    lacking = []
    for span, positions in contents:
        first = bisect_left(known, OplogPosition.parse(span.begins))
        last = bisect_left(known, OplogPosition.parse(span.ends))
        lacking += [position for position in known[first:last] if position not in positions][:1]
    return min(lacking, default=None)


def find_mixture(catalogue: Catalogue, ranges: Sequence[LogRange], backup: Backup) -> OplogPosition | None:
    """Return the first position after a backup at which the ranges of one timeline have two histories, or None.

    A discarded history stops in the middle of the surviving one, so ranges are read only around such a dead end.
    """
    after = OplogPosition.parse(backup.ends)
    spans = [(OplogPosition.parse(span.begins), OplogPosition.parse(span.ends), span) for span in ranges]
    spans = [(begins, ends, span) for begins, ends, span in spans if ends > after.following]
    dead_ends = {ends for _, ends, _ in spans} - {begins for begins, _, _ in spans}
    for dead_end in sorted(dead_ends):
        across = [(begins, ends) for begins, ends, _ in spans if begins < dead_end < ends]
        if not across:
            continue
        since = min(begins for begins, _ in across)
        nearby = [span for begins, ends, span in spans if ends > since and begins < dead_end]
        with suppress(NotFound, KeyMissing):  # merged meanwhile, or reported by the other checks
            if position := first_difference([(span, read_range(catalogue, span)) for span in nearby], backup):
                return position
    return None
