"""Data classes for multi-region setups: the policy settings, the replication status, and failovers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum

from tiering.model.reconcile import Reconciled
from tiering.model.text import TimeStyle, format_time, markdown

FENCED = "it is fenced"
"""The reason (`Copy.why_not`) that is reported for a PostgreSQL primary whose writes have been blocked."""

READ_ONLY = "it is read-only, but a client that requests READ WRITE can still write"
"""The reason that is reported for a PostgreSQL primary that has only the weaker fence, a read-only default."""

MONGO_UNCOUNTED = "The number of lost MongoDB writes is unknown."


class Decide(StrEnum):
    """Whether a failover to another region is decided by a person or automatically."""

    PERSON = "person"
    AUTOMATIC = "automatic"


@dataclass(frozen=True, slots=True)
class RegionPolicy:
    """The `regions:` section of the policy file, which configures replication and failover between regions.

    Attributes:
        primary: The region that normally accepts writes.
        backups: The regions that have replicas and can take over, in order of preference.
        witness: The region of the S3 bucket that records which region is the primary. It must differ from `primary`.
        lag: The replication lag above which a problem is reported.
        failover: The longest time allowed from the decision to fail over until another region serves requests.
        decide: Whether a person decides to fail over, or the failover starts automatically.
    """

    primary: str
    backups: tuple[str, ...]
    witness: str
    lag: timedelta = timedelta(seconds=30)
    failover: timedelta = timedelta(minutes=5)
    decide: Decide = Decide.PERSON

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all regions without duplicates, starting with the primary region."""
        return tuple(dict.fromkeys((self.primary, *self.backups, self.witness)))


class Role(StrEnum):
    """A database's current role in its region: primary, replica (COPY) or unreachable (SILENT)."""

    PRIMARY = "primary"
    COPY = "copy"
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class Copy:
    """The replication status of one database or bucket in one region.

    Attributes:
        store: The name of the database or bucket, such as `postgresql/hot`.
        region: The region's name.
        role: Primary, replica, or unreachable.
        reached: The time of the newest heartbeat record that has arrived. None if there is none or it cannot be read.
        lag: The replication lag. None if unknown.
        why_not: Why this replica cannot be promoted. Empty if it can.
    """

    store: str
    region: str
    role: Role
    reached: datetime | None = None
    lag: timedelta | None = None
    why_not: str = ""

    @property
    def can_take_over(self) -> bool:
        """Whether this database is already the primary, or is a replica that can be promoted."""
        return not self.why_not

    @property
    def is_cache(self) -> bool:
        """Whether this database is the Redis cache, whose state never prevents a failover."""
        return self.store.startswith("redis")


@dataclass(frozen=True, slots=True)
class Region:
    """The replication status of a region and of its databases and buckets.

    Attributes:
        name: The region's name in the policy file.
        copies: The status of each database and bucket in the region.
        why_not: Why the region as a whole cannot be promoted. Each of `copies` may have its own reason too.
    """

    name: str
    copies: tuple[Copy, ...] = ()
    why_not: str = ""

    @property
    def is_primary(self) -> bool:
        """Whether every reachable database in this region accepts writes."""
        roles = {copy.role for copy in self.copies} - {Role.SILENT}
        return roles == {Role.PRIMARY}

    @property
    def can_take_over(self) -> bool:
        """Whether the whole region is the primary or can be promoted."""
        required_copies = [copy for copy in self.copies if not copy.is_cache]
        return bool(required_copies) and not self.why_not and all(copy.can_take_over for copy in required_copies)

    @property
    def lag(self) -> timedelta | None:
        """The largest replication lag of the region's databases and buckets, or None if any lag is unknown."""
        lags = [copy.lag for copy in self.copies]
        known_lags = [lag for lag in lags if lag is not None]
        return max(known_lags) if known_lags and len(known_lags) == len(lags) else None


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    """The latest term of the lease that decides which region may accept writes."""

    region: str
    epoch: int
    is_revoked: bool
    renewed_s_ago: float

    def __str__(self) -> str:
        if self.is_revoked:
            return f"The lease of {self.region} (epoch {self.epoch}) was revoked, and no region holds it."
        return f"{self.region} holds the lease (epoch {self.epoch}), last renewed {self.renewed_s_ago:.0f} s ago."


