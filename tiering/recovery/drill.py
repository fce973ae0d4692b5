"""Test disaster recovery (a drill): restore backups to temporary servers, and measure the RTO and RPO.

A drill covers one group of components from the policy file's `disaster_recovery` section. The code calls such a group a
tier.

The class `RecoveryDrill` implements the stages of a drill. The CLI command runs the stages through `run_stages`, and
`flows/drill.py` runs each stage as a Prefect task.

Every error is recorded as a named defect and the drill continues, so one run reports everything that is wrong. A drill
fails if it finds a defect or misses an objective. A drill uses only the backup key and what the backup repository
contained at the time of the simulated incident. It never uses production's servers, credentials or list of backups, and
it repairs nothing.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial

from tiering import errors
from tiering.backup import Catalogue, PastVault, StoreBackups, measure_clock_offset
from tiering.backup.api import backups_of
from tiering.model.backup import PLATFORM, StoreName
from tiering.model.recovery import (
    PLATFORM_COMPONENT,
    Beat,
    Defect,
    DrillPlan,
    DrillReport,
    Incident,
    Measured,
    Pick,
    Recovery,
    RecoveryPoint,
    StageOutcome,
    Window,
    round_up_to_second,
)
from tiering.model.text import TimeStyle, format_time, plural
from tiering.recovery import baseline
from tiering.recovery.corruption import Check, find_last_good
from tiering.recovery.plan import drill
from tiering.recovery.platform_drill import drill_platform
from tiering.recovery.restored_point import RestoredPoint
from tiering.recovery.run import DrillKit, DrillRun, defect_code

GRACE = timedelta(hours=1)
"""How long a scheduled backup may be overdue before a recovery test reports it, since backups take time."""

INCIDENT_WAIT_MAX = timedelta(minutes=1)
"""How far in the future a recovery test's simulated incident may be.

The test waits until that time, which may come from another machine's clock.
"""

CLOCK_SKEW_MAX = timedelta(seconds=2)
"""How long after a simulated incident a restored write may be dated before this is reported as clock skew.

