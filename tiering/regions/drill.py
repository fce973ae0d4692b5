"""Test a failover with the real failover code, while the primary region keeps serving.

The test (a drill) first checks that every replica receives new writes, that the mirrored buckets have every object,
that `tiering guard` would block writes on a lost primary, and that the witness bucket is writable. It then runs
`Failover` with the primary treated as unreachable. That run uses a separate lease under `drill/` in the same buckets,
and promotes temporary clones in place of the replicas.

The test never writes to the primary's databases, promotes a real replica, or repairs a problem that it finds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial

from pydantic import SecretStr

from tiering import errors
from tiering.backup import PgTools, WalServer, database_of, find_programs
from tiering.embedded import LocalScratchPostgres, find_postgres_bin
from tiering.model.recovery import Component, DrillReport, Measured, Phase, Recovery, RegionIncident, StageOutcome
from tiering.model.regions import Copy, Picture, RegionPolicy, Role
from tiering.model.text import TimeStyle, format_time, plural
from tiering.recovery import DrillFindings
from tiering.regions.buckets import unmirrored_reason
from tiering.regions.candidate import Candidate
from tiering.regions.config import find_regions, load_all_region_settings
from tiering.regions.failover import Failover, open_failover
from tiering.regions.lease import TTL, RegionLease
from tiering.regions.mirror import BucketMirror, open_mirrors
from tiering.regions.preflight import find_obstacles, find_weak_fences
from tiering.regions.servers import postgres_servers
from tiering.regions.status import collect_status, open_probes, poll_regions
from tiering.settings import RegionSettings, Settings
from tiering.stores.epochs import RecordStore
from tiering.stores.objects.backups import is_same_location
from tiering.stores.ports import ObjectStat
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.heartbeat import BeatLedger, PostgresBeats
from tiering.stores.servers.scratch import ScratchServer

PREFIX = "drill/"
BUCKETS = ("lake", "files", "backups")
POLL_SECONDS = 1.0
DEFECTS_SHOWN_MAX = 10
NOT_CLONED = "a clone of PostgreSQL was promoted; the MongoDB and Redis replicas are advancing and were not promoted"
NOT_ATTEMPTED = StageOutcome("not attempted because of earlier defects", is_skipped=True)
FILES = "application_data"
"""The name under which the bucket of application files is reported. It receives one heartbeat a minute.

The failover test does not wait for a new heartbeat in this bucket, because its objects are also compared one by one.
"""

COMPONENTS = {
    "postgresql": Component.POSTGRESQL_PRIMARY,
    "mongodb": Component.MONGODB,
    "redis": Component.REDIS,
    FILES: Component.ARCHIVAL_DATA,
}


@dataclass(frozen=True, slots=True)
class _RegionDrill:
    """The regions and the shared objects that one failover test works with.

    Attributes:
        old: The region that is treated as lost.
        to: The region that would take over.
        status: A function that collects the replication status of all regions.
        lease: The real lease that decides which region is the primary. The test does not change it.
    """

    policy: RegionPolicy
    old: str
    to: str
    status: Callable[[], Picture]
    lease: RegionLease


@dataclass(frozen=True, slots=True)
class _PrefixedRecords:
    """A `RecordStore` that adds a prefix to all names, to keep a failover test's records apart from real ones."""

    records: RecordStore
    prefix: str

    def put(self, name: str, data: bytes) -> object:
        return self.records.put(self.prefix + name, data)

    def read(self, name: str) -> bytes:
        return self.records.read(self.prefix + name)

    def list_objects(self, prefix: str) -> Iterator[ObjectStat]:
        for stat in self.records.list_objects(self.prefix + prefix):
            yield replace(stat, key=stat.key.removeprefix(self.prefix))

    def discard(self, names: Sequence[str]) -> None:
        self.records.discard([self.prefix + name for name in names])


