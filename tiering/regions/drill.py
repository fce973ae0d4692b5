"""Drill the failover to another region: the very program that people would run, while the primary goes on untouched.

First it is looked whether there is something to fail over to: does every copy follow, is every object there, would the
old region be fenced, does the witness take records. Then `Failover` runs, with the old region taken for silent, with a
lease of its own below `drill/` in the same buckets, and with clones to promote instead of the copies.

Does not: write to a store of the primary, promote a copy, or repair what it finds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.model.recovery import Component, DrillReport, Measured, Phase, Recovery, RegionIncident
from tiering.model.regions import Copy, Picture, RegionPolicy, Role
from tiering.recovery.run import Findings
from tiering.regions.failover import Candidate, Failover
from tiering.regions.lease import RegionLease
from tiering.regions.mirror import Mirror
from tiering.stores.epochs import Records
from tiering.stores.ports import ObjectStat

PLACE = "drill/"
BUCKETS = ("lake", "files", "backups")
AGAIN_SECONDS = 1.0
SHOWN = 10
FILES = "application_data"
"""Has a heartbeat a minute: that the newest is there is enough, as its objects are compared one by one."""

COMPONENTS = {
    "postgresql": Component.POSTGRESQL_PRIMARY,
    "mongodb": Component.MONGODB,
    "redis": Component.REDIS,
    FILES: Component.ARCHIVAL_DATA,
}


@dataclass(frozen=True, slots=True)
class Kit:
    """What the drill has.

    Attributes:
        old: the region that is taken for lost.
        to: the one that would take over.
        look: takes a picture of all regions.
        lease: the real one: it is only looked at.
        mirrors: opens those of the buckets that `to` has.
        clones: opens what is promoted instead of the copies.
        not_cloned: which copies are only asked, in words.
    """

    policy: RegionPolicy
    old: str
    to: str
    look: Callable[[], Picture]
    lease: RegionLease
    mirrors: Callable[[], Sequence[Mirror]]
    clones: Callable[[], AbstractContextManager[Candidate]]
    not_cloned: str = ""


@dataclass(frozen=True, slots=True)
class Below:
    """Records under a name of their own: whoever looks for the real ones does not see them."""

    records: Records
    place: str

    def put(self, name: str, data: bytes) -> object:
        """See `Records.put`."""
        return self.records.put(self.place + name, data)

    def read(self, name: str) -> bytes:
        """See `Records.read`."""
        return self.records.read(self.place + name)

    def names(self, prefix: str) -> Iterator[ObjectStat]:
        """See `Records.names`."""
        for stat in self.records.names(self.place + prefix):
            yield replace(stat, key=stat.key.removeprefix(self.place))

    def discard(self, names: Sequence[str]) -> None:
        """See `Records.discard`."""
        self.records.discard([self.place + name for name in names])


def run_region_drill(kit: Kit, began_at: datetime) -> DrillReport:
    """Run one drill to its end; whatever is wrong is in the report."""
    run = Findings()
    lags: dict[str, timedelta | None] = {}
    with run.phase("follow", kit.to):
        lags = _follow(run, kit)
    with run.phase("guard", kit.policy.witness, "witness_unwritable"):
        _look_at_guard(run, kit, began_at)
    mirrors: Sequence[Mirror] = ()
    with run.phase("buckets", kit.to, "no_mirror"):
        mirrors = kit.mirrors()
        for name in sorted({*BUCKETS} - {mirror.pair.name for mirror in mirrors}):
            run.add_defect("no_mirror", f"{kit.to}, {name}", "there is no bucket for it")
    for mirror in mirrors:
        with run.phase("compare", f"{kit.to}, {mirror.pair.name}"):
            _compare(run, kit, mirror)
    took = None
    if run.defects:
        run.notes.append("the failover was not tried: people would have met these defects first")
    else:
        with run.phase("fail over", kit.to, "failover_failed"):
            took = _fail_over(run, kit, began_at)
    run.notes += [kit.not_cloned] if took and kit.not_cloned else []
    return _report(run, kit, began_at, lags, took)


def _follow(run: Findings, kit: Kit) -> dict[str, timedelta | None]:
    """Demand that every copy gets what the primary writes from now on; say how far behind each was when it did.

    Only heartbeats are compared, by the primary's clock: a copy that stands still is found when it is too far behind.
    """
    picture = kit.look()
    due = {copy.store: copy.reached for copy in picture.of(kit.old).copies}
    lags: dict[str, timedelta | None] = {}
    if lacking := picture.of(kit.to).why_not:
        run.add_defect("copy_unfit", kit.to, lacking)
    for copy in picture.of(kit.to).copies:
        if problem := _problem(copy, due.get(copy.store)):
            run.add_defect(*problem)
            lags[copy.store] = None
    while waiting := [copy for copy in picture.of(kit.to).copies if copy.store not in lags]:
        for copy in waiting:
            if copy.lag is None or copy.lag > kit.policy.lag:
                text = (
                    f"it has nothing newer than {copy.reached}" if copy.lag else "the primary's heartbeat has stopped"
                )
                run.add_defect("copy_stands_still", f"{kit.to}, {copy.store}", text)
            elif not _has_followed(copy, due[copy.store]):
                continue
            lags[copy.store] = copy.lag
        if len(lags) < len(picture.of(kit.to).copies):
            time.sleep(AGAIN_SECONDS)
            picture = kit.look()
    return lags


def _has_followed(copy: Copy, due: datetime | None) -> bool:
    """Tell whether a copy got something that the primary has written since it was asked."""
    if copy.reached is None or due is None:
        return False
    return copy.reached > due or (copy.reached == due and copy.store.partition("/")[0] == FILES)


def _problem(copy: Copy, due: datetime | None) -> tuple[str, str, str] | None:
    """Say what makes it needless to wait for a copy, as a defect."""
    subject = f"{copy.region}, {copy.store}"
    if copy.role is Role.SILENT:
        return "copy_silent", subject, copy.why_not
    if copy.role is Role.PRIMARY:
        return "wrong_region", subject, "it takes writes: its address leads to the primary, or both do"
    if copy.why_not:
        return "copy_unfit", subject, copy.why_not
    return None if due else ("copy_unfit", subject, "the primary has no heartbeat in it: run `tiering heartbeat`")


def _look_at_guard(run: Findings, kit: Kit, now: datetime) -> None:
    """Demand that the old region would be fenced, and that the witness takes records."""
    mark = f"{PLACE}{now:%Y%m%dT%H%M%S%fZ}"
    kit.lease.witness.put(mark, b"")
    kit.lease.witness.discard([mark])
    tenure = kit.lease.look()
    if tenure is None:
        run.add_defect("no_guard", kit.old, "no lease was ever taken: nothing stops its writers when it is cut off")
    elif tenure.region != kit.old or tenure.is_ended or tenure.silent_for > kit.lease.life / 3:
        text = f"the lease of {tenure.region} was renewed {tenure.silent_for.total_seconds():.0f} s ago"
        run.add_defect("guard_silent", kit.old, f"{text}{', and was ended' if tenure.is_ended else ''}")


def _compare(run: Findings, kit: Kit, mirror: Mirror) -> None:
    """Demand that every object is there as it is at home."""
    pair = mirror.pair
    if (pair.source.endpoint_url, pair.source.bucket) == (pair.target.endpoint_url, pair.target.bucket):
        run.add_defect("wrong_region", f"{kit.to}, {pair.name}", "its bucket is the primary's")
        return
    count = 0
    for found in mirror.compare(datetime.now(UTC) - kit.policy.lag):
        count += found is not None
        if found and count <= SHOWN:
            run.add_defect(f"object_{found.kind}", f"{kit.to}, {pair.name}", found.key)
    if count > SHOWN:
        run.notes.append(f"{count - SHOWN:,} more objects of {pair.name} are missing or differ")


def _fail_over(run: Findings, kit: Kit, now: datetime) -> timedelta:
    """Run the failover itself; return how long it took, with the wait for the old region's lease."""
    place = f"{PLACE}{now:%Y%m%dT%H%M%S%fZ}/"
    witness = Below(kit.lease.witness, place)
    buckets = {name: Below(records, place) for name, records in kit.lease.buckets.items()}
    lease = RegionLease(witness, buckets, kit.lease.life)
    one = Failover(kit.policy, kit.to, lambda _: _without(kit.look(), kit.old), lease, witness, _hear, _hear)
    try:
        with kit.clones() as candidate:
            lease.take(kit.old, now)
            done = one.run(one.plan(), candidate, "a drill", now)
    finally:
        for records in (witness, *buckets.values()):
            with suppress(errors.TieringError):  # what is left there is in nobody's way
                if left := [stat.key for stat in records.names("")]:
                    records.discard(left)
    run.phases += [Phase("step", str(step), seconds, round(run.elapsed(), 3)) for step, seconds in done.seconds]
    return timedelta(seconds=sum(seconds for _, seconds in done.seconds))


