"""Retry policies for operations that can fail because they collide with concurrent work.

Call a policy as `policy(function, *arguments)`. Each policy backs off exponentially, and raises the last error when it
gives up.
"""

from __future__ import annotations

from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_random_exponential

from tiering.errors import CommitConflict, LeaseHeld, NotFound


def _build_policy(*error_types: type[Exception], attempts: int, pause_seconds: float) -> Retrying:
    return Retrying(
        retry=retry_if_exception_type(error_types),
        # Jitter keeps two runs that collided once from colliding again.
        wait=wait_random_exponential(multiplier=pause_seconds, max=20 * pause_seconds),
        stop=stop_after_attempt(attempts),
        reraise=True,
    )


retry_conflicts = _build_policy(CommitConflict, attempts=8, pause_seconds=0.05)
"""Retries conflicts on a lock or an Iceberg commit, which clear in milliseconds. A Prefect retry would take minutes."""

retry_briefly = _build_policy(CommitConflict, attempts=4, pause_seconds=0.02)
"""Retries a conflict in one of many small batches. Its pauses are short, because they add up."""

retry_while_moving = _build_policy(LeaseHeld, CommitConflict, attempts=30, pause_seconds=0.1)
"""Retries for about half a minute while another process is moving the same time range or holds a lock."""

retry_patiently = _build_policy(LeaseHeld, CommitConflict, attempts=60, pause_seconds=0.1)
"""Retries for about a minute while another process is moving the same time range or holds a lock."""

retry_not_found = _build_policy(NotFound, attempts=4, pause_seconds=0.05)
"""Retries a read whose copy of the rows was replaced by a concurrent move."""


def with_attempts(policy: Retrying, attempts: int) -> Retrying:
    """Return a copy of a retry policy with a different maximum number of attempts."""
    return policy.copy(stop=stop_after_attempt(attempts))
