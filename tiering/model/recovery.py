"""Data classes for disaster recovery and its tests (drills): objectives, recovery points, measurements and reports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum

from pydantic import BaseModel, Field

from tiering.model.backup import StoreName
from tiering.model.incident import Incident as Incident
from tiering.model.incident import RegionIncident as RegionIncident
from tiering.model.reconcile import Reconciled


class Recovery(StrEnum):
    """Whether a recovery restores all databases that a group of components needs, or only the failed databases."""

    FULL = "full"
    PARTIAL = "partial"


PLATFORM_COMPONENT = "mongodb/platform"
"""The component name of the MongoDB of TradingAgents-CN. Every full recovery test of recovery tier 1 includes it."""


class Component(StrEnum):
    """The built-in components that a disaster recovery test can recover: the databases and the jobs that move data.

    Application components are defined in the policy file.
    """

    REDIS = "redis"
    POSTGRESQL_PRIMARY = "postgresql_primary"
    MONGODB = "mongodb"
    BATCH_JOBS = "batch_jobs"
    ARCHIVAL_DATA = "archival_data"


class Pick(StrEnum):
    """How a disaster recovery test chose the point in time to restore to."""

    LATEST = "latest"
    RANDOM = "random"
    OLDEST = "oldest"
    INVENTORY = "inventory"
    """The time of the newest backup of the Parquet files. They are tested at this time if the metadata backup is
    newer.
    """


@dataclass(frozen=True, slots=True)
class ProbeQuery:
    """A read query from the policy file, with which a disaster recovery test checks a restored database.

    Attributes:
        text: SQL, a MongoDB command as Extended JSON, or a Redis command.
        database: `hot` or `warm`. Only used for PostgreSQL and MongoDB.
        rows_min: The check fails if the result has fewer rows, unless production had just as few.
        timeout: How long the query may run. None means the RTO of the component's recovery tier.
    """

    store: StoreName
    text: str
    database: str = "hot"
    rows_min: int = 0
    timeout: timedelta | None = None


@dataclass(frozen=True, slots=True)
class Probe:
    """A check that shows whether a component works after it has been restored.

    Attributes:
        stores: The databases that the check needs.
        query: The query to run, or None for a built-in check.
    """

    name: str
    component: str
    stores: frozenset[StoreName]
    query: ProbeQuery | None = None


@dataclass(frozen=True, slots=True)
class Objective:
    """The recovery time and recovery point objectives (RTO and RPO) for a group of components that recover together.

    Attributes:
        tier: The group's number. Group 1 is recovered first.
        rto: The maximum time from the incident until the components work again.
        rpo: The maximum span of recent writes that may be lost.
        probes: The checks for the components. A component is recovered when all of its checks pass.
    """

    tier: int
    components: tuple[str, ...]
    rto: timedelta
    rpo: timedelta
    probes: tuple[Probe, ...]

    @property
    def stores(self) -> frozenset[StoreName]:
        """The databases and buckets that the components of this recovery group need."""
        return frozenset(store for probe in self.probes for store in probe.stores)


@dataclass(frozen=True, slots=True)
class Objectives:
    """The `disaster_recovery:` section of the policy file.

    Attributes:
        detection: The time that it takes to detect an incident. It is added to every measured recovery time.
        probe: The time within which a component's test query must return.
        unused: The components that the policy file defines but assigns to no recovery tier.
        platform_rpo: The RPO for the MongoDB of TradingAgents-CN. By default, this is the RPO of recovery tier 1.
    """

    tiers: tuple[Objective, ...]
    recoveries: Mapping[Incident, Recovery]
    detection: timedelta
    probe: timedelta
    unused: tuple[str, ...] = ()
    platform_rpo: timedelta | None = None

    def of(self, tier: int) -> Objective:
        """Return the RTO and RPO of a recovery tier. Raise KeyError if there is no such tier."""
        return {objective.tier: objective for objective in self.tiers}[tier]


@dataclass(frozen=True, slots=True)
class Scope:
    """The components and databases that a disaster recovery test has to restore.

    Attributes:
        components: The components that must work afterwards.
        probes: The checks to run, which are those checks of the components that use a failed database.
        failed: The databases that are assumed to be lost.
        stores: The databases to restore. These include copies of the surviving ones, which the test must not touch.
    """

    recovery: Recovery
    components: tuple[str, ...]
    probes: tuple[Probe, ...]
    failed: tuple[StoreName, ...]
    stores: tuple[StoreName, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Window:
    """The range of times to which one database can be restored.

    Attributes:
        moments: The only restorable times. Empty if archived WAL or oplog makes the whole range restorable.
        gap: A description of what is missing from the archive between or after those times, or empty.
        holes: Open intervals that cannot be restored, such as from the end of an archive to the next backup.
        abandoned: Open intervals whose commits are not on the current timeline, although they may be restorable.
        timelines: A description of the timelines, if there is more than one.
    """

    store: StoreName
    source: str
    begins: datetime
    ends: datetime
    moments: tuple[datetime, ...] = ()
    gap: str = ""
    holes: tuple[tuple[datetime, datetime], ...] = ()
    abandoned: tuple[tuple[datetime, datetime], ...] = ()
    timelines: str = ""


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """A point in time that a disaster recovery test restores to, and how it was chosen."""

    pick: Pick
    at: datetime


@dataclass(frozen=True, slots=True)
class Beat:
    """A heartbeat: a small record that is regularly written to every database, to measure data loss after a restore.

    Attributes:
        chain: The ID of the series of heartbeats. It changes when an operator starts a new series.
        seq: The sequence number, which counts from 1 without gaps.
        at: When the heartbeat was created, by the primary's clock.
        digest: sha256(previous digest || payload), in hexadecimal.
    """

    chain: str
    seq: int
    at: datetime
    digest: str


@dataclass(frozen=True, slots=True)
class ChainVerdict:
    """The result of checking that the hash-linked heartbeat records in a restored database have no gaps or errors.

    Attributes:
        first: the oldest heartbeat examined; None if there is none.
        last: the newest heartbeat up to which the chain is unbroken.
        problem: why the chain is invalid; empty if it is valid.
    """

    store: str
    first: Beat | None
    last: Beat | None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Phase:
    """The name and duration of one phase of a disaster recovery test."""

    name: str
    subject: str
    seconds: float
    ended_after_s: float


@dataclass(frozen=True, slots=True)
class Defect:
    """A reason why a disaster recovery test failed: a stable code, the affected database or component, and a
    message.
    """

    code: str
    subject: str
    text: str


@dataclass(frozen=True, slots=True)
class StageOutcome:
    """The result of one stage of a disaster recovery test.

    `is_skipped` means that the stage had nothing to work on, usually because an earlier stage failed.
    """

    text: str
    defects: tuple[Defect, ...] = ()
    is_skipped: bool = False


@dataclass(frozen=True, slots=True)
class DrillPlan:
    """What a disaster recovery test will restore and check.

    Attributes:
        sources: The servers to restore, each as `<store>/<source>`, such as `postgresql/hot`.
        points: The times to restore to, latest first. Empty if there is no time to which all servers can be restored.
        needs_search: Whether the data at the latest time is corrupt, so that the last good time must still be found.
    """

    sources: tuple[str, ...]
    points: tuple[RecoveryPoint, ...]
    components: tuple[str, ...]
    outcome: StageOutcome
    needs_search: bool = False

    def components_at(self, point: RecoveryPoint) -> tuple[str, ...]:
        """Return the components to test after restoring to `point`.

        Components are only tested at the latest point in time. Older points are only restored and verified.
        """
        return self.components if point.pick is Pick.LATEST else ()


@dataclass(frozen=True, slots=True)
class Measured:
    """The recovery time and data loss that were measured for a component, together with its objectives.

    Attributes:
        is_recovered: Whether the component's databases were restored and its checks passed.
        rto: The time from the incident to the component's first correct result. None if there was no such result.
        rpo: The time between the last recovered write and the incident. None if unknown or not recovered.
        text: A description of the checks and their results.
        rpo_borrowed_from: Where `rpo` was measured, if not in the component's own databases.
    """

    component: str
    is_recovered: bool
    rto: timedelta | None
    rpo: timedelta | None
    rto_objective: timedelta
    rpo_objective: timedelta
    text: str = ""
    rpo_borrowed_from: str = ""

    @property
    def is_met(self) -> bool:
        """Whether the component was recovered within both its recovery time (RTO) and its data loss (RPO) objective."""
        in_time = self.rto is not None and self.rto <= self.rto_objective
        return self.is_recovered and in_time and self.rpo is not None and self.rpo <= self.rpo_objective


@dataclass(frozen=True, slots=True)
class DrillReport:
    """The result of a disaster recovery test (a drill).

    Attributes:
        drill_id: An ID of the form `<UTC time>-tier<n>-<incident>`.
        tier: The recovery tier that was tested, or 0 for a test of a whole region.
        scope: An explanation of why these databases and components were chosen.
        seed: The seed for all random choices.
        incident_at: The time of the simulated incident. Nothing that was stored later was used.
        common_seq: The number of the last heartbeat that all databases had at the latest recovery point, or 0.
    """

    drill_id: str
    tier: int
    incident: Incident | RegionIncident
    recovery: Recovery
    scope: str
    seed: int
    incident_at: datetime
    began_at: datetime
    ended_at: datetime
    points: tuple[RecoveryPoint, ...]
    common_seq: int
    phases: tuple[Phase, ...]
    measured: tuple[Measured, ...]
    defects: tuple[Defect, ...]
    notes: tuple[str, ...] = field(default=())

    @property
    def passed(self) -> bool:
        """Whether the recovery test found no problem, and every component met its RTO and RPO."""
        return bool(self.measured) and not self.defects and all(measurement.is_met for measurement in self.measured)


@dataclass(frozen=True, slots=True)
class Recovered:
    """The result of restoring one database or bucket: where it was restored to, and whether that succeeded."""

    store: StoreName
    place: str
    is_good: bool
    text: str
    omitted: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RecoveryOutcome:
    """The result of recovering the databases and buckets from backups.

    Attributes:
        reconciled: The result of making Tiering's metadata match the restored data. None if the configured servers were
            not the ones restored, or if this step could not run yet.
        notes: What the operator still has to know or do.
        backups: The ID of the full backup that was taken of each server afterwards.
        unfinished: Why a new backup or a new series of heartbeats could not be started afterwards.
    """

    recovered: list[Recovered]
    reconciled: Reconciled | None = None
    notes: tuple[str, ...] = ()
    backups: Mapping[str, str] = field(default_factory=dict, hash=False)
    unfinished: tuple[str, ...] = ()

    @property
    def failures(self) -> list[str]:
        """The error message for each database or bucket that could not be restored."""
        return [recovered.text for recovered in self.recovered if not recovered.is_good]

    @property
    def loss(self) -> str:
        """A message about the rows that are lost and what the backups lacked; empty if everything is back."""
        losses = []
        if self.reconciled and self.reconciled.losses:
            losses.append(f"rows are lost: {self.reconciled.summary}")
        if omitted := [name for recovered in self.recovered for name in recovered.omitted]:
            losses.append(f"the backups lack {', '.join(omitted)}")
        return f"restored, but {'; '.join(losses)}" if losses else ""

    @property
    def remarks(self) -> list[str]:
        """Sentences for the final report: the result of the reconciliation, the new backups, unfinished steps and
        notes.
        """
        remarks = [f"Reconciled: {self.reconciled.summary}."] if self.reconciled else []
        remarks += [f"Backed up {source}: {backup_id}." for source, backup_id in self.backups.items()]
        remarks += [f"Not finished: {problem} Then run `tiering recover --finish`." for problem in self.unfinished]
        return [*remarks, *self.notes]


@dataclass(frozen=True, slots=True)
class Destinations:
    """Where a recovery will restore each database, with warnings for the operator.

    Attributes:
        into: The destination for each `store` or `store/source`. Empty if nothing needs to be recovered.
        warnings: What is left out and why, and what the operator has to do first.
        is_side_copy: Whether the restored servers will run alongside production instead of replacing it.
    """

    into: Mapping[str, str]
    warnings: tuple[str, ...] = ()
    is_side_copy: bool = False


class Approval(BaseModel):
    """An operator's response to a plan."""

    approve: bool = Field(default=False, description="Carry out the plan. Otherwise the run is cancelled.")
    approved_by: str = Field(default="", description="Your name, for the log and the notification.")
    confirm: str = ""


def round_up_to_second(at: datetime) -> datetime:
    """Round an incident's time up to a whole second, because object stores do not record finer times."""
    return at.replace(microsecond=0) + timedelta(seconds=1) if at.microsecond else at
