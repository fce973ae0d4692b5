"""A day of looks in a few megabytes: the pictures of the page, and percentiles of what is measured at each look."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tiering.model.watched import Series

LOOKS_MAX = 5760
"""A day, at a look each 15 seconds."""

DAY_SECONDS = 86_400.0


class History:
    """The last looks. What a look did not find is a gap."""

    def __init__(self, looks_max: int = LOOKS_MAX) -> None:
        self._looks_max = looks_max
        self._times = array("d")
        self._values: dict[Series, array[float]] = {}

    def __len__(self) -> int:
        return len(self._times)

    def __iter__(self) -> Iterator[Series]:
        return iter(self._values)

    def add(self, now: float, values: Mapping[Series, float]) -> None:
        """Keep a look; the oldest tenth is forgotten when there are too many."""
        for series in values.keys() - self._values.keys():
            self._values[series] = array("f", [math.nan]) * len(self._times)
        self._times.append(now)
        for series, kept in self._values.items():
            kept.append(values.get(series, math.nan))
        if len(self._times) > self._looks_max:
            oldest = max(1, self._looks_max // 10)
            del self._times[:oldest]
            for series in list(self._values):
                del self._values[series][:oldest]
                if all(map(math.isnan, self._values[series])):
                    del self._values[series]

    def columns(self) -> dict[str, NDArray[Any]]:
        """Return all of it as arrays, for a file."""
        names = [(series.name, series.of) for series in self._values]
        return {
            "times": np.array(self._times),
            "series": np.array(names, dtype=str).reshape(-1, 2),
            "values": np.array([np.frombuffer(kept, "f4") for kept in self._values.values()], "f4"),
        }

    def fill(self, columns: Mapping[str, NDArray[Any]], now: float) -> None:
        """Begin with what `columns` returned once, as far as it is of the day before `now`.

        Raises:
            KeyError, ValueError: these are other arrays.
        """
        times, values = columns["times"].astype("f8"), columns["values"].astype("f4")
        is_recent = (now - DAY_SECONDS <= times) & (times <= now)
        series = [Series(str(name), str(of)) for name, of in columns["series"]]
        kept = {one: array("f", row[is_recent].tobytes()) for one, row in zip(series, values, strict=True)}
        self._times, self._values = array("d", times[is_recent].tobytes()), kept

    def since(self, series: Series, begin: float) -> list[tuple[float, float]]:
        """List the instants and values of a number from an instant on."""
        values = self._values.get(series, array("f"))
        pairs = zip(reversed(self._times), reversed(values), strict=False)
        found = []
        for at, value in pairs:
            if at < begin:
                break
            if not math.isnan(value):
                found.append((at, value))
        return found[::-1]

    def drawn(self, series: Series, count: int) -> list[tuple[float, float]]:
        """Thin a number out for a picture: of each stretch of time its highest value."""
        if series not in self._values:
            return []
        starts = np.arange(0, len(self._times), max(1, math.ceil(len(self._times) / count)))
        highest = np.fmax.reduceat(np.array(self._values[series]), starts)
        is_known = ~np.isnan(highest)
        times = np.array(self._times)[starts]
        return list(zip(times[is_known].tolist(), highest[is_known].tolist(), strict=True))


def quantile_of(pairs: list[tuple[float, float]], share: float) -> float | None:
    """Return the value that this share of the looks did not exceed."""
    values = sorted(value for _, value in pairs)
    return values[min(len(values) - 1, math.ceil(share * len(values)) - 1)] if values else None