Some tolerance is needed, because the backup repository's timestamps are only precise to the second.
"""

NOT_RESTORED = StageOutcome("not restored", is_skipped=True)


class RecoveryDrill:
    """Runs the stages of one disaster recovery test (a drill). `close` stops the test's temporary servers.

    Call `choose_points` first, and then `search_last_good` if the incident is a data corruption. For each point in
    time, call `restore` and `verify` for every server (these may run in parallel), then `compare`, `probe` (only at the
    latest point) and `release`. Call `report` last.

    RTO and RPO are measured from `incident_at`, which defaults to the start of the test. Without `check`, a corruption
    is simulated at a random time. With `is_quick`, only the latest point in time is restored.

    Raises:
        BadArgument: The policy file has no recovery group with the number `tier`, or the incident is in the future.
    """

    def __init__(
        self,
        kit: DrillKit,
        tier: int,
        incident: Incident,
        *,
        seed: int,
        incident_at: datetime | None = None,
        check: Check | None = None,
        is_quick: bool = False,
    ) -> None:
        if not 1 <= tier <= (count := len(kit.objectives.tiers)):
            hint = (
                "Choose tier 1, which is the only recovery group."
                if count == 1
                else f"Choose a tier from 1 to {count}."
            )
            raise errors.BadArgument(
                "drill", f"tier {tier}", "the policy file has no such recovery group under disaster_recovery", hint
            )
        failed_at = incident_at or round_up_to_second(datetime.now(UTC))
        _await_incident(failed_at)
        began_at = datetime.now(UTC)
        began = time.monotonic()
        objective = kit.objectives.of(tier)
        absent = _find_absent_stores(kit)
        scope = drill.scope_of(objective, incident, kit.objectives.recoveries[incident], seed, absent)
        run = DrillRun(kit, objective, incident, scope, seed, failed_at, failed_at, began_at, began=began)
        skipped_stores = [store for store in sorted(absent) if store in objective.stores or store in kit.cadence]
        run.notes += [f"this installation has no {store}, so none was restored" for store in skipped_stores]
        run.notes += [f"backup_strategy has no {store}" for store in scope.stores if store not in kit.cadence]
        self._run = run
        self._check = check
        self._is_quick = is_quick
        self._windows: list[tuple[StoreBackups, Window]] = []
        self._platform_window: tuple[StoreBackups, Window] | None = None
        self._points: tuple[RecoveryPoint, ...] = ()
        self._restored: dict[Pick, RestoredPoint] = {}
        self._activity = threading.Condition()
        self._stages_running = 0
        self._is_closed = False

    def choose_points(self) -> DrillPlan:
        """Choose the points in time that the recovery test restores, among those that every system's backups cover."""
        run = self._run
        with self._enter_stage() as defects:
            with run.phase("choose"):
                clock_offset = _compare_clocks(run)
                self._windows = _find_windows(run, clock_offset)
                self._platform_window = _find_platform_window(run, clock_offset)
            windows = [window for _, window in self._windows]
            self._points = drill.choose_points(windows, run.seed)[: 1 if self._is_quick else None]
            if not self._points:
                ranges = [f"{window.store} is recoverable from {window.begins} to {window.ends}" for window in windows]
                text = f"the stores have no common recoverable time: {'; '.join(ranges) or 'nothing can be restored'}"
                run.add_defect("no_recovery_point", f"tier {run.objective.tier}", text)
        needs_search = bool(self._points) and run.incident is Incident.DATA_CORRUPTION
        return replace(self._build_plan(defects), needs_search=needs_search)

    def search_last_good(self) -> DrillPlan:
        """Search for the last time before the data corruption, and test that time instead of the latest one."""
        with self._enter_stage() as defects:
            latest = _find_last_good_time(self._run, self._windows, self._points[0].at, self._check)
        self._points = (RecoveryPoint(Pick.LATEST, latest), *(point for point in self._points[1:] if point.at < latest))
        return self._build_plan(defects)

    def restore(self, point: RecoveryPoint, source: str) -> StageOutcome:
        """Restore one server's backup to a point in time, on a temporary server that runs until `release` is called."""
        backups = next(backups for backups, _ in self._windows if backups.subject == source)
        with self._enter_stage() as defects:
            copy = self._restored_point(point).restore(backups)
        return StageOutcome(f"restored from backup {copy.backup_id}" if copy else "", tuple(defects))

    def verify(self, point: RecoveryPoint, source: str) -> StageOutcome:
        """Check that a restored server is consistent, has lost no writes, and has the same schema as production."""
        with self._enter_stage() as defects:
            if source not in self._restored_point(point).copies:
                return NOT_RESTORED
            self._restored_point(point).verify(source)
        return StageOutcome("the restored data is consistent and matches the primary", tuple(defects))

    def compare(self, point: RecoveryPoint) -> StageOutcome:
        """Check that all servers were restored to the same time, and that their data agrees with the latest restore."""
        with self._enter_stage() as defects:
            if not self._restored_point(point).copies:
                return NOT_RESTORED
            windows = [window for _, window in self._windows]
            common = self._restored_point(point).compare(self._restored[Pick.LATEST], windows)
        return StageOutcome(f"all agree up to heartbeat {common.seq:,}" if common else "", tuple(defects))

    def probe(self, component: str) -> StageOutcome:
        """Run a component's test queries (probes) on the stores restored to the latest point.

        The end of the last probe determines the component's RTO.
        """
        run = self._run
        with self._enter_stage() as defects:
            if component == PLATFORM_COMPONENT and self._platform_window:
                drill_platform(run, *self._platform_window)
            for probe in (probe for probe in run.scope.probes if probe.component == component):
                # `_matching_lake` may restore further stores, so only the lake's probes evaluate it.
                restored = self._matching_lake if StoreName.LAKE in probe.stores else self._restored[Pick.LATEST]
                restored.probe([probe])
        if component in run.failed and not defects:
            return NOT_RESTORED
        _, answers = run.answered.get(component, (0.0, []))
        return StageOutcome("; ".join(answers), tuple(defects))

    def release(self, point: RecoveryPoint) -> None:
        """Stop the temporary servers that were restored to this point in time, and delete their files."""
        if point.pick is Pick.LATEST and Pick.INVENTORY in self._restored:
            self._restored[Pick.INVENTORY].close()
        self._restored_point(point).close()

    def report(self) -> DrillReport:
        """Build the drill's report, which compares the measured RTO and RPO with the objectives."""
        latest = self._restored.get(Pick.LATEST)
        return _build_report(self._run, self._points, latest.common if latest else None)

    def close(self) -> None:
        """End the recovery test: wait for its running stages, refuse new ones, and stop all its temporary servers."""
        with self._activity:
            self._is_closed = True
            self._activity.wait_for(lambda: not self._stages_running)
        for restored in self._restored.values():
            restored.close()

    @contextmanager
    def _enter_stage(self) -> Iterator[list[Defect]]:
        with self._activity:
            if self._is_closed:
                raise errors.PermanentError(
                    "drill", f"tier {self._run.objective.tier}", "the drill was stopped", "Run the drill again."
                )
            self._stages_running += 1
        try:
            with self._run.stage() as defects:
                yield defects
        finally:
            with self._activity:
                self._stages_running -= 1
                self._activity.notify_all()

    def _restored_point(self, point: RecoveryPoint) -> RestoredPoint:
        with self._activity:
            if point.pick not in self._restored:
                self._restored[point.pick] = RestoredPoint(self._run, point)
            return self._restored[point.pick]

    @cached_property
    def _matching_lake(self) -> RestoredPoint:
        """The restored servers on which to run the test queries that read the Parquet files on S3.

        Normally these are the servers that were restored to the latest time. If rows were moved to S3 after the last
        backup of S3, the databases are restored again, to the time of that backup. The newer files are in no backup,
        which counts towards the measured RPO, but is not a defect.
        """
        run = self._run
        latest = self._restored[Pick.LATEST]
        if (lake := latest.find_outdated_lake()) is None:
            return latest

        needed_stores = {
            store for probe in run.scope.probes if StoreName.LAKE in probe.stores for store in probe.stores
        }
        others = [pair for pair in self._windows if pair[0].store in needed_stores - {StoreName.LAKE}]
        windows = [window for _, window in others]
        note = f"the lake has changed since its backup of {format_time(lake.at, TimeStyle.SECOND)}"
        if lake.at < drill.earliest_common_time(windows) or drill.find_hole(windows, lake.at):
            run.notes.append(
                f"{note}, and the other data stores cannot be restored to that time: run `tiering backup lake`"
            )
            return latest

        run.notes.append(f"{note}, so it was tested with the other stores as of that time")
        earlier = self._restored_point(RecoveryPoint(Pick.INVENTORY, lake.at))
        earlier.copies[f"{lake.store}/{lake.source}"] = lake
        for backups, _ in others:
            earlier.restore(backups)
        return earlier

    def _build_plan(self, defects: Sequence[Defect]) -> DrillPlan:
        sources = tuple(backups.subject for backups, _ in self._windows)
        times = ", ".join(f"{point.pick} {format_time(point.at, TimeStyle.SECOND)}" for point in self._points)
        outcome = StageOutcome(f"{plural(len(self._points), 'recovery point')}: {times}", tuple(defects))
        components = self._run.scope.components + ((PLATFORM_COMPONENT,) if self._platform_window else ())
        return DrillPlan(sources, self._points, components, outcome)


