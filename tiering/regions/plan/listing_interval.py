"""Decide how often the service that mirrors S3 buckets to other regions lists a bucket's contents.

Listings cost money. AWS charges as much for a listing as for a write, so 1 USD a month pays for one listing every 13
seconds. All values in this module are in seconds, and `interval` is the setting `mirror_interval_seconds`.
"""

from __future__ import annotations

import math

FREE_INTERVAL = 2.0
BILLED_INTERVAL = 1800.0
MINUTE = 60.0
DORMANT_AFTER = 3600.0
PAGE_OBJECTS = 1_000
SECONDS_PER_LISTING = 90.0
"""The seconds of pause that a bucket comparison adds for each listing request that it makes.

At this rate, comparing one bucket costs 0.14 USD a month on AWS.
"""

_REST_TIMES = 10
_UPLOAD_SECONDS = 2.0


def comparison_pause(objects: int, duration: float, interval: float) -> float:
    """Return the seconds to wait before the next bucket comparison, given the last one's size and duration.

    `objects` is the number of objects that were listed in both buckets together.
    """
    listings = objects // PAGE_OBJECTS + 5  # two partial pages, the deletion records, and both erasure records
    # A slow comparison lengthens the pause beyond `interval`, so that a large bucket is not listed continuously.
    return max(min(interval, listings * SECONDS_PER_LISTING), min(_REST_TIMES * duration, BILLED_INTERVAL))


def poll_pause(idle_seconds: float, period: float, interval: float) -> float:
    """Return the seconds to wait before a folder is polled for new objects again.

    The result is infinite if the folder has been idle for so long that only the full bucket comparisons check it.

    Args:
        idle_seconds: The time since the folder received its last object.
        period: The usual time between two of its objects if that is known, otherwise 0.
        interval: The setting `mirror_interval_seconds`.
    """
    if idle_seconds > DORMANT_AFTER:
        return math.inf
    if idle_seconds < period:
        return period - idle_seconds + _UPLOAD_SECONDS
    pause_min = 0.5 if interval <= FREE_INTERVAL else 2.0
    return min(max(pause_min, (idle_seconds - period) / 4), MINUTE)
