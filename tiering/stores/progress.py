"""Log the progress of long work: rows, rate and time left. Commands print these lines, and flow runs log them."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextvars import copy_context
from datetime import timedelta
from typing import TypeVar

from tiering.model.text import PROGRESS_LOGGER, plural, significant

log = logging.getLogger(PROGRESS_LOGGER)

INTERVAL_SECONDS = 30.0
Batch = TypeVar("Batch", bound=Sized)


class Progress:
    """Counts the rows of one operation, and logs a line in each interval. Shorter work logs nothing. Thread-safe.

    Create it on the step's own thread: Prefect finds the run of a log line in that thread's context.

    Args:
        operation: such as "export".
        subject: such as a unit. It is logged, so it must not name a person.
        total: the expected rows, or the sum of the `work` that `advance` will be given; 0 if unknown.
        noun: what is counted, in the singular.
        clock: returns seconds.
    """

    def __init__(
        self,
        operation: str,
        subject: str,
        total: float = 0,
        noun: str = "row",
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._title = f"{operation} {subject}"
        self._total = total
        self._noun = noun
        self._clock = clock
        self._context = copy_context()
        self._lock = threading.Lock()
        self._began_at = clock()
        self._logged_at = self._began_at
        self._row_count = 0
        self._work = 0.0

    def advance(self, rows: int, work: float | None = None) -> None:
        """Count more rows. `work` is their part of `total`, if that is in another unit, such as pieces or bytes."""
        with self._lock:
            self._row_count += rows
            self._work += rows if work is None else work
            now = self._clock()
            if now - self._logged_at >= INTERVAL_SECONDS:
                self._logged_at = now
                self._context.run(log.info, "%s: %s", self._title, self._describe(now - self._began_at))

    def track(self, batches: Iterable[Batch], work: float | None = None) -> Iterator[Batch]:
        """Yield the batches unchanged, and count their rows. `work` is that of each batch, as in `advance`."""
        for batch in batches:
            self.advance(len(batch), work)
            yield batch

    def _describe(self, seconds: float) -> str:
        text = f"{plural(self._row_count, self._noun)}, {significant(self._row_count / seconds)} {self._noun}s/s"
        if not 0 < self._work <= self._total:
            return text
        share = self._work / self._total
        time_left = timedelta(seconds=round(seconds / share - seconds))
        return f"{text}, {share:.0%} done, about {time_left} left"
