"""Report which time ranges in a period have passed, failed or not yet had their data quality checks."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tiering.errors import BadArgument
from tiering.model import Dataset, Plan, Residence, Tier, Unit
from tiering.model.table_time import on_clock


@dataclass(frozen=True, slots=True)
class TimeRange:
    """The half-open time interval `[begin, end)`, in which None means that there is no bound on that side.

    Raises BadArgument if a time has no time zone, or if the times are in the wrong order.
    """

    begin: datetime | None = None
    end: datetime | None = None

    def __post_init__(self) -> None:
        for bound in (self.begin, self.end):
            require_zone(bound)
        if self.begin and self.end and self.end < self.begin:
            raise BadArgument(
                "select units",
                f"{self.begin} to {self.end}",
                "the time range ends before it begins",
                "Give an end that is after the start.",
            )

    def on_clock_of(self, dataset: Dataset) -> TimeRange:
        """Return this period on the dataset's clock, on which the bounds of its units are given."""
        bounds = [bound and on_clock(dataset, bound) for bound in (self.begin, self.end)]
        if bounds[0] and bounds[1]:
            return TimeRange(min(bounds[0], bounds[1]), max(bounds[0], bounds[1]))  # local time repeats in autumn
        return TimeRange(*bounds)

    def touches(self, unit: Unit) -> bool:
        """Return whether the time range of `unit` overlaps this period."""
        return max(unit.begin, self.begin or unit.begin) < min(unit.end, self.end or unit.end)

    def limit_plan(self, plan: Plan) -> Plan:
        """Return the part of a plan that concerns the time ranges which overlap this period."""
        moves = tuple(move for move in plan.moves if self.touches(move.unit))
        return replace(plan, moves=moves, stays=tuple(stay for stay in plan.stays if self.touches(stay.unit)))


def require_zone(instant: object) -> None:
    """Raise BadArgument unless the value is None or a datetime with a time zone."""
    if instant is not None and not (isinstance(instant, datetime) and instant.utcoffset() is not None):
        hint = "Pass a value such as datetime(2024, 1, 5, tzinfo=UTC)."
        raise BadArgument("read time", str(instant), "the value is not a datetime with a time zone", hint)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The data quality status of the time ranges in a period, by name (such as `market_bars/2024-01-05`).

    Attributes:
        passed: The ranges that passed their checks, or that an operator released by force.
        quarantined: The ranges that failed and are waiting for `tiering release`, each with its problem.
        pending: The ranges with unchecked rows, each with the reason. Usually they are not due to move yet.
    """

    passed: tuple[str, ...]
    quarantined: Mapping[str, str]
    pending: Mapping[str, str]


def verdict_of(plan: Plan, residences: Sequence[Residence], checked_begins: Collection[datetime]) -> Verdict:
    """Sort a plan's time ranges into those that passed, failed or still await their data quality checks.

    `checked_begins` contains the start of each range whose unfinished move has already passed the checks.
    """
    reasons = {move.unit.begin: f"{move.transition} is due" for move in plan.moves}
    for stay in plan.stays:
        reasons[stay.unit.begin] = "; ".join(reason.text for reason in stay.reasons)
    passed = []
    quarantined = {}
    pending = {}
    for residence in residences:
        if residence.unit.begin not in reasons:
            continue
        if residence.quarantine:
            quarantined[residence.unit.name] = residence.quarantine
        elif residence.unit.begin in checked_begins or (residence.tier is not Tier.HOT and not residence.late_count):
            passed.append(residence.unit.name)
        else:
            pending[residence.unit.name] = reasons[residence.unit.begin]
    return Verdict(tuple(passed), quarantined, pending)
