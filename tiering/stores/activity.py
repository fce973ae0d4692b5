"""Track a flow run's database and S3 calls, so that the watchdog can tell whether the run is hanging.

The storage clients report each successful call, and `postgres/sessions.py` reports each new connection. Nothing is
recorded outside a flow run. The watchdog is in `tiering/monitor/watchdog.py`.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary, WeakSet


@dataclass(eq=False)
class RunActivity:
    """The signs of progress of one flow run in this process, which a watchdog uses to detect a hanging run.

    Attributes:
        other_threads: Threads that existed before the run and have not executed any of its steps. Their calls are not
            counted.
        calls: The number of successful database and S3 calls. No lock is needed, because the watchdog only looks for a
            change.
        sessions: The run's PostgreSQL sessions, by connection.
        is_stopped: Whether the watchdog has stopped the run. A stopped run may not open new connections.
    """

    other_threads: WeakSet[threading.Thread] = field(default_factory=lambda: WeakSet(threading.enumerate()))
    calls: int = 0
    sessions: WeakKeyDictionary[Any, Any] = field(default_factory=WeakKeyDictionary)
    is_stopped: bool = False


current_activity: ContextVar[RunActivity | None] = ContextVar("activity", default=None)
"""The activity of the run whose step this thread is running. The threads that a step starts do not inherit it."""

watched_activities: set[RunActivity] = set()
"""The activities of the runs that are being watched now."""


def find_thread_activities() -> list[RunActivity]:
    """Return the activity records of the flow runs that this thread may be working for.

    If the thread's run is known, only that run's record is returned.
    """
    if (thread_activity := current_activity.get()) is not None:
        return [thread_activity]
    thread = threading.current_thread()
    return [activity for activity in tuple(watched_activities) if thread not in activity.other_threads]


def record_store_call() -> None:
    """Count a successful database or S3 call, so that the watchdog sees that the flow run is making progress."""
    for activity in find_thread_activities():
        activity.calls += 1


def ignore_this_thread() -> None:
    """Stop counting this thread's database and S3 calls as progress of a flow run.

    Use this in a thread that makes calls on a timer, because such calls continue even while the run hangs.
    """
    current_activity.set(RunActivity())
