"""Decide which time ranges `tiering rehydrate` must load from S3 into the database, and which are already loaded."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from tiering.errors import PermanentError
from tiering.model import Residence, Tier, Unit


class RehydrationAction(StrEnum):
    """What `tiering rehydrate` does with a time range: load it from S3, keep its existing copy longer, or nothing."""

    COPY = "copy"
    EXTEND = "extend"
    NOTHING = "nothing"


@dataclass(frozen=True, slots=True)
class RequestedUnit:
    """A time range that `tiering rehydrate` was asked to load from S3, with the planned action and the reason for
    it.
    """

    unit: Unit
    verb: RehydrationAction
    text: str


def plan_rehydration(
    residences: Sequence[Residence], copies: Mapping[datetime, int], begin: datetime, end: datetime
) -> tuple[RequestedUnit, ...]:
    """Decide for each time range that overlaps `[begin, end)` whether to load it from S3. Ranges are always loaded
    whole.

    `copies` maps the start of each already loaded range to the data version of that copy.

    Raises:
        PermanentError: The period is empty.
    """
    if begin >= end:
        raise PermanentError(
            "rehydrate", f"{begin} … {end}", "the time range is empty", "Give an end that is after the start."
        )
    actions = []
    for residence in residences:
        unit = residence.unit
        if unit.end <= begin or unit.begin >= end:
            continue
        if residence.tier is not Tier.COLD:
            actions.append(RequestedUnit(unit, RehydrationAction.NOTHING, f"is {residence.tier}"))
        elif copies.get(unit.begin) == unit.generation:
            actions.append(RequestedUnit(unit, RehydrationAction.EXTEND, "has a copy of this generation"))
        else:
            reason = "has an older copy" if unit.begin in copies else "is cold"
            actions.append(RequestedUnit(unit, RehydrationAction.COPY, reason))
    return tuple(actions)