def run_stages(drill: RecoveryDrill) -> DrillReport:
    """Run all stages of a disaster recovery test, restoring different servers in parallel, and return the report."""
    plan = drill.choose_points()
    if plan.needs_search:
        plan = drill.search_last_good()
    for point in plan.points:
        _run_per_source(partial(_restore_and_verify, drill, point), plan.sources)
        drill.compare(point)
        for component in plan.components_at(point):
            drill.probe(component)
        drill.release(point)
    return drill.report()


def _restore_and_verify(drill: RecoveryDrill, point: RecoveryPoint, source: str) -> None:
    drill.restore(point, source)
    drill.verify(point, source)


def _run_per_source(action: Callable[[str], None], sources: Sequence[str]) -> None:
    """Run `action` for each source in parallel threads, which inherit the caller's context so that logging works."""
    with ThreadPoolExecutor(len(sources), "drill") as pool:
        for future in [pool.submit(copy_context().run, action, source) for source in sources]:
            future.result()


# -- choosing ------------------------------------------------------------------------------------------------------


def _await_incident(incident_at: datetime) -> None:
    while (remaining := incident_at - datetime.now(UTC)) > timedelta(0):
        if remaining > INCIDENT_WAIT_MAX:
            subject = f"an incident at {format_time(incident_at, TimeStyle.SECOND)}"
            cause = "that time is in the future, so the backups for it do not exist yet"
            raise errors.BadArgument("drill", subject, cause, "Choose an earlier time, or leave out the time.")
        time.sleep(remaining.total_seconds())