@dataclass(frozen=True, slots=True)
class Picture:
    """The replication status of all regions at one moment.

    Attributes:
        at: The time at which the status was collected.
        primary: The name of the region that accepts writes. It is empty if no region accepts writes, or if several
            regions do (split-brain).
        regions: The status of each region, in the order of the policy file.
        problems: A description of each problem that needs an operator's attention.
        lease: Who holds the lease, if the witness was asked and has answered.
    """

    at: datetime
    primary: str
    regions: tuple[Region, ...]
    problems: tuple[str, ...] = ()
    lease: LeaseStatus | None = None

    def of(self, name: str) -> Region:
        """Return the status of the named region. Raise KeyError if there is no such region."""
        return {region.name: region for region in self.regions}[name]


class Step(StrEnum):
    """The steps of a failover, in order. Each is idempotent, so an interrupted failover can be repeated."""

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
    """The plan for making another region the primary, either after a failure or as a planned switchover.

    Attributes:
        to: The region to promote.
        old: The current primary region.
        reached: For each database, the time up to which its replica has all writes, or None if it has none.
        refusals: The reasons why the failover is not possible now.
        is_guarded: Whether the old region blocks its own writes when its lease ends. If not, an operator must stop it.
        phrase: The text that the operator must type to approve the plan.
        is_planned: Whether the old region is up. If so, writes stop first, replicas catch up, and nothing is lost.
        approved_by: Who approved an earlier, unfinished attempt, which has already blocked writes in the old region.
        silent: The unreachable databases of the old region, each with the cause.
        warnings: Problems with the Redis cache. The failover continues without the cache.
        manual: The databases that a person has to promote.
        fencing_obstacle: Why the old region cannot block its own writes.
        weak_fences: For each PostgreSQL server whose fence is only a read-only default, the cause and the remedy.
        refusing: The old region's PostgreSQL servers that refuse connections once they are fenced.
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
    warnings: tuple[str, ...] = ()
    manual: tuple[str, ...] = ()
    fencing_obstacle: str = ""
    weak_fences: tuple[str, ...] = ()
    refusing: tuple[str, ...] = ()

    @property
    def outlook(self) -> str:
        """A message that tells the approver whether writes will be lost, and why."""
        if self.is_planned:
            exception = ", unless a client requests READ WRITE" if self.weak_fences else ""
            return f"{self.old} is up: its writes are stopped, {self.to} catches up, and nothing is lost{exception}."
        loss_text = f"{self.old} is not fully reachable: writes after these times are lost."
        return f"{loss_text} Unreachable: {'; '.join(self.silent)}" if self.silent else loss_text

    @property
    def notes(self) -> list[str]:
        """Warnings and manual steps to show to the person who approves the failover."""
        notes = [f"The cache may lose its keys and sessions, or be unavailable: {text}" for text in self.warnings]
        if self.fencing_obstacle:
            notes.append(f"Stop the servers of {self.old} first, and keep them off: {self.fencing_obstacle}")
        notes += self.fence_notes
        return notes + [f"You will be asked to promote {store}. Do not promote it earlier." for store in self.manual]

    @property
    def fence_notes(self) -> list[str]:
        """What the operator must know about the old region's PostgreSQL servers after they are fenced."""
        notes = [f"Stop the applications of {self.old} that request READ WRITE. {text}" for text in self.weak_fences]
        if self.refusing:
            notes.append(
                f"The fence makes {', '.join(self.refusing)} in {self.old} refuse connections. Stop that server after "
                f"the switch if a URL lists it before {self.to}, because libpq does not try the next host until then."
            )
        return notes

    def is_confirmed_by(self, phrase: str) -> bool:
        """Return whether the text that the operator typed is the confirmation phrase for this failover."""
        return phrase == self.phrase

    @property
    def is_sure(self) -> bool:
        """Whether the old region stops accepting writes without an operator's help."""
        return self.is_guarded or self.is_planned

    @property
    def markdown(self) -> str:
        """The failover plan as Markdown, to show to the person who approves it."""
        lines = [f"## Fail over from {self.old} to {self.to}", "", markdown(self.outlook)]
        lines += [line for note in self.notes for line in ("", markdown(note))]
        if not self.is_sure:
            lines += [
                "",
                f"**{self.old} has no guard that can fence it: make sure that its servers are off and stay off.**",
            ]
        lines += ["", "| store | replicated up to |", "|---|---|"]
        lines += [
            f"| {markdown(store)} | {format_time(at, TimeStyle.SECOND) if at else 'nothing has arrived'} |"
            for store, at in self.reached
        ]
        return "\n".join([*lines, "", f"To approve, write: `{self.phrase}`"])