class FailoverDrill:
    """One failover test. Call its methods in the order in which they are defined.

    Each method is one stage of the test. The problems that the stages find are collected for `report`.
    """

    def __init__(self, settings: Settings, drill: _RegionDrill, began_at: datetime) -> None:
        self._settings = settings
        self._drill = drill
        self._began_at = began_at
        self._incident_at = began_at
        self._places = load_all_region_settings(settings, drill.policy)
        self._run = DrillFindings()
        self._lags: dict[str, timedelta | None] = {}
        self._mirrors: dict[str, BucketMirror] = {}
        self._took: timedelta | None = None

    def check_replicas(self) -> StageOutcome:
        """Check that every replica receives the primary's writes, and measure its lag."""
        with self._run.stage() as defects, self._run.phase("follow", self._drill.to):
            status = self._drill.status()
            # A replica cannot say what it had earlier, so the incident is now, whenever the run was scheduled.
            self._incident_at = status.at
            self._lags = _check_replicas(self._run, self._drill, status)
        return StageOutcome(f"{plural(len(self._lags), 'replica')} in {self._drill.to}", tuple(defects))

    def check_guard(self) -> StageOutcome:
        """Check that writes to the primary region would be blocked if that region were cut off."""
        with self._run.stage() as defects, self._run.phase("guard", self._drill.policy.witness, "witness_unwritable"):
            _check_guard(self._run, self._drill)
        return StageOutcome(f"the guard of {self._drill.old} renews its lease", tuple(defects))

    def find_mirrors(self) -> tuple[tuple[str, ...], StageOutcome]:
        """Return the names of the mirrored buckets, and this stage's outcome. A missing mirror fails the test."""
        run = self._run
        old = self._drill.old
        to = self._drill.to
        with run.stage() as defects, run.phase("buckets", to, "no_mirror"):
            self._mirrors = {mirror.pair.name: mirror for mirror in open_mirrors(self._settings, old, to)}
            for name in sorted({*BUCKETS} - self._mirrors.keys()):
                if text := unmirrored_reason(name, self._places[old], self._places[to]):
                    run.add_defect("no_mirror", f"{to}, {name}", text)
        return tuple(self._mirrors), StageOutcome(", ".join(self._mirrors), tuple(defects))

    def compare_bucket(self, name: str) -> StageOutcome:
        """Check that the mirror of a bucket has every object."""
        with self._run.stage() as defects, self._run.phase("compare", f"{self._drill.to}, {name}"):
            _compare_mirror(self._run, self._drill, self._mirrors[name])
        return StageOutcome("the mirror has every object", tuple(defects))

    def check_privileges(self) -> StageOutcome:
        """Check the privileges and preconditions of a planned failover, unless an earlier stage has failed."""
        run = self._run
        drill = self._drill
        if run.defects:
            return NOT_ATTEMPTED
        with run.stage() as defects, run.phase("preflight", drill.to):
            for subject, cause in find_obstacles(self._places, drill.lease, drill.old, drill.to, is_planned=True):
                run.add_defect("switch_refused", subject, cause)
        weaknesses = find_weak_fences(self._places[drill.old], self._places[drill.old])
        limits = [f"{store}: {weakness}" for store, weakness in weaknesses.items() if weakness]
        return StageOutcome("; ".join(["nothing prevents a switchover", *limits]), tuple(defects))

    def fail_over(self) -> StageOutcome:
        """Fail over to temporary clones of the replicas and stop them again, unless an earlier stage has failed."""
        run = self._run
        drill = self._drill
        if run.defects:
            run.notes.append("the failover was not attempted because of these defects")
            return NOT_ATTEMPTED
        with run.stage() as defects, run.phase("fail over", drill.to, "failover_failed"):
            self._took = _fail_over(run, drill, _open_clones(self._settings, self._places[drill.to]), self._began_at)
            run.notes.append(NOT_CLONED)
        return StageOutcome(NOT_CLONED, tuple(defects))

    def report(self) -> DrillReport:
        """Build the test's report, which compares the measured failover time and lag with the policy's limits."""
        return _build_report(self._run, self._drill, self._began_at, self._incident_at, self._lags, self._took)


@contextmanager
def open_drill(settings: Settings, now: datetime, ttl: timedelta = TTL) -> Iterator[FailoverDrill | None]:
    """Prepare a test of a failover from the current primary region to the next region.

    Yield None if no other region has databases.

    Raises:
        SettingsError: The witness bucket, which records the primary region, is not configured.
    """
    policy = find_regions(settings)
    if policy is None:
        yield None
        return
    old = collect_status(settings, policy).primary or policy.primary
    regions = load_all_region_settings(settings, policy)
    candidates = (name for name in (*policy.backups, policy.primary) if name != old and name in regions)
    to = next((name for name in candidates if regions[name].hot_pg_url), None)
    if to is None:
        yield None
        return
    lease = open_failover(settings, policy, to, _discard_message, ttl).lease
    with open_probes(settings, policy) as probes:
        drill = _RegionDrill(policy, old, to, lambda: poll_regions(policy, probes, datetime.now(UTC)), lease)
        yield FailoverDrill(settings, drill, now)


def drill_regions(settings: Settings, now: datetime, ttl: timedelta = TTL) -> DrillReport | None:
    """Run all stages of a failover test and return its report, or None if no other region has databases."""
    with open_drill(settings, now, ttl) as drill:
        if drill is None:
            return None
        drill.check_replicas()
        drill.check_guard()
        buckets, _ = drill.find_mirrors()
        for bucket in buckets:
            drill.compare_bucket(bucket)
        drill.check_privileges()
        drill.fail_over()
        return drill.report()


