"""What the user has asked `tiering init` to draft."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from tiering.onboarding.plan.candidates import MoveAge


@dataclass(frozen=True, slots=True)
class DraftRequest:
    """The arguments of `tiering init` that decide what is drafted.

    Attributes:
        names: The tables and collections to inspect. If empty, everything of at least `size_bytes_min` is inspected.
        zone: The time zone to propose for times that have none.
        time_names: The time column that the user chose for a table or collection.
        children: The tables that the user accepts as child tables, whatever their sample shows.
        acknowledged: The obstacles that the user accepts, by their names in the policy key `acknowledge`.
    """

    age: MoveAge
    names: Collection[str] = ()
    size_bytes_min: int = 0
    zone: str = "UTC"
    time_names: Mapping[str, str] = field(default_factory=dict)
    children: Collection[str] = ()
    acknowledged: Collection[str] = ()
