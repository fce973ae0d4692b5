"""PostgreSQL backups: base backups, incremental backups and archived WAL."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import cast, override

from pydantic import SecretStr

from tiering.backup import directories
from tiering.backup.catalogue import Progress, no_progress
from tiering.backup.clock import ClockRecords
from tiering.backup.hints import LIST_BACKUPS_HINT
from tiering.backup.interface import Details, RestoredStore, RestoreRequest, RestoreResult, StoreBackups
from tiering.backup.plan.clusters import ArchivedClusters
from tiering.backup.plan.source_inventory import describe_names
from tiering.backup.plan.timelines import EARLIEST, Timelines
from tiering.backup.plan.wal import (
    RecoveryTarget,
    TargetKind,
    bases_before,
    choose_path,
    consistent_at,
    evaluate_archive,
    find_holes,
    parse_target,
    target_too_early_error,
    usable_bases,
)
from tiering.backup.postgres import data_directory
from tiering.backup.postgres.clusters import choose_cluster, has_several_clusters, open_wal_scan, read_clusters
from tiering.backup.postgres.external_configuration import verify_configuration
from tiering.backup.postgres.restore import (
    RestoredDirectory,
    RestorePurpose,
    check_target_reached,
    restore_directory,
    verify_backup,
)
from tiering.backup.postgres.take import take_postgres_backup
from tiering.backup.postgres.timelines import read_timelines
from tiering.backup.postgres.wal.archive import LogArchive, read_histories, segment_bytes_of, with_late_uploads
from tiering.backup.postgres.wal.scan import WalScan
from tiering.backup.postgres.wal.watch import check_wal_archive
from tiering.backup.primary import confirm_primary, find_primary
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.stores.postgres.inspect import (
    UNCHECKED_MAX,
    InspectionFindings,
    inspect_server,
    list_collation_changes,
)
from tiering.backup.stores.postgres.programs import PgTools, describe_installation, find_programs, major_version
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import WalStream
from tiering.backup.verdicts import is_inconclusive
from tiering.embedded import LocalScratchPostgres, find_postgres_bin
from tiering.errors import BadArgument, HeldError, NotFound, TieringError, VerificationError
from tiering.model.backup import (
    UNREAD,
    Backup,
    BackupKind,
    BackupState,
    CatalogueEntry,
    StoreName,
    lsn_number,
    lsn_text,
)
from tiering.model.recovery import Beat, Defect, Window
from tiering.model.text import plural
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.restore_settings import mark_as_replacement
from tiering.stores.servers.heartbeat import PostgresBeats
from tiering.stores.servers.schema_shapes import postgres_shape
from tiering.stores.servers.scratch import ScratchServer

log = logging.getLogger(__name__)

BEATS_MAX = 200_000

_LOGINS_UNTESTED = "logins were not tested; a recovered server has the passwords of its recovery target"
_RUNNING_SERVER = "a PostgreSQL data directory with a running server"


class PostgresBackups(StoreBackups):
    """Takes and restores the physical backups of one PostgreSQL server. A restore writes a data directory."""

    store = StoreName.POSTGRESQL

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        return take_postgres_backup(self.catalogue, url, self.source, kind, now, progress)

    @override
    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        with self.catalogue.record_check(backup, BackupState.VERIFIED, now) as details:
            verify_backup(self.catalogue, backup)
            verify_configuration(self.catalogue.vault, backup)

            # No server can start on a base backup without the WAL that was written during it, so that is read too.
            segment_bytes = segment_bytes_of(backup)
            timeline = int(str(backup.facts["timeline"]))
            archive = LogArchive(self.catalogue, backup.source, backup.incarnation, segment_bytes, timeline)
            begins = lsn_number(backup.begins) - lsn_number(backup.begins) % segment_bytes
            if (reach := archive.covered_until(begins)) < lsn_number(backup.ends):
                cause = f"the backup needs WAL up to {backup.ends}, but the archive ends at {lsn_text(reach)}"
                raise VerificationError("verify", backup.backup_id, cause, "Take a new full backup.")
            for start in range(begins, lsn_number(backup.ends), segment_bytes):
                archive.read_segment(start)
            details.update(bytes=backup.size_bytes)
        return details

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Test a backup: restore it to a temporary server, replay its WAL, and check every table and index.

        The restore also checks each file against the backup manifest and reads the backup's WAL, as `verify` does.
        """
        scratch = self._scratch_postgres()
        timeline = int(str(backup.facts["timeline"]))
        target = RecoveryTarget(TargetKind.LSN, None, backup.ends, inclusive=False, timeline=timeline)
        with (
            self._verifying_parent_on_failure(backup, now),
            self.catalogue.record_check(backup, BackupState.PROVEN, now) as details,
            scratch.directory() as temp_dir,
        ):
            started_at = time.monotonic()
            tools = _pg_tools().of_version(int(str(backup.facts["server_version"])), backup.backup_id)
            verify_configuration(self.catalogue.vault, backup)
            restored = restore_directory(
                self.catalogue, target, temp_dir / "data", backup.source, tools, incarnation=backup.incarnation,
                backup_id=backup.backup_id, progress=progress,
            )  # fmt: skip
            details.update(moment=str(restored.moment), links=[link.backup_id for link in restored.moment.links])
            details["restore_seconds"] = round(time.monotonic() - started_at, 3)

            started_at = time.monotonic()
            with self._start_scratch(restored) as server:
                details["start_seconds"] = round(time.monotonic() - started_at, 3)
                check_target_reached(restored, server)
                findings = _inspect_and_warn(server.url(), _describe_missing(restored))
                if findings.problems:
                    hint = "Keep this backup for investigation, and run a test restore of an older backup."
                    if changes := list_collation_changes(server.url()):
                        hint += f" If only indexes are named, the cause may be that {changes[0]}"
                    raise VerificationError("prove", backup.backup_id, "; ".join(findings.problems[:5]), hint)
                details.update(findings.facts())
            unchecked = describe_names(UNREAD, self.catalogue.without_allowed(self.store, findings.unchecked))
            details.update(compare_with_source(self.catalogue.vault, backup, findings.table_bytes, "byte", unchecked))

            # pg_checksums needs a data directory whose server has been shut down cleanly.
            if backup.facts.get("data_checksums") == "on":
                tools.check_pages(restored.directory)
        return details

    @contextmanager
    def _verifying_parent_on_failure(self, backup: Backup, now: datetime) -> Iterator[None]:
        """If the check of an incremental backup fails inside the block, also verify its parent.

        The damage may be in the full backup. Unless that is marked FAILED, later incremental backups would build on it.
        """
        try:
            yield
        except TieringError as exc:
            if backup.parent_id and not is_inconclusive(exc):
                try:
                    self.verify(self.catalogue.entry(backup.parent_id).backup, now)
                except TieringError as parent_error:
                    verdict = "could not be checked" if is_inconclusive(parent_error) else "fails too (take a new one)"
                    log.warning("the underlying full backup %s: %s", verdict, parent_error.cause)
            raise

    @override
    def restore(self, request: RestoreRequest) -> RestoreResult:
        purpose = RestorePurpose.SIDE_COPY if request.is_side_copy else RestorePurpose.PRIMARY
        target = parse_target(request.to, timeline=self._timeline_number())
        with directories.raising_access_denied(request.into):
            owner = data_directory.find_owner(Path(request.into))
            restored = restore_directory(
                self.catalogue, target, Path(request.into), self.source, _pg_tools(), purpose=purpose,
                incarnation=self.cluster, backup_id=request.backup_id, progress=request.progress,
            )  # fmt: skip
        return replace(self._result(restored), before_start=data_directory.hand_over(restored.directory, owner))

    @override
    def backup_id_for(self, at: datetime, place: str) -> str:
        target = RecoveryTarget(TargetKind.TIME, at)
        with self._open_scan(self.choose_cluster(at)) as scan:
            timeline = self._timeline_number() or max(scan.archive.spans, default=0)
            if len(scan.archive.spans) > 1:
                timeline = int(read_timelines(scan).choose(at, self.timeline).name)
            with scan.open_timeline(timeline) as branch:
                entries = self.catalogue.entries(self.store, self.source)
                bases = usable_bases(entries, branch.archive.path, scan.incarnation)
        if earlier_bases := bases_before(bases, target):
            return earlier_bases[0].backup_id
        raise target_too_early_error(bases, target)

    @override
    def recover(self, at: datetime, place: str, *, is_approved: bool) -> RestoreResult:
        """Restore the data directory of a new primary into `place`.

        The destination changes only once the restore is complete. Its previous contents are moved aside, not deleted.
        """
        # A symbolic link stays, because it may lead to the database's own disk.
        directory = Path(place).resolve() if os.path.islink(place) else Path(place)
        self._require_free(place, is_approved=is_approved)
        with directories.raising_access_denied(place), data_directory.stage(directory) as staged:
            with directories.reporting_unchanged(place):
                result = self._result(self._restore_primary(at, staged, Path(place)))
                remarks = data_directory.hand_over(staged, data_directory.find_owner(directory))
                self._require_free(place, is_approved=is_approved)  # a server may have been started meanwhile
            previous = data_directory.put_in_place(staged, directory)
        return replace(result, directory_to_start=Path(place), previous_contents=previous, before_start=remarks)

    def _require_free(self, place: str, *, is_approved: bool) -> None:
        contents = self.describe_contents(place)
        if contents and not is_approved:
            raise HeldError(
                "recover",
                place,
                f"the destination contains {contents}",
                "Choose an empty directory. Replacing this directory requires approval.",
            )
        self.require_replaceable(place)

    def _restore_primary(self, at: datetime, into: Path, destination: Path) -> RestoredDirectory:
        restored = restore_directory(
            self.catalogue, RecoveryTarget(TargetKind.TIME, at, timeline=self._timeline_number()), into, self.source,
            _pg_tools(), purpose=RestorePurpose.PRIMARY, incarnation=self.choose_cluster(at), destination=destination,
        )  # fmt: skip
        mark_as_replacement(restored.directory)
        return restored

    @override
    def require_replaceable(self, place: str) -> None:
        if _has_running_server(Path(place)):
            raise HeldError("recover", place, f"the destination is {_RUNNING_SERVER}", "Stop the server first.")

    @override
    def describe_contents(self, place: str) -> str | None:
        directory = Path(place)
        with directories.raising_access_denied(place):
            if not directory.exists() or (directory.is_dir() and not data_directory.list_contents(directory)):
                return None
        if not (directory / "PG_VERSION").exists():
            return "files that are not a PostgreSQL data directory"
        return _RUNNING_SERVER if _has_running_server(directory) else "a PostgreSQL data directory"

    @override
    @contextmanager
    def restore_to_scratch(self, at: datetime) -> Iterator[RestoredStore]:
        scratch = self._scratch_postgres()
        with scratch.directory() as temp_dir:
            target = RecoveryTarget(TargetKind.TIME, at)
            cluster = self._followed_cluster()
            result = restore_directory(
                self.catalogue, target, temp_dir / "data", self.source, _pg_tools(), incarnation=cluster
            )
            base = result.moment.links[-1]
            with self._start_scratch(result) as server:
                check_target_reached(result, server)
                facts = {"stop": lsn_text(result.moment.stop), "timeline": result.moment.timeline, "backup": base.facts}
                changes = map(str, list_collation_changes(server.url()))
                remarks = (*result.remarks, *changes, *_describe_missing(result), _LOGINS_UNTESTED)
                yield RestoredStore(
                    self.store, self.source, at, server.url(), None, base.backup_id, facts, remarks=remarks
                )

    @override
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        findings = _inspect_and_warn(restored.url)
        return [Defect("failed_verification", self.subject, problem) for problem in findings.problems]

    @override
    def heartbeats(self, restored: RestoredStore, site: Mapping[str, str]) -> list[Beat] | None:
        with _connect(restored, site[self._site_key]) as database:
            return PostgresBeats(self.subject, database).read(BEATS_MAX)

    @override
    def shapes(self, restored: RestoredStore, site: Mapping[str, str]) -> Mapping[str, Mapping[str, str]]:
        keys = ("hot_pg", "warm_pg") if self.source == "main" else (self._site_key,)
        shapes = {}
        for name in sorted({site[key] for key in keys if site.get(key)}):
            with _connect(restored, name) as database:
                shapes[f"postgresql/{name}"] = postgres_shape(database)
        return shapes

    @override
    def window(self) -> Window:
        """Return the period to which PostgreSQL can be restored: from the oldest backup to the last archived commit."""
        with self._open_scan(self.choose_cluster(None)) as scan:
            timelines = read_timelines(scan)
            followed = timelines.by_name(str(self._timeline_number())) if self.timeline else timelines.current
            last = followed or max(timelines.all, key=lambda timeline: timeline.ends_at, default=None)
            with scan.open_timeline(int(last.name) if last else 0) as branch:
                path = branch.archive.path
                entries = self.catalogue.entries(self.store, self.source)
                if not (bases := usable_bases(entries, path, scan.incarnation)):
                    raise target_too_early_error(bases, RecoveryTarget(TargetKind.LATEST))
                commit = branch.last_commit(lsn_number(bases[0].begins))

        ends = max(consistent_at(bases[0]), commit.ended_at if commit else EARLIEST)
        begins = min(map(consistent_at, bases))
        abandoned = timelines.abandoned_intervals(followed)
        window = Window(
            self.store, self.source, begins, ends,
            holes=abandoned if self.timeline else timelines.unrecoverable_intervals(), abandoned=abandoned,
            timelines=str(timelines) if len(timelines.all) > 1 else "",
        )  # fmt: skip
        return self._with_gaps(window, branch.archive)

    def _window_start(self) -> datetime:
        return ClockRecords(self.catalogue.vault, self.store, self.source).window_start()

    def _with_gaps(self, window: Window, archive: LogArchive) -> Window:
        entries = self.catalogue.readable_entries(self.store, self.source)
        window_start = self._window_start()
        report = evaluate_archive(entries, archive.ranges, archive.path, archive.incarnation, window_start)
        gaps = [f"WAL is missing from {lsn_text(gap.begins)} to {lsn_text(gap.ends)}" for gap in report.gaps]
        # A backup from before the PITR window can still be restored to its own end.
        bases = usable_bases(entries, archive.path, archive.incarnation)
        expired = find_holes([base for base in bases if base.ended_at < window_start], archive.spans, archive.path)
        return replace(window, gap=report.needs_full or "; ".join(gaps), holes=window.holes + expired)

    @override
    def timelines(self) -> Timelines:
        with self._open_scan(self._followed_cluster()) as scan:
            return read_timelines(scan)

    @override
    def newest_entry(self, at: datetime | None = None) -> CatalogueEntry:
        entries = self.catalogue.usable_entries(self.store, self.source, at)
        cluster = self._followed_cluster()
        if cluster_entries := [entry for entry in entries if entry.backup.incarnation == cluster]:
            return cluster_entries[-1]
        raise NotFound("find", self.subject, f"cluster {cluster} has no usable backup", LIST_BACKUPS_HINT)

    @override
    def clusters(self) -> ArchivedClusters | None:
        if not has_several_clusters(self.catalogue, self.source):
            return None
        with self._scratch_postgres().directory() as temp_dir:
            return read_clusters(self.catalogue, self.source, _pg_tools(), temp_dir)

    @override
    def choose_cluster(self, at: datetime | None) -> str:
        with self._scratch_postgres().directory() as temp_dir:
            tools = _pg_tools()
            named_id = self.cluster
            return choose_cluster(
                self.catalogue, self.source, tools, temp_dir, at, named=named_id, must_be_confirmed=True
            )

    @override
    def make_primary(self, url: SecretStr) -> None:
        WalServer(url).end_isolation()
        with closing(WalStream(url, "tiering backup")) as stream:
            confirm_primary(self.catalogue, self.store, self.source, stream.identify().system_id)

    @override
    def find_gaps(self, newest: Backup) -> list[str]:
        system_id = self._followed_cluster() or newest.incarnation
        entries = self.catalogue.readable_entries(self.store, self.source)
        try:
            history_files = read_histories(self.catalogue, self.source, system_id)
            ranges = with_late_uploads(
                self.catalogue, self.catalogue.covered_ranges(self.store, self.source, system_id)
            )
            path = choose_path(ranges, history_files, self._timeline_number())
        except NotFound as exc:
            return [str(exc)]
        report = evaluate_archive(entries, ranges, path, system_id, self._window_start())
        gaps = [f"{lsn_text(gap.begins)} to {lsn_text(gap.ends)} on timeline {gap.timeline}" for gap in report.gaps]
        if report.needs_full:
            gaps.append(f"a new full backup is needed: {report.needs_full}")
        return gaps

    @override
    def check_archive(self, newest: Backup, url: SecretStr, now: datetime, max_lag: timedelta) -> list[str]:
        return list(check_wal_archive(self.catalogue, url, self.source, max_lag.total_seconds()).problems)

    @property
    def _site_key(self) -> str:
        return "warm_pg" if self.source == "warm" else "hot_pg"

    def _timeline_number(self) -> int:
        """Return the number of the chosen timeline, or 0 if none was chosen."""
        if self.timeline and not (self.timeline.isdecimal() and int(self.timeline)):
            cause = f"{self.timeline!r} is not the number of a timeline"
            raise BadArgument("restore", self.subject, cause, "To list the timelines, run `tiering backups`.")
        return int(self.timeline or 0)

    @contextmanager
    def _open_scan(self, cluster: str) -> Iterator[WalScan]:
        with (
            self._scratch_postgres().directory() as temp_dir,
            open_wal_scan(self.catalogue, self.source, _pg_tools(), temp_dir, cluster) as scan,
        ):
            yield scan

    def _followed_cluster(self) -> str:
        return self.cluster or find_primary(self.catalogue, self.store, self.source)

    def _result(self, restored: RestoredDirectory) -> RestoreResult:
        remarks = [f"the tablespace at {location} is restored in pg_tblspc" for location in restored.tablespaces]
        if has_several_clusters(self.catalogue, self.source):
            backup = restored.moment.links[-1]
            version = int(str(backup.facts["server_version"])) // 10_000
            remarks.append(f"this is cluster {backup.incarnation}, of PostgreSQL {version}")
        text = "; ".join([str(restored.moment), *remarks, *restored.remarks])
        return RestoreResult(text, restored.directory, omitted=restored.moment.links[-1].omitted)

    def _scratch_postgres(self) -> LocalScratchPostgres:
        return LocalScratchPostgres(self.scratch_dir, find_programs)

    def _start_scratch(self, restored: RestoredDirectory) -> AbstractContextManager[ScratchServer]:
        """Start a temporary server with the programs for which the restore has configured the libraries."""
        scratch = LocalScratchPostgres(self.scratch_dir, lambda *_: restored.tools.bin)
        return scratch.start(restored.directory, *_login_of(restored.moment.links[-1]))


