"""Pause bulk writes to PostgreSQL or MongoDB while a replica or an archive lags, and fail if it is stuck."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from tiering import errors
from tiering.stores.progress import INTERVAL_SECONDS

log = logging.getLogger(__name__)

POLL_SECONDS = 0.25

STALLED_SECONDS = 600.0
"""How many seconds a paused write waits for a replica or archive whose lag is not shrinking, before it fails."""

EARLY_STALLED_SECONDS = 1.0
"""How long to wait for a lag that is still below its limit but is not shrinking.

Writes already pause at half the limit, because a replica's lag keeps growing while it replays a burst. They resume if
pausing has not helped for this long, as with a deliberately delayed replica.
"""


@dataclass(frozen=True, slots=True)
class Lag:
    """Describes a replica or an archive that is behind, with a hint for the operator.

    `amount` is in bytes or seconds, and shrinks as the replica or archive catches up.
    """

    amount: float
    cause: str
    hint: str
    is_over_limit: bool = True


def wait_for_lag(name: str, subject: str, find_lag: Callable[[], Lag | None], stalled_seconds_max: float) -> None:
    """Wait until `find_lag` reports no lag, logging what the write is waiting for.

    The wait also ends if a lag that is below its limit stops shrinking.

    Raises:
        StoreUnavailable: the lag is over its limit, and is not shrinking.
    """
    least_amount = float("inf")
    shrunk_at = time.monotonic()
    warned_at = float("-inf")
    while lag := find_lag():
        if lag.amount < least_amount:
            least_amount = lag.amount
            shrunk_at = time.monotonic()
        stalled_seconds = time.monotonic() - shrunk_at
        if not lag.is_over_limit:
            if stalled_seconds > EARLY_STALLED_SECONDS:
                return
        elif stalled_seconds > stalled_seconds_max:
            raise errors.StoreUnavailable("write rows of", subject, f"{lag.cause}, and is not catching up", lag.hint)
        elif time.monotonic() > warned_at + INTERVAL_SECONDS:  # another reader may be the slowest by now
            log.warning("waiting for %s subject=%s cause=%s. %s", name, subject, lag.cause, lag.hint)
            warned_at = time.monotonic()
        time.sleep(POLL_SECONDS)
