"""Look at every store again and again, each by a thread of its own: one that hangs keeps nobody waiting."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from tiering import errors
from tiering.model.watched import Look

log = logging.getLogger(__name__)

LATE_SECONDS = 5.0
"""A look that is older than two would be, and this, says nothing any more."""


class Watched:
    """One store, looked at in the background.

    Args:
        name: for people.
        look: asks the store.
        every_seconds: how long a look is good; the next one begins then, unless the last has not come back.
    """

    def __init__(self, name: str, look: Callable[[], Look], every_seconds: float) -> None:
        self.name = name
        self.problem = ""
        self._look, self._every = look, every_seconds
        self._found = Look()
        self._began = self._answered = float("-inf")
        self._first = time.monotonic()
        self._thread: threading.Thread | None = None
        self._back = threading.Event()

    def begin_if_due(self) -> None:
        """Begin a look, unless one is under way or the last is good still."""
        is_under_way = self._thread is not None and self._thread.is_alive()
        if not is_under_way and time.monotonic() - self._began >= self._every * 0.9:
            self._began = time.monotonic()
            self._back.clear()
            self._thread = threading.Thread(target=self._ask, name=f"look at {self.name}", daemon=True)
            self._thread.start()

    def _ask(self) -> None:
        try:
            self._found = self._look()
            self._answered, self.problem = time.monotonic(), ""
        except errors.TieringError as exc:
            if not self.problem:
                log.warning("no data: %s", exc)
            self.problem = exc.cause
        finally:
            self._back.set()

    def wait(self, seconds: float) -> None:
        """Wait for the look that is under way, at most so long."""
        self._back.wait(max(0.0, seconds))

    def newest(self) -> Look | None:
        """Return what the last look found; None where it is too old to be true."""
        return self._found if self.silence < 2 * self._every + LATE_SECONDS else None

    @property
    def silence(self) -> float:
        """Seconds since the store answered last, or since it was to."""
        return time.monotonic() - max(self._answered, self._first)