def _pg_tools() -> PgTools:
    return PgTools(find_postgres_bin())


def _login_of(backup: Backup) -> tuple[str, Sequence[str]]:
    return str(backup.facts["superuser"]), cast(Sequence[str], backup.facts.get("databases", ()))


def _describe_missing(restored: RestoredDirectory) -> list[str]:
    """Return a remark with the remedy if the temporary server lacks extensions that the backup has."""
    missing = restored.tools.list_missing(restored.moment.links[-1].extensions)
    if not missing:
        return []
    remedy = describe_installation(major_version(restored.tools.bin), missing)
    return [f"tables that need {', '.join(missing)} cannot be read in this test. {remedy}"]


def _inspect_and_warn(url: SecretStr, remedies: Sequence[str] = ()) -> InspectionFindings:
    findings = inspect_server(url)
    if skipped := findings.unchecked:
        names = "; ".join(skipped[:UNCHECKED_MAX])
        log.warning("%s could not be checked on this machine: %s", plural(len(skipped), "relation"), names)
        for remedy in remedies:
            log.warning("%s", remedy)
    return findings


def _connect(restored: RestoredStore, database: str) -> closing[Postgres]:
    return closing(Postgres(with_database(restored.url, database), "restored PostgreSQL"))


def _has_running_server(directory: Path) -> bool:
    return (directory / "PG_VERSION").exists() and (directory / "postmaster.pid").exists()
