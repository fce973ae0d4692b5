"""Restore all systems to one point in time during a disaster recovery test, and check the result.

The restored systems are verified, compared with each other, and tested with queries.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime, timedelta
from typing import cast

from tiering import errors
from tiering.backup import RestoredStore, StoreBackups
from tiering.backup.plan import common_beat, find_chain_breaks, find_foreign_beat, validate_chain
from tiering.model.backup import StoreName
from tiering.model.recovery import Beat, Incident, Pick, Probe, RecoveryPoint, Window
from tiering.model.text import TimeStyle, format_time, plural
from tiering.recovery import baseline
from tiering.recovery.baseline import PrimaryBaseline
from tiering.recovery.plan.drill import key_of_query, rows_expected
from tiering.recovery.plan.report import BAD_PROBE
from tiering.recovery.plan.shapes import compare_schemas
from tiering.recovery.probes import RestoredPlatform, open_restored_stores, run_probe
from tiering.recovery.run import DrillRun
from tiering.recovery.stores.queries import BadProbe, QueryAnswer
from tiering.stores.ledger.lake_catalog import read_table_pointers

LAG_BEATS = 2
"""How many of the last once-a-second heartbeat records a restore may lack and still count as complete.

At any moment, one heartbeat may still be being written, and another being archived.
"""

LOST_OBJECT_CODES = ("lost_table", "lost_role", "lost_grant", "missing_extension")
"""The defects of a restore that can make a server reject a correct query."""

Intervals = Sequence[tuple[datetime, datetime]]


class RestoredPoint:
    """The temporary servers that a disaster recovery test has restored to one point in time.

    Problems are recorded as defects of the test. Older points in time are tested too, because a working restore to the
    latest time says nothing about earlier times.

    Attributes:
        copies: The restored servers, keyed by source name, such as `postgresql/main`.
        chains: The heartbeat records that were read from each verified server.
        common: The newest heartbeat that all servers share. It is set by `compare`.
    """

    def __init__(self, run: DrillRun, point: RecoveryPoint) -> None:
        self.copies: dict[str, RestoredStore] = {}
        self.chains: dict[str, list[Beat]] = {}
        self.common: Beat | None = None
        self._run = run
        self._point = point
        self._is_latest = point.pick is Pick.LATEST
        self._backups: dict[str, StoreBackups] = {}
        self._servers = ExitStack()
        self._lock = threading.Lock()
        self._baselines: tuple[PrimaryBaseline | None, PrimaryBaseline | None] | None = None
        self._platform: RestoredPlatform | None = None
        self._began = run.elapsed()
        self._defects_before = len(run.defects)

    def close(self) -> None:
        """Stop the scratch servers, and remove their files."""
        self._servers.close()

    def restore(self, backups: StoreBackups) -> RestoredStore | None:
        """Restore one source; return None if that fails."""
        with self._run.phase("restore", backups.subject), ExitStack() as stack:
            at = self._run.ends.get(backups.subject, self._point.at)
            copy = stack.enter_context(backups.restore_to_scratch(at))

            # Sources are restored in parallel, so only the handover to the shared ExitStack takes the lock.
            with self._lock:
                self._servers.push(stack.pop_all())
                self.copies[backups.subject] = copy
                self._backups[backups.subject] = backups
                if self._is_latest:
                    self._run.notes += [f"{backups.subject}: {remark}" for remark in copy.remarks]
        return self.copies.get(backups.subject)

    def verify(self, source: str) -> None:
        """Check a restored server's consistency, compare its schema with production's, and check for lost writes."""
        run = self._run
        backups = self._backups[source]
        copy = self.copies[source]
        before, after = self._read_baselines()
        nearest = before or after
        if nearest is None:
            return  # nothing can be queried without the database names
        with run.phase("verify", source):
            for defect in backups.check(copy):
                run.add_defect(defect.code, defect.subject, defect.text)
            for name, shape in backups.shapes(copy, nearest.site).items():
                old_shape = before.shapes.get(name) if before else None
                new_shape = after.shapes.get(name) if after else None
                if old_shape is not None:
                    for defect in compare_schemas(source, old_shape, new_shape, shape):
                        run.add_defect(defect.code, defect.subject, defect.text)

            beats = backups.heartbeats(copy, nearest.site)
            if beats is None:
                self._record_restored_until(copy, copy.at)
            elif not beats and not self._is_latest and before is None:
                run.notes.append(f"{source} was backed up before the heartbeat service first ran")
            else:
                self.chains[source] = beats
                verdict = validate_chain(source, beats)
                if verdict.problem:
                    run.add_defect("broken_chain", source, verdict.problem)
                if verdict.last is not None:
                    self._record_restored_until(copy, verdict.last.at)

    def compare(self, latest: RestoredPoint, windows: Sequence[Window] = ()) -> Beat | None:
        """Check that all servers were restored exactly to the target time, by comparing their heartbeat records.

        The heartbeats must also agree with those of the restore to the latest time. Return the newest heartbeat that
        all servers share.
        """
        run = self._run
        chains = dict(sorted(self.chains.items()))
        # Each record of a recovery is incomplete: heartbeats are kept for two days, and snapshots have no timelines.
        discarded = {source: find_chain_breaks(latest.chains.get(source, ())) for source in chains}
        for window in windows:
            discarded.setdefault(f"{window.store}/{window.source}", []).extend(window.abandoned)

        _verify_target(run, self.copies, chains, self._point.at, discarded)
        if chains:
            self.common, problem = common_beat(_select_comparable(run, chains, discarded))
            if problem:
                run.add_defect("no_common_point", " and ".join(chains), problem)
        if self._is_latest:
            return self.common

        for source, beats in chains.items():
            if foreign := find_foreign_beat(beats, latest.chains.get(source, ())):
                run.add_defect("other_history", source, f"heartbeat {foreign.seq} differs from the latest restore")

        name = f"{self._point.pick} point"
        moment = format_time(self._point.at, TimeStyle.SECOND)
        if len(run.defects) == self._defects_before:
            run.notes.append(f"the {name}, {moment}, was restored and verified")
        run.end_phase(name, moment, self._began)
        return self.common

    def probe(self, probes: Sequence[Probe]) -> None:
        """Run test queries (probes) on the restored stores.

        A component is marked as failed if one of its probes fails, or needs a store that was not restored.
        """
        restored = {copy.store for copy in self.copies.values()}
        for probe in probes:
            platform = self._open_platform() if probe.stores <= restored else None
            if platform is None:
                self._run.failed.add(probe.component)
            else:
                _run_and_record_probe(self._run, platform, probe, self._point.pick)

    def find_outdated_lake(self) -> RestoredStore | None:
        """Return the restored S3 buckets if they are older than the restored Iceberg catalog needs, or else None."""
        by_store = {copy.store: copy for copy in self.copies.values()}
        lake = by_store.get(StoreName.LAKE)
        postgres = by_store.get(StoreName.POSTGRESQL)
        if lake is None or postgres is None or postgres.at <= lake.at or (platform := self._open_platform()) is None:
            return None
        catalogue = self._backups[f"{lake.store}/{lake.source}"].catalogue
        with suppress(errors.TieringError):  # the probes report it
            if read_table_pointers(platform.stores.warm) != catalogue.entry(lake.backup_id).backup.facts["pointers"]:
                return lake
        return None

    def _read_baselines(self) -> tuple[PrimaryBaseline | None, PrimaryBaseline | None]:
        """Return the saved descriptions of production from before and after this point in time (cached)."""
        run = self._run
        at = self._point.at
        with self._lock:
            if self._baselines is None:
                # If the read fails, this value stays, so the defect is recorded once and not for each source.
                self._baselines = None, None
                with run.phase("expectations"):
                    run.kit.await_baseline()
                    self._baselines = baseline.read_around(run.kit.vault, at)
                    if self._baselines[0] is None:
                        moment = format_time(at, TimeStyle.SECOND)
                        run.notes.append(f"there is no baseline from before {moment}, so schemas were not compared")
            return self._baselines

    def _record_restored_until(self, copy: RestoredStore, at: datetime) -> None:
        """Record up to which time a system's data was restored, to measure the RPO.

        If the system has several servers, the earliest time counts.
        """
        if self._is_latest:
            with self._run.lock:
                self._run.reached[copy.store] = min(self._run.reached.get(copy.store, at), at)

    def _open_platform(self) -> RestoredPlatform | None:
        if self._platform is None:
            with self._run.phase("open"):
                copies = [copy for _, copy in sorted(self.copies.items())]
                stores = self._servers.enter_context(
                    open_restored_stores(baseline.read_newest(self._run.kit.vault).site, copies)
                )
                by_store = {copy.store: copy for copy in copies}
                self._platform = RestoredPlatform(stores, by_store, self._run.objective.rto)
        return self._platform


def _is_within(beat: Beat, intervals: Intervals) -> bool:
    return any(begins < beat.at < ends for begins, ends in intervals)


def _select_comparable(
    run: DrillRun, chains: Mapping[str, list[Beat]], discarded: Mapping[str, Intervals]
) -> Mapping[str, list[Beat]]:
    """Return the sequences of heartbeat records that can be compared across the restored systems.

    An earlier recovery to a past time discards everything that a system wrote after that time. If all heartbeats of
    another system, such as a Redis snapshot, fall in such a discarded period, that other system is omitted.
    """
    comparable = dict(chains)
    for source, beats in chains.items():
        intervals = [interval for other in comparable if other != source for interval in discarded[other]]
        if beats and all(_is_within(beat, intervals) for beat in beats):
            del comparable[source]
            run.notes.append(f"{source} was not compared with the other stores: a recovery has discarded that time")
    return comparable


def _verify_target(
    run: DrillRun,
    copies: Mapping[str, RestoredStore],
    chains: Mapping[str, list[Beat]],
    at: datetime,
    discarded: Mapping[str, Intervals],
) -> None:
    """Check that each server was restored exactly to the time `at`, with no later writes and no missing writes.

    A server must have the same heartbeat records as the server that reaches furthest, except in the periods that an
    earlier recovery `discarded`.
    """
    all_beats = {beat for beats in chains.values() for beat in beats}
    for source, beats in chains.items():
        if not beats:
            continue
        copy = copies[source]
        # A Redis snapshot has writes up to the end of its backup; by default, each master waits 5 s before it starts.
        if beats[-1].at > max(at, cast(datetime, copy.facts.get("ended_at", at))):
            seconds = (beats[-1].at - at).total_seconds()
            run.add_defect(
                "overshoot", source, f"the restored data has a write {seconds:.3f} s after the target {at.isoformat()}"
            )
        due = [beat for beat in all_beats if beats[-1].at < beat.at <= copy.at]
        missing = [beat for beat in due if not _is_within(beat, discarded[source])]
        if len(missing) > LAG_BEATS and copy.at <= at:
            text = f"the restored data ends {len(missing)} heartbeats before the target {copy.at.isoformat()}"
            run.add_defect("undershoot", source, text)


def _run_and_record_probe(run: DrillRun, platform: RestoredPlatform, probe: Probe, pick: Pick) -> None:
    subject = f"{probe.component}: {probe.name}"
    text = ""
    seconds = 0.0
    is_timed = run.incident is Incident.PERFORMANCE_DEGRADATION
    with run.phase("ask", subject):
        try:
            for _ in range(2 if is_timed else 1):  # the first run includes connecting and a cold cache
                began = time.monotonic()
                answer = run_probe(platform, probe)
                seconds = time.monotonic() - began
        except BadProbe as exc:
            # A table that the baseline has and the restore lacks is the restore's fault.
            is_lost = any(defect.code in LOST_OBJECT_CODES for defect in run.defects)
            run.add_defect("failed_verification" if is_lost else BAD_PROBE, subject, exc.cause if is_lost else str(exc))
        except errors.TimedOut as exc:
            run.add_defect("slow_probe", subject, str(exc))
        else:
            text = _check_probe_answer(
                run, probe, answer, min(platform.copies[store].at for store in probe.stores), pick
            )

    if not text:
        run.failed.add(probe.component)
        return
    if is_timed and timedelta(seconds=seconds) > run.kit.objectives.probe:
        run.add_defect("slow_probe", probe.component, f"{probe.name}: {seconds:.2f} s")
    _, answers = run.answered.get(probe.component, (0.0, []))
    run.answered[probe.component] = (run.elapsed(), [*answers, f"{probe.name}: {text} ({seconds:.2f} s)"])


def _check_probe_answer(run: DrillRun, probe: Probe, answer: QueryAnswer, at: datetime, pick: Pick) -> str:
    """Check that a recovery test's query found enough rows on the restored servers; return a summary for the report.

    Raises:
        VerificationError: The query found fewer rows than `min_rows`, and fewer than it found on production.
    """
    query = probe.query
    rows = plural(answer.rows, "row")
    if query is None or answer.rows >= query.rows_min:
        return answer.summary or rows

    # The inventory may be hours old, so a count that was taken only after it proves nothing.
    if pick is Pick.INVENTORY:
        before, _ = baseline.read_around(run.kit.vault, at)
        if before is None or key_of_query(query) not in before.probe_rows:
            return f"{rows}; the primary's rows were not counted before the lake's backup"

    def read_expected() -> int | None:
        baselines = (*baseline.read_around(run.kit.vault, at), baseline.read_newest(run.kit.vault))
        return rows_expected([snapshot.probe_rows for snapshot in baselines if snapshot], key_of_query(query))

    expected = read_expected()
    if expected is None or answer.rows < expected:
        run.kit.recount()  # the primary may have lost its rows too, since they were counted
        expected = read_expected()
    if expected is None:
        cause = (
            f"the drill's test query returned {rows}; min_rows is {query.rows_min}, and no baseline records how many "
            "rows the primary had"
        )
        raise errors.VerificationError(
            "probe",
            query.store,
            cause,
            "Check the query and its min_rows in the policy file, and that `tiering heartbeat` is running.",
        )
    if answer.rows < expected:
        raise errors.VerificationError(
            "probe",
            query.store,
            f"the drill's test query returned {rows} on the restored server, but at least {expected} on the primary",
            "The restore may be missing rows. Take a full backup, and run the drill again.",
        )
    return f"{rows}, as on the primary"
