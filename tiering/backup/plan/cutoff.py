"""Decide from their timestamps which objects were already in the backup bucket at an earlier time, the cutoff.

An object with an ambiguous timestamp counts as stored after the cutoff.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import groupby

from tiering.model.backup import LogRange, encode_position

RESOLUTION = timedelta(seconds=1)
"""The precision of the timestamps that S3 and pgBackRest report. Both round down."""

UPLOAD_MAX = timedelta(seconds=30)
"""How much later than its successors a piece of WAL or oplog may be uploaded before it counts as a gap.

Parallel uploads finish in any order.
"""


def is_stored_by(stored_at: datetime, cutoff: datetime) -> bool:
    """Return whether an object was certainly stored by `cutoff`, allowing for timestamps truncated to seconds."""
    if stored_at.microsecond:
        return stored_at <= cutoff
    return stored_at + RESOLUTION <= cutoff


def estimate_clock_offset(sent_at: datetime, stored_at: datetime, answered_at: datetime) -> timedelta:
    """Estimate how far the object store's clock is ahead of the local clock, from the timestamps of one upload.

    The result is a lower bound, and is zero if the two clocks may agree.
    """
    if sent_at - RESOLUTION < stored_at <= answered_at:
        return timedelta(0)
    return stored_at - answered_at


def select_held_ranges(ranges: Sequence[LogRange], cutoff: datetime) -> list[LogRange]:
    """Select the pieces of one server's WAL or oplog that had been uploaded by the time `cutoff`, in order."""
    selected = []
    ordered = sorted(ranges, key=lambda span: (span.incarnation, span.timeline, *_positions_of(span)))
    for _, timeline_ranges in groupby(ordered, key=lambda span: (span.incarnation, span.timeline)):
        selected += _select_on_timeline(list(timeline_ranges), cutoff)
    return selected


def _select_on_timeline(ranges: Sequence[LogRange], cutoff: datetime) -> list[LogRange]:
    held = [span for span in ranges if is_stored_by(span.stored_at, cutoff)]
    reach = ""
    for index, span in enumerate(held):
        begins, ends = _positions_of(span)
        # Parallel uploads finish in any order. One that was in flight is the end of the archive, and not a gap in it.
        if reach and reach < begins and all(cutoff - later.stored_at <= UPLOAD_MAX for later in held[index:]):
            has_arrived = any(low <= reach < high for low, high in map(_positions_of, ranges))
            if has_arrived:
                return held[:index]
        reach = max(reach, ends)
    return held


def contains_range(outer: LogRange, inner: LogRange) -> bool:
    """Return whether the archived WAL or oplog range `outer` fully covers `inner`, on the same timeline."""
    outer_begins, outer_ends = _positions_of(outer)
    begins, ends = _positions_of(inner)
    return outer.timeline == inner.timeline and outer_begins <= begins and ends <= outer_ends


def _positions_of(span: LogRange) -> tuple[str, str]:
    return encode_position(span.begins), encode_position(span.ends)
