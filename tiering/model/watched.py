"""What is watched: numbers, each with a name and a place, as stores and clients told them at one look."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, order=True)
class Series:
    """A number over time.

    Attributes:
        name: of `monitor/plan/metrics.py`.
        of: what it belongs to: a store, a disk, a path of calls; empty: there is one for all.
    """

    name: str
    of: str = ""


@dataclass(frozen=True, slots=True)
class Look:
    """What one store said at one look.

    Attributes:
        values: as they are now.
        counts: since its server started; their growth a second is what people want to know.
    """

    values: Mapping[Series, float] = field(default_factory=dict)
    counts: Mapping[Series, float] = field(default_factory=dict)
