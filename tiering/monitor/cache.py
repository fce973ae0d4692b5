"""Look at the cache, and at what access clients report there of their calls."""

from __future__ import annotations

import time
from collections import deque

from tiering.access.plan.reports import FIELD, SHARE_SECONDS, STREAM, Report, parse_report, sum_up
from tiering.model.watched import Look
from tiering.monitor.stores.redis import RedisLook


class CacheLook:
    """Remembers the reports of the last minutes. For one thread at a time."""

    def __init__(self, redis: RedisLook) -> None:
        self._redis = redis
        self._reports: deque[tuple[float, Report]] = deque()
        self._last = ""

    def __call__(self) -> Look:
        """Ask the servers, and read what was reported since the last look; raises as `RedisLook.look`."""
        look, now = self._redis.look(), time.time()
        since = self._last or str(int((now - SHARE_SECONDS) * 1000))
        for name, fields in self._redis.read_on(STREAM, since):
            self._last = name
            if (report := parse_report(fields.get(FIELD, ""))) is not None:
                self._reports.append((int(name.partition("-")[0]) / 1000, report))  # when Redis took it
        while self._reports and now - self._reports[0][0] > SHARE_SECONDS:
            self._reports.popleft()
        return Look({**look.values, **sum_up(self._reports, now)}, look.counts)
