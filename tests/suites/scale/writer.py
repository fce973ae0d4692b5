"""The application: one connection that inserts into both tables at a steady rate."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import closing

import psycopg2

from tests.suites.scale.tables import RowSeries

INTERVAL_SECONDS = 0.1
APPLICATION_NAME = "scale"


class SteadyWriter(threading.Thread):
    """Each transaction inserts the next row of every series.

    Attributes:
        latencies: each transaction's seconds, from when it was due. A stall thus counts for every write that it delays.
    """

    def __init__(self, url: str, upcoming: Sequence[RowSeries]) -> None:
        super().__init__(daemon=True)
        self._connection = psycopg2.connect(url, application_name=APPLICATION_NAME)
        self._connection.autocommit = True
        self._upcoming = upcoming
        self.backend_pid = self._connection.get_backend_pid()
        self.stopping = threading.Event()
        self.latencies: list[float] = []
        self.errors: list[str] = []

    def run(self) -> None:
        due_at = time.monotonic()
        with closing(self._connection), self._connection.cursor() as cursor:
            while not self.stopping.wait(due_at - time.monotonic()):
                count = len(self.latencies)
                inserts = [series.part(count, count + 1).insert() for series in self._upcoming]
                try:
                    # The meter subtracts this backend's WAL, so its statistics must be current.
                    cursor.execute(";".join([*inserts, "SELECT pg_stat_force_next_flush()"]))
                    self.latencies.append(time.monotonic() - due_at)
                except psycopg2.Error as exc:
                    self.errors.append(str(exc))
                due_at += INTERVAL_SECONDS

    def finish(self) -> list[RowSeries]:
        """Stop, and return the committed rows."""
        self.stopping.set()
        self.join()
        return [series.part(0, len(self.latencies)) for series in self._upcoming]
