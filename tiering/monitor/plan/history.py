"""Keep one day of metrics in a few megabytes of memory, for the charts and the latency percentiles."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tiering.model.watched import Series

POLLS_MAX = 5760
"""The number of polls that the metric history keeps: one day, at one poll every 15 seconds."""

DAY_SECONDS = 86_400.0
BREAK_SECONDS = 60.0
"""A chart's line is interrupted between two values that are further apart than this."""


class PollHistory:
    """The metric values of the monitor's latest polls. A missing value is stored as NaN."""

    def __init__(self, polls_max: int = POLLS_MAX) -> None:
        self._polls_max = polls_max
        self._times = array("d")
        self._values: dict[Series, array[float]] = {}

    def __len__(self) -> int:
        return len(self._times)

    def __iter__(self) -> Iterator[Series]:
        return iter(self._values)

    def add(self, now: float, values: Mapping[Series, float]) -> None:
        """Add a poll. When the history is full, its oldest tenth is dropped."""
        for series in values.keys() - self._values.keys():
            self._values[series] = array("f", [math.nan]) * len(self._times)
        self._times.append(now)
        for series, column in self._values.items():
            column.append(values.get(series, math.nan))
        if len(self._times) > self._polls_max:
            drop_count = max(1, self._polls_max // 10)
            del self._times[:drop_count]
            for series in list(self._values):
                del self._values[series][:drop_count]
                if all(map(math.isnan, self._values[series])):
                    del self._values[series]

    def columns(self) -> dict[str, NDArray[Any]]:
        """Export the history as arrays."""
        names = [(series.name, series.of) for series in self._values]
        return {
            "times": np.array(self._times),
            "series": np.array(names, dtype=str).reshape(-1, 2),
            "values": np.array([np.frombuffer(column, "f4") for column in self._values.values()], "f4"),
        }

    def load_columns(self, columns: Mapping[str, NDArray[Any]], now: float) -> None:
        """Replace the history with the result of `columns`, keeping only the day before `now`.

        Raises:
            KeyError, ValueError: the arrays are malformed.
        """
        times = columns["times"].astype("f8")
        values = columns["values"].astype("f4")
        is_recent = (now - DAY_SECONDS <= times) & (times <= now)
        series = [Series(str(name), str(label)) for name, label in columns["series"]]
        by_series = {key: array("f", row[is_recent].tobytes()) for key, row in zip(series, values, strict=True)}
        self._times = array("d", times[is_recent].tobytes())
        self._values = by_series

    def values_since(self, series: Series, begin: float) -> list[tuple[float, float]]:
        """List the times and values of a series from `begin` on."""
        values = self._values.get(series, array("f"))
        pairs = zip(reversed(self._times), reversed(values), strict=False)
        points = []
        for at, value in pairs:
            if at < begin:
                break
            if not math.isnan(value):
                points.append((at, value))
        return points[::-1]

    def downsample(self, series: Series, count: int, begin: float = 0.0) -> list[tuple[float, float | None]]:
        """Reduce a series from `begin` on to about `count` points, each the maximum of its interval.

        A point whose value is None marks a period in which the series was not reported.
        """
        if series not in self._values:
            return []
        times = np.array(self._times)
        values = np.array(self._values[series])
        is_wanted = (times >= begin) & ~np.isnan(values)
        times = times[is_wanted]
        values = values[is_wanted]
        step = math.ceil(len(times) / count)
        points = list[tuple[float, float | None]]()
        breaks = np.flatnonzero(np.diff(times) > BREAK_SECONDS) + 1
        for low, high in pairwise([0, *breaks, len(times)] if step else ()):
            maxima = np.maximum.reduceat(values[low:high], np.arange(0, high - low, step))
            points += [(float(times[low]), None), *zip(times[low:high:step].tolist(), maxima.tolist(), strict=True)]
        return points[1:]


def quantile_of(pairs: list[tuple[float, float]], share: float) -> float | None:
    """Return a quantile of the values; None if there are none."""
    values = sorted(value for _, value in pairs)
    return values[min(len(values) - 1, math.ceil(share * len(values)) - 1)] if values else None