def _hear(*words: str) -> None:
    """Tell nobody: nothing has happened."""


def _without(picture: Picture, region: str) -> Picture:
    """Take a region for silent."""

    def silent(copy: Copy) -> Copy:
        return replace(copy, role=Role.SILENT, reached=None, lag=None, why_not="taken for lost")

    regions = [
        replace(one, copies=tuple(map(silent, one.copies))) if one.name == region else one for one in picture.regions
    ]
    return replace(picture, primary="", regions=tuple(regions))


def _report(
    run: Findings, kit: Kit, began_at: datetime, lags: dict[str, timedelta | None], took: timedelta | None
) -> DrillReport:
    measured = [
        Measured(
            COMPONENTS[store.partition("/")[0]], took is not None, took, lag, kit.policy.failover, kit.policy.lag, store
        )
        for store, lag in sorted(lags.items())
    ]
    return DrillReport(
        drill_id=f"{began_at:%Y%m%dT%H%M%S%f}Z-{RegionIncident.REGION_OUTAGE}",
        tier=0,
        incident=RegionIncident.REGION_OUTAGE,
        recovery=Recovery.FULL,
        scope=f"{kit.to} takes over from {kit.old}",
        seed=0,
        incident_at=began_at,
        began_at=began_at,
        ended_at=datetime.now(UTC),
        points=(),
        common_seq=0,
        phases=tuple(run.phases),
        measured=tuple(measured),
        defects=tuple(run.defects),
        notes=tuple(run.notes),
    )