def _check_replicas(run: DrillFindings, drill: _RegionDrill, status: Picture) -> dict[str, timedelta | None]:
    """Wait until every replica has received a new write from the primary, and return each replica's lag.

    The returned lags are those in `status`, from before the wait. Progress is measured only by Tiering's heartbeat
    records, using the primary's clock. A replica whose lag exceeds the policy's limit is recorded as stalled.
    """
    incident_lags = {copy.store: copy.lag for copy in status.of(drill.to).copies}
    baseline = {copy.store: copy.reached for copy in status.of(drill.old).copies}
    lags: dict[str, timedelta | None] = {}
    if obstacle := status.of(drill.to).why_not:
        run.add_defect("copy_unfit", drill.to, obstacle)
    for copy in status.of(drill.to).copies:
        if problem := _replica_defect(copy, baseline.get(copy.store)):
            run.add_defect(*problem)
            lags[copy.store] = None

    while pending_copies := [copy for copy in status.of(drill.to).copies if copy.store not in lags]:
        for copy in pending_copies:
            if copy.lag is None or copy.lag > drill.policy.lag:
                text = (
                    f"replication has stalled: the replica's newest heartbeat is from {copy.reached}"
                    if copy.lag
                    else "the primary's heartbeat stopped"
                )
                run.add_defect("copy_stands_still", f"{drill.to}, {copy.store}", text)
            elif not _has_new_heartbeat(copy, baseline[copy.store]):
                continue
            lags[copy.store] = incident_lags[copy.store]
        if len(lags) < len(status.of(drill.to).copies):
            time.sleep(POLL_SECONDS)
            status = drill.status()
    return lags


def _has_new_heartbeat(copy: Copy, baseline: datetime | None) -> bool:
    """Return whether a replica has received a heartbeat that was written after the failover test started."""
    if copy.reached is None or baseline is None:
        return False
    return copy.reached > baseline or (copy.reached == baseline and copy.store.partition("/")[0] == FILES)


def _replica_defect(copy: Copy, baseline: datetime | None) -> tuple[str, str, str] | None:
    """Return the problem that makes it pointless to wait for a replica to catch up, or None."""
    subject = f"{copy.region}, {copy.store}"
    if copy.role is Role.SILENT:
        return "copy_silent", subject, copy.why_not
    if copy.role is Role.PRIMARY:
        return (
            "wrong_region",
            subject,
            (
                "this server should be a replica, but it accepts writes: either its address is the primary's, or "
                "there are two primaries"
            ),
        )
    if copy.why_not:
        return "copy_unfit", subject, copy.why_not
    return None if baseline else ("copy_unfit", subject, "the primary store has no heartbeat: run `tiering heartbeat`")


def _check_guard(run: DrillFindings, drill: _RegionDrill) -> None:
    """Check that two regions cannot both become the primary.

    The witness bucket must enforce conditional writes, and `tiering guard` must be running in the primary region, so
    that it would block writes there.
    """
    drill.lease.require_exclusive()
    tenure = drill.lease.current_tenure()
    if tenure is None:
        run.add_defect(
            "no_guard",
            drill.old,
            "`tiering guard` never held the lease in this region, so nothing blocks writes there if the region "
            "is cut off",
        )
    elif tenure.region != drill.old or tenure.is_revoked or tenure.silent_for > drill.lease.ttl / 3:
        text = f"the lease of {tenure.region} was renewed {tenure.silent_for.total_seconds():.0f} s ago"
        run.add_defect("guard_silent", drill.old, f"{text}{' and is revoked' if tenure.is_revoked else ''}")


def _compare_mirror(run: DrillFindings, drill: _RegionDrill, mirror: BucketMirror) -> None:
    """Check that a mirror has every object of its source."""
    pair = mirror.pair
    if is_same_location(pair.source, pair.target):
        run.add_defect(
            "wrong_region", f"{drill.to}, {pair.name}", "the region uses the same bucket as the primary region"
        )
        return
    count = archived_count = 0
    for difference in mirror.compare(datetime.now(UTC) - max(drill.policy.lag, mirror.delay_max)):
        if difference is None:
            continue
        if difference.is_archived:
            archived_count += 1
            continue
        count += 1
        if count <= DEFECTS_SHOWN_MAX:
            run.add_defect(f"object_{difference.kind}", f"{drill.to}, {pair.name}", difference.key)

    if archived_count:
        run.notes.append(
            f"{pair.name}: {plural(archived_count, 'object')} in deep archive cannot be copied until restored"
        )
    if count > DEFECTS_SHOWN_MAX:
        run.notes.append(f"{pair.name}: {plural(count - DEFECTS_SHOWN_MAX, 'more object')} missing or different")


