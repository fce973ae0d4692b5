"""Log the progress of long work: rows, rate and time left. Commands print these lines, and flow runs log them."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextvars import copy_context
from datetime import timedelta

from tiering.model.text import PROGRESS_LOGGER, plural, significant

log = logging.getLogger(PROGRESS_LOGGER)

INTERVAL_SECONDS = 30.0


class Progress:
    """Counts the rows that one operation has processed, and logs its progress every `INTERVAL_SECONDS`.

    An operation that ends sooner logs nothing. The object is thread-safe, but must be created on the thread that runs
    the flow's step, because Prefect uses that thread's context to assign log lines to a run.

    Args:
        operation: The name of the operation, such as "export".
        subject: What the operation works on, such as a time range. It is logged, so it must not name a person.
        total: The expected number of rows, or the expected sum of `work` over all calls of `advance`. 0 if unknown.
        noun: What is counted, in the singular.
        clock: A function that returns the current time in seconds.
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
        """Add `rows` to the count, and log the progress if a log line is due.

        If `total` is not measured in rows, but for example in bytes, `work` is how much of the total these rows make
        up.
        """
        with self._lock:
            self._row_count += rows
            self._work += rows if work is None else work
            now = self._clock()
            if now - self._logged_at >= INTERVAL_SECONDS:
                self._logged_at = now
                self._context.run(log.info, "%s: %s", self._title, self._describe(now - self._began_at))

    def track[Batch: Sized](self, batches: Iterable[Batch], work: float | None = None) -> Iterator[Batch]:
        """Yield the batches unchanged, and count their rows. `work` is passed to `advance` for each batch."""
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