@dataclass(frozen=True, slots=True)
class Switch:
    """The result of a completed failover to another region.

    Attributes:
        to: The new primary region.
        old: The previous primary region.
        epoch: The fencing token. A region with a lower number must not write.
        approved_by: Who approved the failover.
        reached: For each database, the time up to which it has all writes.
        seconds: The duration of each step, or of detecting that an earlier attempt had completed the step.
        reconciled: The result of making Tiering's metadata match the new primary's data. None if that failed.
        warnings: Why the Redis cache was not promoted.
        uncounted: The databases whose writes after `reached` are lost, in unknown number. Empty after a switchover.
    """

    to: str
    old: str
    epoch: int
    approved_by: str
    reached: tuple[tuple[str, datetime | None], ...]
    seconds: tuple[tuple[Step, float], ...]
    reconciled: Reconciled | None = None
    warnings: tuple[str, ...] = ()
    uncounted: tuple[str, ...] = ()

    @property
    def is_lossless(self) -> bool:
        """Whether it is known that neither the applications' writes nor moved rows were lost."""
        return not self.uncounted and self.reconciled is not None and not self.reconciled.losses


def describe_reached(reached: Sequence[tuple[str, datetime | None]], stores: Sequence[str]) -> str:
    """Say up to which time each of these databases has all writes; empty if that is known for none."""
    times = [f"{store} up to {format_time(at, TimeStyle.SECOND)}" for store, at in reached if at and store in stores]
    return f"The new primary has the writes to {' and '.join(times)}." if times else ""


def describe_uncounted(old: str, stores: Sequence[str]) -> str:
    """Say that a failover has lost an unknown number of writes to these databases; empty if there are none."""
    if not stores:
        return ""
    text = f"Writes that {old} had not replicated are lost, and have not been counted: {', '.join(stores)}."
    if any(store.startswith("postgresql") for store in stores):
        text += " To count PostgreSQL's, run `tiering regions --lost DIRECTORY` on the old data directory."
    return f"{text} {MONGO_UNCOUNTED}" if any(store.startswith("mongodb") for store in stores) else text


@dataclass(frozen=True, slots=True)
class AbortPlan:
    """The plan for aborting a failover, so that the old region remains the primary.

    Attributes:
        to: The region that was to be promoted.
        old: The region that stays the primary.
        epoch: The failover's fencing token. The old region gets the next number.
        refusals: The reasons why the failover cannot be aborted.
        pending: The databases whose promotion was requested, with an unknown result.
        phrase: The text that the operator must type to approve the abort.
    """

    to: str
    old: str
    epoch: int
    refusals: tuple[str, ...]
    pending: tuple[str, ...]
    phrase: str

    @property
    def outlook(self) -> str:
        """A message that tells the approver the consequences of aborting the failover."""
        if not self.pending:
            return f"Nothing was promoted in {self.to}: {self.old} accepts writes again, and nothing is lost."
        return (
            f"The promotion of {', '.join(self.pending)} in {self.to} was requested. Make sure that it is not in "
            "progress, and that a stopped server stays off. Any writes that it accepted are lost."
        )


@dataclass(frozen=True, slots=True)
class Lost:
    """The numbers of inserts, updates and deletes in one table that were lost in a failover.

    The former primary made these changes, but never replicated them to another region.

    Attributes:
        table: The table's qualified name. It is empty if the table has been dropped or created since.
    """

    database: str
    table: str
    inserted: int
    updated: int
    deleted: int
