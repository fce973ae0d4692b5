"""A circuit breaker, which makes the client's calls to a server fail fast after several consecutive failures.

After a pause, one trial call is let through. Existing libraries are not used because they take locks, count failures by
exception type, or need a decorator. This breaker runs on every call, and costs only a few comparisons. The current time
is passed as an argument, so that tests can control it.
"""

from __future__ import annotations

from enum import IntEnum

FAILURES_MAX = 3
REST_SECONDS = 0.25
REST_SECONDS_MAX = 5.0
"""The longest that a circuit breaker stays open before it allows a trial call.

It first stays open for REST_SECONDS, and each failed trial doubles that.
"""


class BreakerState(IntEnum):
    """The states of a circuit breaker, which are also the values of the metric `tiering_access_breaker`."""

    CLOSED = 0
    HALF_OPEN = 1
    OPEN = 2


class CircuitBreaker:
    """Makes calls to one server fail fast for a while after FAILURES_MAX consecutive failures."""

    __slots__ = ("_failures", "_open_until", "_rest", "_trial_until")

    def __init__(self) -> None:
        self._rest = REST_SECONDS
        self._failures = 0
        self._open_until: float | None = None
        self._trial_until = 0.0

    @property
    def is_tripped(self) -> bool:
        """Whether the circuit breaker is open or half-open. This is the only check on the fast path."""
        return self._open_until is not None

    def state(self, now: float) -> BreakerState:
        """Return the state at a monotonic time."""
        if self._open_until is None:
            return BreakerState.CLOSED
        return BreakerState.OPEN if now < self._open_until else BreakerState.HALF_OPEN

    def allows(self, now: float) -> bool:
        """Return whether a call may proceed. While half-open, one trial call is allowed at a time."""
        if self._open_until is None:
            return True
        if now < self._open_until or now < self._trial_until:
            return False
        # A trial that never reports its outcome must not block calls forever.
        self._trial_until = now + REST_SECONDS_MAX
        return True

    def record_success(self) -> None:
        """Record a success, which closes the breaker."""
        self._failures = 0
        if self._open_until is not None:
            self._open_until = None
            self._trial_until = 0.0
            self._rest = REST_SECONDS

    def record_failure(self, now: float) -> None:
        """Record a failure. A failed trial, or too many consecutive failures, opens the breaker."""
        self._failures += 1
        if self._open_until is not None:
            if now >= self._open_until:
                self._rest = min(self._rest * 2, REST_SECONDS_MAX)
                self._open_until = now + self._rest
                self._trial_until = 0.0
        elif self._failures >= FAILURES_MAX:
            self._open_until = now + self._rest
