"""Point-in-time recovery of PostgreSQL: build a data directory from a base backup, an incremental backup and WAL.

Every recovery target is resolved to the LSN of the last record to replay. The operator can then be shown the last
commit included and the first one excluded, and PostgreSQL fails if recovery ends earlier.

Each backup in the chain is checked against its own manifest before it is combined, because pg_combinebackup writes a
valid manifest even for corrupt input. The result is checked again. All WAL is fetched before a server is started, so a
bucket outage raises an error here and cannot be mistaken for the end of the WAL.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from errno import EDQUOT, ENOSPC
from pathlib import Path

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.hints import LIST_BACKUPS_HINT
from tiering.backup.plan import wal
from tiering.backup.plan.external_configuration import format_settings
from tiering.backup.plan.wal import RecoveryTarget, TargetKind
from tiering.backup.postgres.clusters import choose_cluster, open_wal_scan
from tiering.backup.postgres.disk_space import find_space_shortage
from tiering.backup.postgres.external_configuration import list_left_out, load_configuration, restore_configuration
from tiering.backup.postgres.machine_settings import MachineSettings
from tiering.backup.postgres.pgbackrest.files import restore_files
from tiering.backup.postgres.timelines import read_timelines, reserve_timeline
from tiering.backup.postgres.wal.scan import CommitRecord, WalScan
from tiering.backup.stores.postgres.base_tar import unpack_backup
from tiering.backup.stores.postgres.inspect import read_replay_position
from tiering.backup.stores.postgres.manifest import verify_directory
from tiering.backup.stores.postgres.programs import PgTools, configure_libraries, remove_visibility_maps
from tiering.backup.stores.postgres.tablespaces import redirect_tablespaces
from tiering.backup.stores.postgres.wal import UNLOGGED_ROWS
from tiering.errors import AlreadyExists, NotFound, StoreFull, VerificationError
from tiering.model.backup import Backup, StoreName, lsn_number, lsn_text
from tiering.stores.postgres.restore_settings import (
    allow_in_place_tablespaces,
    configure_recovery,
    disable_foreign_paths,
    read_settings,
)
from tiering.stores.servers.scratch import ScratchServer
from tiering.stores.temporary import temporary_directory

log = logging.getLogger(__name__)


class RestorePurpose(Enum):
    """The purpose of a restored PostgreSQL server: a new primary, a copy beside production, or a temporary test.

    A temporary (SCRATCH) server is never archived, so no timeline number is reserved for it.
    """

    PRIMARY = auto()
    SIDE_COPY = auto()
    SCRATCH = auto()


@dataclass(frozen=True, slots=True)
class ResolvedTarget:
    """The backups and the exact WAL position that a PostgreSQL restore needs to reach its recovery target.

    Attributes:
        links: The backups to restore: the full backup, followed by an incremental backup if one is used.
        stop: The LSN of the last WAL record to replay.
        beyond: The LSN of the next WAL record, or 0 if there is none.
        last_included: The last commit that is replayed, or None if there is none since the base backup.
        first_excluded: The first commit that is not replayed.
    """

    links: tuple[Backup, ...]
    timeline: int
    stop: int
    beyond: int
    last_included: CommitRecord | None
    first_excluded: CommitRecord | None

    def __str__(self) -> str:
        words = [f"to {lsn_text(self.stop)} on timeline {self.timeline}, from {self.links[-1].backup_id}"]
        words.append(f"last commit included: {self.last_included or 'none since that backup'}")
        words.append(f"first excluded: {self.first_excluded or 'none, this is the end of the WAL'}")
        return "; ".join(words)


@dataclass(frozen=True, slots=True)
class RestoredDirectory:
    """A restored PostgreSQL data directory. A server that starts on it replays WAL up to the recovery target.

    Attributes:
        tablespaces: The original locations of the tablespaces that the replay will create inside the directory instead.
        remarks: Notes on other ways in which the server will differ from the original.
        tools: The installation of PostgreSQL for which the server's libraries were configured.
    """

    directory: Path
    moment: ResolvedTarget
    tablespaces: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    tools: PgTools = field(default_factory=PgTools)


def restore_directory(
    catalogue: Catalogue,
    target: RecoveryTarget,
    into: Path,
    source: str,
    tools: PgTools,
    *,
    purpose: RestorePurpose = RestorePurpose.SCRATCH,
    incarnation: str | None = None,
    backup_id: str | None = None,
    progress: Progress = no_progress,
    destination: Path | None = None,
) -> RestoredDirectory:
    """Restore a base backup and its WAL into a PostgreSQL data directory, ready to recover to `target`.

    No server is started. `into` must be empty or new, on a file system with space for the whole backup chain.
    `backup_id` defaults to the newest backup that ends before the target. `incarnation` is the cluster's system
    identifier, and defaults to the cluster of `backup_id` or of the target. `destination` is where the caller will move
    the directory.

    Raises:
        AlreadyExists: `into` is not empty.
        NotFound: The target cannot be reached. The message says which targets can.
        CorruptCopy: An object in the backup repository is damaged.
        KeyMissing: The encryption key is not configured.
        StoreFull: There is not enough disk space.
        StoreUnavailable: The backup bucket is unreachable.
    """
    if into.exists() and (not into.is_dir() or any(into.iterdir())):
        raise AlreadyExists(
            "restore", str(into), "the destination is not an empty directory", "Choose an empty or new directory."
        )
    into.parent.mkdir(parents=True, exist_ok=True)

    if backup_id is not None and not incarnation:
        backups = [entry.backup for entry in catalogue.entries(StoreName.POSTGRESQL, source)]
        incarnation = next((backup.incarnation for backup in backups if backup.backup_id == backup_id), None)
    with _raising_store_full(into):
        incarnation = choose_cluster(catalogue, source, tools, into.parent, target.at, named=incarnation or "")

    with (
        _raising_store_full(into),
        open_wal_scan(catalogue, source, tools, into.parent, incarnation) as full_scan,
        full_scan.open_timeline(_choose_timeline(full_scan, target, backup_id)) as scan,
    ):
        try:
            stop_point = resolve_target(catalogue, scan, target, source, backup_id)
        except NotFound as exc:
            if len(full_scan.archive.spans) < 2 or purpose is RestorePurpose.SCRATCH:
                raise
            # The target may be on another timeline, so the error lists them for the operator.
            raise NotFound(exc.operation, exc.subject, f"{exc.cause}; {read_timelines(full_scan)}", exc.hint) from exc
        stop_point = _fit_to_disk(stop_point, into, scan, may_use_parent=backup_id is None)
        progress(0, str(stop_point))

        _write_base_backup(catalogue, stop_point.links, into, scan.tools, progress)
        (into / "pg_wal").mkdir(mode=0o700, exist_ok=True)
        # `stop` is the start of the last record, which may extend into later segments.
        ends = stop_point.beyond or scan.archive.covered_until(stop_point.stop)
        scan.write_segments(into / "pg_wal", lsn_number(stop_point.links[-1].begins), ends, stop_point.timeline)
        # Otherwise the replay of CREATE TABLESPACE would write into the original server's directories.
        tablespaces = redirect_tablespaces(into / "pg_wal", scan.archive.segment_bytes)

        # A reserved number keeps two restored servers from archiving the same timeline. With pgBackRest none is
        # reserved: an unused number would hide all later timelines from the owner's own `pgbackrest restore`.
        is_reserved = purpose is not RestorePurpose.SCRATCH and not stop_point.links[-1].is_pgbackrest
        scan.archive.put_histories(into / "pg_wal", reserve_timeline(scan.archive) if is_reserved else 0)
        _mark_archived(into / "pg_wal")

        remarks = _describe_omissions(stop_point.links[-1], into)
        remarks += _configure_server(scan, stop_point, into, destination or into, purpose)
        if tablespaces:
            allow_in_place_tablespaces(into)
    return RestoredDirectory(into, stop_point, tuple(tablespaces), tuple(remarks), scan.tools)


def _configure_server(
    scan: WalScan, stop_point: ResolvedTarget, into: Path, destination: Path, purpose: RestorePurpose
) -> list[str]:
    """Write the restored server's configuration, and return remarks about missing or changed settings.

    For a temporary test server, the remarks describe what a real recovery would need.
    """
    backup = stop_point.links[-1]
    external, remarks = load_configuration(scan.archive.catalogue.vault, backup, into)
    # A scratch server gets settings and logins of its own.
    if purpose is not RestorePurpose.SCRATCH:
        remarks += restore_configuration(external, into)
    if paths := disable_foreign_paths(into):
        remarks.append(f"the lines that name these configuration files are commented out: {', '.join(paths)}")

    # The original's settings are read before a side copy's isolation hides them.
    _, disabled_names = format_settings(external.settings)
    settings = {name: setting.value for name, setting in external.settings.items() if name not in disabled_names}
    machine = MachineSettings(settings | read_settings(into), into, destination, scan.tools)
    is_primary = purpose is RestorePurpose.PRIMARY
    configure_recovery(into, lsn_text(stop_point.stop), stop_point.timeline, is_side_copy=not is_primary)
    configure_libraries(into, str(backup.facts.get("preload", "")), scan.tools)
    if purpose is RestorePurpose.SIDE_COPY:
        return remarks + machine.adapt_side_copy()
    return remarks + (machine.describe_for_primary() if is_primary else machine.describe_for_drill())


def _describe_omissions(backup: Backup, directory: Path) -> list[str]:
    omissions = list_left_out(backup)
    # The facts may omit unlogged tables: the backup's role may not connect to every database.
    # Each unlogged relation has an `_init` fork.
    if UNLOGGED_ROWS not in "".join(omissions) and any(directory.glob("base/*/*_init")):
        omissions = [*omissions, UNLOGGED_ROWS]
    return [f"not in the backup: {omission}" for omission in omissions]


def _choose_timeline(scan: WalScan, target: RecoveryTarget, backup_id: str | None) -> int:
    """Return the number of the PostgreSQL timeline that leads to a recovery target; raise NotFound if ambiguous."""
    if len(scan.archive.spans) < 2 or (target.timeline and target.at is None):
        return target.timeline or max(scan.archive.spans, default=0)
    timelines = read_timelines(scan)
    if target.kind in (TargetKind.LATEST, TargetKind.TIME):
        return int(timelines.choose(target.at, str(target.timeline or "")).name)

    # LSNs and transaction ids are used again after a fork, so each branch may have the target.
    stops = {}
    for timeline in timelines.all:
        if timelines.state_of(timeline) != "stray":
            with suppress(NotFound), scan.open_timeline(int(timeline.name)) as branch:
                stop_point = resolve_target(scan.archive.catalogue, branch, target, scan.archive.source, backup_id)
                # Branches that share the target before their fork give the same key, so they are not ambiguous.
                stops[stop_point.timeline, stop_point.stop] = int(timeline.name)
    if len(stops) > 1:
        raise timelines.ambiguity_error(target, "more than one timeline has this target")
    return next(iter(stops.values())) if stops else int(timelines.choose(None).name)


def resolve_target(
    catalogue: Catalogue, scan: WalScan, target: RecoveryTarget, source: str, backup_id: str | None = None
) -> ResolvedTarget:
    """Find the backups to restore and the last WAL record to replay for a recovery target.

    Raise NotFound if the target cannot be reached.
    """
    entries = catalogue.entries(StoreName.POSTGRESQL, source)
    path = scan.archive.path
    bases = wal.usable_bases(entries, path, scan.incarnation, backup_id)
    if backup_id is not None:
        bases = [base for base in bases if base.backup_id == backup_id]
        if not bases:
            hint = LIST_BACKUPS_HINT
            raise NotFound("restore", backup_id, "no usable backup has this id on this timeline and cluster", hint)

    # The newest base needs the least replay. An older one is tried if the target precedes the newer one's end.
    for base in wal.bases_before(bases, target):
        reach = scan.archive.covered_until(lsn_number(base.begins))
        # If the WAL reaches a backup's end, it has every commit up to that backup's time, even on an idle server.
        complete_at = max(
            wal.consistent_at(other) for other in bases if other is base or lsn_number(other.ends) <= reach
        )
        boundary = scan.find_boundary(target, lsn_number(base.begins), lsn_number(base.ends), complete_at)
        if boundary is not None:
            links = wal.backup_chain(base, entries)
            timeline = next(wal_range.timeline for wal_range in path if boundary.stop < wal_range.ends)
            return ResolvedTarget(links, timeline, boundary.stop, boundary.beyond, boundary.included, boundary.excluded)
    raise wal.target_too_early_error(bases, target)


def verify_backup(catalogue: Catalogue, backup: Backup) -> None:
    """Read a backup and check every file against the manifest, without writing to disk.

    Raises:
        CorruptCopy, KeyMissing, NotFound: an object is damaged, cannot be decrypted, or is missing.
    """
    _unpack_backup(catalogue, backup, None)


def check_target_reached(restored: RestoredDirectory, server: ScratchServer) -> None:
    """Check that a server recovered exactly to the target: pg_ctl reports success while recovery may still end early.

    Raises:
        VerificationError: recovery stopped at another LSN, or the server has another system identifier.
    """
    stop_point = restored.moment
    (replayed, system_id) = read_replay_position(server.url())
    # The server reports the end of the last replayed record, whereas `stop` is that record's start.
    is_short = replayed <= stop_point.stop
    is_past_target = bool(stop_point.beyond) and replayed > stop_point.beyond
    if is_short or is_past_target or system_id != stop_point.links[-1].incarnation:
        cause = (
            f"PostgreSQL recovered to {lsn_text(replayed)} of system {system_id}, but should have recovered "
            f"{stop_point}"
        )
        raise VerificationError("restore", str(restored.directory), cause, "Do not use this directory.")


def _write_base_backup(
    catalogue: Catalogue, links: tuple[Backup, ...], into: Path, tools: PgTools, progress: Progress
) -> None:
    into.mkdir(mode=0o700, exist_ok=True)
    # The directory may have existed, and PostgreSQL refuses a data directory that all users can access.
    into.chmod(0o700)
    if links[-1].is_pgbackrest:
        restore_files(links[-1], into)
        return
    if len(links) == 1:
        _unpack_backup(catalogue, links[0], into, progress)
        return

    with temporary_directory(".tiering-links-", into.parent) as temp_dir:
        directories = [Path(temp_dir) / link.backup_id for link in links]
        for link, directory in zip(links, directories, strict=True):
            directory.mkdir(mode=0o700)
            _unpack_backup(catalogue, link, directory, progress)
        combined = Path(temp_dir) / "combined"  # `into` may be a mount point, which hard links cannot enter
        tools.combine_backups(directories, combined)
        for entry in combined.iterdir():
            shutil.move(entry, into)
        # The manifest lists the visibility maps, so they are removed only after the check.
        verify_directory(into, links[-1].backup_id)
        remove_visibility_maps(into)


def _mark_archived(directory: Path) -> None:
    """Mark the restored WAL files as already archived, so that the server does not archive them again.

    The last segment is padded with zeros, so it would differ from the copy in the archive.
    """
    files = [file for file in directory.iterdir() if file.is_file()]
    (directory / "archive_status").mkdir(mode=0o700, exist_ok=True)
    for file in files:
        (directory / "archive_status" / f"{file.name}.done").touch(mode=0o600)


def _unpack_backup(
    catalogue: Catalogue, backup: Backup, directory: Path | None, progress: Progress = no_progress
) -> None:
    manifest, *parts = backup.objects
    data = catalogue.vault.fetch(manifest)
    with catalogue.vault.stream(parts) as stream:
        unpack_backup(stream, data, directory, backup.backup_id)
    if directory is not None:
        (directory / "backup_manifest").write_bytes(data)
    progress(backup.size_bytes, backup.backup_id)


@contextmanager
def _raising_store_full(into: Path) -> Iterator[None]:
    """Convert a "disk full" error inside the `with` block to StoreFull.

    Checking the space in advance is not enough, because the WAL's size is unknown and other programs may use the disk.
    """
    try:
        yield
    except OSError as exc:
        if exc.errno not in (ENOSPC, EDQUOT):
            raise
        hint = "Restore into another file system. No server was started."
        raise StoreFull("restore", str(into), "the destination's file system is full", hint) from exc


def _fit_to_disk(stop_point: ResolvedTarget, into: Path, scan: WalScan, *, may_use_parent: bool) -> ResolvedTarget:
    """Check that the restore fits on disk, and return the resolved target to use.

    If there is no room to combine an incremental backup, `may_use_parent` allows starting from the full backup and
    replaying more WAL instead.

    Raises:
        StoreFull: neither fits.
    """

    def find_shortage_with(links: tuple[Backup, ...], wal_bytes: int) -> StoreFull | None:
        wal_bytes += 2 * scan.archive.segment_bytes
        return find_space_shortage(scan.archive.catalogue.vault, links, wal_bytes, into, can_link=scan.tools.can_link)

    def find_shortage(links: tuple[Backup, ...]) -> StoreFull | None:
        begins = lsn_number(links[-1].begins)
        shortage = find_shortage_with(links, stop_point.stop - begins)
        if shortage and not find_shortage_with(links, 0):
            # The distance is only an upper limit: with `archive_timeout`, a quiet server's segments are nearly empty.
            return find_shortage_with(links, scan.measure_segments(begins, stop_point.stop))
        return shortage

    shortage = find_shortage(stop_point.links)
    if shortage is None:
        return stop_point

    # The full backup alone needs no space for combining, but all the WAL since its start.
    full = stop_point.links[0]
    has_wal = scan.archive.covered_until(lsn_number(full.begins)) > stop_point.stop
    if not may_use_parent or not has_wal or find_shortage((full,)):
        raise shortage
    log.warning("replaying WAL from the full backup, because the incremental one does not fit: %s", shortage.cause)
    last_included = scan.last_commit_before(lsn_number(full.begins), stop_point.stop, inclusive=True)
    return replace(stop_point, links=(full,), last_included=last_included)