def _find_absent_stores(kit: DrillKit) -> frozenset[StoreName]:
    """Return the stores that this installation does not use, according to the saved description of production.

    A server that has backups counts as present, so that a URL which was unset by mistake cannot make a drill pass.
    """
    with suppress(errors.TieringError):  # a later phase reports the same error
        absent_names = baseline.read_newest(kit.vault).site.get(baseline.ABSENT_STORES_KEY, "").split()
        backed_up = {backups.store for backups in kit.sources} - {StoreName.APPLICATION_DATA}
        return frozenset(store for store in StoreName if store in absent_names and store not in backed_up)
    return frozenset()


def _compare_clocks(run: DrillRun) -> timedelta:
    """Return how far the backup repository's clock is ahead of this machine's, and add notes to the report."""
    offset = measure_clock_offset(run.kit.vault)
    if offset is None:
        run.notes.append("the backup repository's clock was not checked, because the repository did not accept a write")
    elif offset:
        run.notes.append(
            f"the backup repository's times were corrected: its clock is off by {offset.total_seconds():+.0f} s"
        )
    if any(backups.is_pgbackrest and backups.store in run.scope.stores for backups in run.kit.sources):
        run.notes.append("the clock of pgBackRest's repository was not checked")
    return offset or timedelta(0)


def _as_of_incident(run: DrillRun, backups: StoreBackups, clock_offset: timedelta) -> StoreBackups:
    """Return a source's backups as they existed at the simulated incident; raise NotFound if there were none."""
    catalogue = Catalogue(PastVault(backups.catalogue.vault, run.incident_at, clock_offset))
    if not any(listed.exists for listed in catalogue.list_backups(backups.store, backups.source)):
        cause = (
            "all backups of this store were stored after the incident at "
            f"{format_time(run.incident_at, TimeStyle.SECOND)}"
        )
        raise errors.NotFound("find", backups.subject, cause, "Choose a later time for the drill's simulated incident.")
    return backups_of(catalogue, backups.store, backups.source, backups.scratch_dir)


