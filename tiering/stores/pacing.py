"""The bounded wait of a bulk write for a replica or an archive, in PostgreSQL and in MongoDB."""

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
"""A wait fails when the lag has not shrunk for this long."""

EARLY_STALLED_SECONDS = 1.0
"""A replica's lag goes on growing while it replays a burst, so writes already pause at half the limit. They continue
when that has not helped for this long, as with a replica that is delayed on purpose."""


@dataclass(frozen=True, slots=True)
class Lag:
    """Who is behind, and the remedy. `amount`, in bytes or seconds, shrinks while it catches up."""

    amount: float
    cause: str
    hint: str
    is_over_limit: bool = True


def wait_for_lag(name: str, subject: str, find_lag: Callable[[], Lag | None], stalled_seconds_max: float) -> None:
    """Return when there is no lag. The log says whom the write waits for.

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