def _fail_over(
    run: DrillFindings, drill: _RegionDrill, clones: AbstractContextManager[Candidate], now: datetime
) -> timedelta:
    """Fail over to the clones; return the duration, including the wait for the old lease to expire."""
    prefix = f"{PREFIX}{format_time(now, TimeStyle.ID_MICROSECOND)}/"
    witness = _PrefixedRecords(drill.lease.witness, prefix)
    buckets = {name: _PrefixedRecords(records, prefix) for name, records in drill.lease.buckets.items()}
    lease = RegionLease(witness, buckets, drill.lease.ttl)
    failover = Failover(
        drill.policy,
        drill.to,
        lambda _: _with_region_lost(drill.status(), drill.old),
        lease,
        _discard_message,
        _discard_message,
    )

    try:
        with clones as candidate:
            # No guard renews or confirms the drill's lease, so the failover waits for its TTL as in a real outage.
            lease.take(drill.old, now)
            result = failover.run(failover.plan(), candidate, "a drill", now)
    finally:
        for records in (witness, *buckets.values()):
            with suppress(errors.TieringError):  # leftover records are harmless
                if leftovers := [stat.key for stat in records.list_objects("")]:
                    records.discard(leftovers)
    run.phases += [Phase("step", str(step), seconds, round(run.elapsed(), 3)) for step, seconds in result.seconds]
    return timedelta(seconds=sum(seconds for _, seconds in result.seconds))


def _discard_message(*texts: str) -> None:
    """Discard a message, because a failover test must not send failover notifications."""


def _with_region_lost(status: Picture, region: str) -> Picture:
    """Return a copy of `status` in which all servers and buckets of `region` are marked as unreachable."""

    def mark_silent(copy: Copy) -> Copy:
        return replace(copy, role=Role.SILENT, reached=None, lag=None, why_not="treated as lost")

    regions = [
        replace(entry, copies=tuple(map(mark_silent, entry.copies))) if entry.name == region else entry
        for entry in status.regions
    ]
    return replace(status, primary="", regions=tuple(regions))


def _build_report(
    run: DrillFindings,
    drill: _RegionDrill,
    began_at: datetime,
    incident_at: datetime,
    lags: dict[str, timedelta | None],
    duration: timedelta | None,
) -> DrillReport:
    measurements = [
        Measured(
            COMPONENTS[store.partition("/")[0]],
            duration is not None,
            duration,
            None if duration is None else lag,
            drill.policy.failover,
            drill.policy.lag,
            store,
        )
        for store, lag in sorted(lags.items())
    ]
    return DrillReport(
        drill_id=f"{format_time(began_at, TimeStyle.ID_MICROSECOND)}-{RegionIncident.REGION_OUTAGE}",
        tier=0,
        incident=RegionIncident.REGION_OUTAGE,
        recovery=Recovery.FULL,
        scope=f"{drill.to} takes over from {drill.old}",
        seed=0,
        incident_at=incident_at,
        began_at=began_at,
        ended_at=datetime.now(UTC),
        points=(),
        common_seq=0,
        phases=tuple(run.phases),
        measured=tuple(measurements),
        defects=tuple(run.defects),
        notes=tuple(run.notes),
    )


@contextmanager
def _open_clones(settings: Settings, region: RegionSettings) -> Iterator[Candidate]:
    """Make temporary copies of a region's PostgreSQL standbys, which a failover test promotes in their place.

    Starting a copy promotes it, with all the WAL that the standby had received.
    """
    steps: dict[str, Callable[[], None]] = {}
    ledgers: list[BeatLedger] = []
    scratch = LocalScratchPostgres(settings.scratch_dir, find_programs)
    with ExitStack() as exit_stack:
        for source, url in postgres_servers(region).items():
            data = exit_stack.enter_context(scratch.directory()) / "data"
            facts = WalServer(url).facts()
            PgTools(find_postgres_bin()).of_version(int(facts["server_version"]), source).clone(url, data)
            server = scratch.start(data, str(facts["superuser"]))
            steps[f"postgresql/{source}"] = partial(
                _start_clone, f"postgresql/{source}", url, server, exit_stack, ledgers
            )
        yield Candidate(steps, ledgers)


def _start_clone(
    name: str,
    url: SecretStr,
    server: AbstractContextManager[ScratchServer],
    exit_stack: ExitStack,
    ledgers: list[BeatLedger],
) -> None:
    clone = exit_stack.enter_context(server).url(database_of(url))
    ledgers.append(PostgresBeats(name, exit_stack.enter_context(closing(Postgres(clone, name)))))