def _find_window(run: DrillRun, source: StoreBackups, clock_offset: timedelta) -> tuple[StoreBackups, Window] | None:
    """Return a server's backups, and the period that they could restore, as of a recovery test's simulated incident.

    A missing or overdue backup is recorded as a defect. Return None if nothing can be restored.
    """
    subject = source.subject
    try:
        backups = _as_of_incident(run, source, clock_offset)
        newest_at = backups.newest_entry().backup.began_at
        window = backups.window()

        # Without an archive of the WAL or oplog, only the end of the window is restored.
        if backups.store in run.kit.unarchived and not backups.is_logical:
            run.ends[subject] = window.ends
            window = Window(window.store, window.source, window.ends, window.ends, (window.ends,))
        if (ahead := window.ends - run.incident_at) > CLOCK_SKEW_MAX:
            text = f"data that was stored before the incident is dated up to {ahead.total_seconds():.0f} s after it"
            run.add_defect("clock_skew", subject, text)
        if window.gap:
            run.add_defect("log_gap", subject, window.gap)
    except errors.TieringError as exc:
        run.add_defect(defect_code(exc), subject, str(exc))
        return None

    interval = run.kit.cadence.get(backups.store)
    overdue_by = drill.overdue_duration(newest_at, interval, run.incident_at, GRACE) if interval else None
    if overdue_by is not None:
        text = f"the newest backup is from {format_time(newest_at)}; the next one is overdue by {overdue_by}"
        run.add_defect("stale_backup", subject, text)
    # A drill compares its recovery points with each other, so they must be on one timeline.
    return backups, replace(window, holes=window.holes + window.abandoned)


def _find_platform_window(run: DrillRun, clock_offset: timedelta) -> tuple[StoreBackups, Window] | None:
    """Find the recoverable time range of TradingAgents-CN's own MongoDB, if this drill includes that server."""
    if run.objective.tier != 1 or run.scope.recovery is not Recovery.FULL or not run.kit.sources:
        return None
    backups = backups_of(Catalogue(run.kit.vault), StoreName.MONGODB, PLATFORM, run.kit.sources[0].scratch_dir)
    has_backups = any(listed.exists for listed in backups.catalogue.list_backups(backups.store, PLATFORM))
    with suppress(errors.TieringError):  # a later phase reports the same error
        run.has_platform = PLATFORM in baseline.read_newest(run.kit.vault).site
    if run.has_platform and has_backups:
        return _find_window(run, backups, clock_offset)
    if run.has_platform:
        run.add_defect("missing_backup", backups.subject, "the backup location has no backup of this store")
    elif has_backups:
        run.notes.append(f"{backups.subject} was not drilled, because the heartbeat has no TIERING_PLATFORM_URL")
    return None


def _find_windows(run: DrillRun, clock_offset: timedelta) -> list[tuple[StoreBackups, Window]]:
    """Return the backups and the restorable period of each server that a recovery test covers."""
    pairs = []
    for source in run.kit.sources:
        if source.store in run.scope.stores and (pair := _find_window(run, source, clock_offset)):
            pairs.append(pair)
    for store in run.scope.stores:
        if not any(backups.store is store for backups in run.kit.sources):
            run.add_defect("missing_backup", store, "the backup location has no backup of this store")
    return pairs


def _find_last_good_time(
    run: DrillRun, pairs: Sequence[tuple[StoreBackups, Window]], latest: datetime, check: Check | None
) -> datetime:
    """Find the last restorable time before the data corruption in a recovery test; return `latest` if there is none."""
    search_window = next((window for backups, window in pairs if backups.is_logical), None)
    search_window = search_window or drill.choose_search_window([window for _, window in pairs])
    if search_window is None:
        run.add_defect("no_recovery_point", "data_corruption", "no store in scope supports point-in-time recovery")
        return latest
    with run.phase("search", "last good point"):
        backups = next(backups for backups, window in pairs if window is search_window)
        windows = [window for _, window in pairs]
        holes = tuple(hole for window in windows for hole in window.holes)
        window = replace(search_window, begins=drill.earliest_common_time(windows), holes=holes)
        site = baseline.read_newest(run.kit.vault).site
        result = find_last_good(backups, window, latest, site, run.seed, check)
        run.notes.append(result.text)
        if result.at is None:
            run.add_defect("no_recovery_point", "data_corruption", result.text)
            return latest
        # Writes after the corruption are discarded on purpose, so they do not count as lost.
        if result.corrupted_at:
            run.loss_until = result.corrupted_at
            moment = format_time(result.corrupted_at, TimeStyle.SECOND)
            run.notes.append(f"the RPO counts back from the corruption at {moment}; all later writes are discarded")
        return result.at

    # This is reached when `phase` has recorded an error as a defect and suppressed it.
    return latest


