"""The nouns of regions: who is to be the primary, what each one's copies are good for, and the picture of all."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum

from tiering.model.text import markdown


class Decide(StrEnum):
    """Who says that another region takes over."""

    PERSON = "person"
    AUTOMATIC = "automatic"


@dataclass(frozen=True, slots=True)
class RegionPolicy:
    """The owner's `regions:`.

    Attributes:
        primary: the region that takes writes when all is well.
        backups: those that keep copies, the first choice first.
        witness: where the bucket is that says who may be primary; never the primary itself.
        lag: a copy further behind than this is told to people.
        failover: at most so long from the decision until another region serves.
        decide: who decides.
    """

    primary: str
    backups: tuple[str, ...]
    witness: str
    lag: timedelta = timedelta(seconds=30)
    failover: timedelta = timedelta(minutes=5)
    decide: Decide = Decide.PERSON

    @property
    def names(self) -> tuple[str, ...]:
        """Every region once, the primary first."""
        return tuple(dict.fromkeys((self.primary, *self.backups, self.witness)))


class Role(StrEnum):
    """What a store is in its region now."""

    PRIMARY = "primary"
    COPY = "copy"
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class Copy:
    """One store in one region.

    Attributes:
        store: `<store>/<source>`, as the heartbeat names it.
        region: where.
        role: it takes writes, follows, or does not answer.
        reached: when the newest heartbeat in it was made; None: there is none, or it does not answer.
        lag: how far it is behind the primary; None where that cannot be told.
        why_not: why it cannot take over; empty: it can.
    """

    store: str
    region: str
    role: Role
    reached: datetime | None = None
    lag: timedelta | None = None
    why_not: str = ""

    @property
    def can_take_over(self) -> bool:
        """Tell whether it could be the primary, or is."""
        return not self.why_not


@dataclass(frozen=True, slots=True)
class Region:
    """A region with its stores.

    Attributes:
        name: as the policy has it.
        copies: of every store that is there.
        why_not: what keeps the whole region from taking over, besides its copies.
    """

    name: str
    copies: tuple[Copy, ...] = ()
    why_not: str = ""

    @property
    def is_primary(self) -> bool:
        """Tell whether every store that answers here takes writes."""
        roles = {copy.role for copy in self.copies} - {Role.SILENT}
        return roles == {Role.PRIMARY}

    @property
    def can_take_over(self) -> bool:
        """Tell whether all of it could be the primary, or is."""
        return bool(self.copies) and not self.why_not and all(copy.can_take_over for copy in self.copies)

    @property
    def lag(self) -> timedelta | None:
        """How far the last of its stores is behind; None where that cannot be told of one."""
        lags = [copy.lag for copy in self.copies]
        known = [lag for lag in lags if lag is not None]
        return max(known) if known and len(known) == len(lags) else None


@dataclass(frozen=True, slots=True)
class Picture:
    """All regions at one moment.

    Attributes:
        at: when it was taken.
        primary: the region that takes writes; empty: none does, or two do.
        regions: in the policy's order.
        problems: what a person should look at, in words.
    """

    at: datetime
    primary: str
    regions: tuple[Region, ...]
    problems: tuple[str, ...] = ()

    def of(self, name: str) -> Region:
        """Return a region; KeyError where there is none of this name."""
        return {region.name: region for region in self.regions}[name]


class Step(StrEnum):
    """A failover's steps, in their order; each may be killed and done again."""

    LOOK = "look"
    APPROVED = "approved"
    FENCED = "fenced"
    DRAINED = "drained"
    PROMOTED = "promoted"
    VERIFIED = "verified"
    OPEN = "open"
    TOLD = "told"


@dataclass(frozen=True, slots=True)
class SwitchPlan:
    """What a failover would do.

    Attributes:
        to: the region that takes over.
        old: the one that was the primary.
        reached: by store, until when its copy there has everything; None: it has nothing.
        refusals: why it cannot be done now.
        is_guarded: the old region stops by itself when its lease is ended; else a person has to be sure that it is off.
        phrase: what a person writes to approve.
        is_planned: the old region lives: its writers are stopped first, its copies get everything, and nothing is lost.
        approved_by: who approved what an earlier run has begun and not ended: the old region is fenced already.
        silent: the stores of the old region that do not answer, each with the cause.
    """

    to: str
    old: str
    reached: tuple[tuple[str, datetime | None], ...]
    refusals: tuple[str, ...]
    is_guarded: bool
    phrase: str
    is_planned: bool = False
    approved_by: str = ""
    silent: tuple[str, ...] = ()

    @property
    def outlook(self) -> str:
        """Say whether anything is lost, and why."""
        if self.is_planned:
            return f"{self.old} lives: its writers are stopped, {self.to} gets everything, and nothing is lost."
        lost = f"{self.old} does not answer as a whole: what came after these moments is lost."
        return f"{lost} Silent: {'; '.join(self.silent)}" if self.silent else lost

    @property
    def is_sure(self) -> bool:
        """Tell whether nobody has to see to it that the old region is off."""
        return self.is_guarded or self.is_planned

    @property
    def markdown(self) -> str:
        """What a person reads before approving."""
        lines = [f"## Let {self.to} take over from {self.old}", "", markdown(self.outlook)]
        if not self.is_sure:
            lines += ["", f"**Nothing guards {self.old}: be sure that its servers are off, and stay so.**"]
        lines += ["", "| store | everything until |", "|---|---|"]
        lines += [
            f"| {markdown(store)} | {f'{at:%Y-%m-%d %H:%M:%S}Z' if at else 'nothing has arrived'} |"
            for store, at in self.reached
        ]
        return "\n".join([*lines, "", f"To approve, write: `{self.phrase}`"])


@dataclass(frozen=True, slots=True)
class Switch:
    """A failover that was done.

    Attributes:
        to: the region that takes writes now.
        old: the one that was the primary.
        epoch: its number: whoever has a lower one writes no more.
        approved_by: the person.
        reached: by store, until when the data is there.
        seconds: that each step took; of one that an earlier run had done, what finding that out took.
    """

    to: str
    old: str
    epoch: int
    approved_by: str
    reached: tuple[tuple[str, datetime | None], ...]
    seconds: tuple[tuple[Step, float], ...]


@dataclass(frozen=True, slots=True)
class Lost:
    """What a table of a replaced primary had, and no other region got.

    Attributes:
        table: with its schema; empty: it is not there any more, or was made meanwhile.
    """

    database: str
    table: str
    inserted: int
    updated: int
    deleted: int
