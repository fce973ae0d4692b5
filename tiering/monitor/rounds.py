"""Round by round: gather what the stores said, keep it, judge the alerts, and tell people.

Does not: ask a store (looks.py), or know who listens to its pages (web.py).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tiering import errors
from tiering.model.watched import Series
from tiering.monitor.plan import alerts, notices
from tiering.monitor.plan.history import History, quantile_of
from tiering.monitor.plan.metrics import rates, together
from tiering.monitor.plan.page import State
from tiering.monitor.polling import Watched
from tiering.monitor.record import keep, recall

PROBE, PROBE_SECONDS, PROBES_MAX = "storage_latency", 600.0, 100
KEEP_SECONDS = 300.0

Tell = Callable[[notices.News, alerts.Standings], None]


class Rounds:
    """What is known, round after round.

    Args:
        watched: the stores.
        tell: told what a person should know.
        silences: returns alert → until when nobody wants to hear of it, in seconds since 1970.
        tells: whether anybody but the log is told.
        answer_seconds: how long a look waits for the stores: who is later, is counted at the next one.
        file: keeps what is known over a restart.
    """

    def __init__(
        self,
        watched: Sequence[Watched],
        tell: Tell,
        silences: Callable[[], Mapping[str, float]],
        tells: bool,
        answer_seconds: float = 2.0,
        file: Path | None = None,
    ) -> None:
        self._watched, self._tell, self._silences, self._tells = watched, tell, silences, tells
        self._answer_seconds = answer_seconds
        self._counts: Mapping[Series, float] = {}
        self._counted_at = 0.0
        self._silenced: Mapping[str, float] = {}
        self._probes = History(PROBES_MAX)
        self.history = History()
        self._file, self._kept_at, now = file, time.monotonic(), time.time()
        standings, self._told = recall(file, self.history, now) if file else ({}, notices.Told())
        self.state = State(now, {}, standings, {}, {}, tells)
        self.lock = threading.Lock()
        """Held while state and history change."""

    def look(self) -> None:
        """Look once, and tell what there is to tell."""
        deadline = time.monotonic() + self._answer_seconds
        for one in self._watched:
            one.begin_if_due()
        for one in self._watched:
            one.wait(deadline - time.monotonic())
        now = time.time()
        found = together(look for one in self._watched if (look := one.newest()) is not None)
        values = {**found.values, **rates(self._counts, found.counts, now - self._counted_at)}
        values |= {Series("silence", one.name): one.silence for one in self._watched if one.problem or not one.newest()}
        self._counts, self._counted_at = found.counts, now
        with suppress(errors.TieringError):  # what was silenced stays so; that the database is away, it tells itself
            self._silenced = self._silences()
        with self.lock:
            self._probes.add(now, {series: value for series, value in values.items() if series.name == PROBE})
            values |= self._latencies(now)
            self.history.add(now, values)
            standings = alerts.judge(self.state.standings, values, now)
            silent = {one.name: one.silence for one in self._watched if one.problem or not one.newest()}
            self.state = State(now, values, standings, self._silenced, silent, self._tells)
        news, self._told = notices.choose_news(standings, self._told, self._silenced, now)
        if news is not None:
            self._tell(news, standings)
        if time.monotonic() - self._kept_at > KEEP_SECONDS:
            self.keep()

    def keep(self) -> None:
        """Write down what is known, where there is a file for it."""
        self._kept_at = time.monotonic()
        if self._file:
            keep(self._file, self.history, self.state.standings, self._told)

    def _latencies(self, now: float) -> dict[Series, float]:
        """Make percentiles of what each look measured once."""
        found = {one: quantile_of(self._probes.since(one, now - PROBE_SECONDS), 0.95) for one in self._probes}
        return {Series("storage_latency_p95", one.of): value for one, value in found.items() if value is not None}