# -- reporting -----------------------------------------------------------------------------------------------------


def _build_report(run: DrillRun, points: Sequence[RecoveryPoint], common: Beat | None) -> DrillReport:
    delay = run.began_at - run.incident_at
    measured = []
    for component in run.scope.components:
        answer = run.answered.get(component)
        is_recovered = answer is not None and component not in run.failed
        rto = delay + run.kit.objectives.detection + timedelta(seconds=answer[0]) if is_recovered and answer else None
        text = "; ".join(answer[1]) if answer else "no probe succeeded"
        stores, borrowed_from = drill.choose_rpo_stores(run.scope, component)
        rpo = _measure_rpo(run, stores) if is_recovered else None
        measured.append(
            Measured(component, is_recovered, rto, rpo, run.objective.rto, run.objective.rpo, text, borrowed_from)
        )
    if run.has_platform:
        measured.append(_measure_platform(run))
    _note_snapshots(run)
    return DrillReport(
        drill_id=f"{format_time(run.began_at, TimeStyle.ID_MICROSECOND)}-tier{run.objective.tier}-{run.incident}",
        tier=run.objective.tier,
        incident=run.incident,
        recovery=run.scope.recovery,
        scope=run.scope.reason,
        seed=run.seed,
        incident_at=run.incident_at,
        began_at=run.began_at,
        ended_at=datetime.now(UTC),
        points=tuple(points),
        common_seq=common.seq if common else 0,
        phases=tuple(sorted(run.phases, key=lambda phase: phase.ended_after_s)),
        measured=tuple(measured),
        defects=tuple(run.defects),
        notes=tuple(run.notes),
    )


def _measure_platform(run: DrillRun) -> Measured:
    objectives = run.kit.objectives
    rpo_objective = objectives.platform_rpo or run.objective.rpo
    if run.platform_reached_at is None:
        return Measured(PLATFORM_COMPONENT, False, None, None, run.objective.rto, rpo_objective, "it was not restored")
    seconds, [text] = run.answered[PLATFORM_COMPONENT]
    rto = run.began_at - run.incident_at + objectives.detection + timedelta(seconds=seconds)
    rpo = max(run.incident_at - run.platform_reached_at, timedelta(0))
    return Measured(PLATFORM_COMPONENT, True, rto, rpo, run.objective.rto, rpo_objective, text)


def _note_snapshots(run: DrillRun) -> None:
    """Add notes with the ages of the Redis and configuration backups, which do not count towards any RPO."""
    ages = {store: run.loss_until - at for store, at in run.reached.items() if store in run.scope.stores}
    if age := ages.get(StoreName.REDIS):
        run.notes.append(
            f"Redis is a cache: its snapshot was {age.total_seconds():.0f} s old; missing values are loaded from "
            "PostgreSQL and MongoDB on demand, so its RPO is theirs"
        )
    if age := ages.get(StoreName.CONFIGURATION):
        run.notes.append(f"the configuration's backup was {age.total_seconds():.0f} s old, which counts towards no RPO")


def _measure_rpo(run: DrillRun, stores: frozenset[StoreName]) -> timedelta | None:
    """Return the longest period of lost writes among these stores, or None if a store was not restored."""
    if not stores <= run.reached.keys():
        return None
    return max((run.loss_until - run.reached[store] for store in stores), default=timedelta(0))
