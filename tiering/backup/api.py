"""The functions that commands and tasks call to take, restore, check and expire backups.

A store is a kind of system, such as PostgreSQL, and a source is one server or directory of that store. `backups_of`
selects the implementation for a store.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import SecretStr

from tiering import errors
from tiering.backup import retention
from tiering.backup.catalogue import Catalogue, Progress, mirror_to_postgres, no_progress, open_catalogue
from tiering.backup.interface import RestoreRequest, RestoreResult, StoreBackups
from tiering.backup.losses import record_losses
from tiering.backup.plan.clusters import ArchivedClusters
from tiering.backup.plan.method import find_physical_obstacle
from tiering.backup.plan.timelines import Timelines
from tiering.backup.sources import POSTGRES_SCHEMES, sources_of, sources_to_back_up
from tiering.context import load_policies
from tiering.model.backup import (
    Backup,
    BackupKind,
    BackupMethod,
    BackupState,
    BackupStrategy,
    CatalogueEntry,
    StoreName,
    method_of,
)
from tiering.policy.backups import KINDS, parse_strategy
from tiering.settings import Settings, load_recovery_settings, load_settings, read_policies
from tiering.stores.ledger.catalogue import newest_backup_times
from tiering.stores.postgres.connection import Postgres

if TYPE_CHECKING:
    from tiering.backup.postgres.wal.idle import IdleCheckFilter

log = logging.getLogger(__name__)

FILE_STORES = (StoreName.APPLICATION_DATA, StoreName.CONFIGURATION)
PITR_STORES = (StoreName.POSTGRESQL, StoreName.MONGODB)
"""The kinds of database that support point-in-time recovery, because they write a WAL or an oplog."""
_METHOD_CHANGED = (
    "%s/%s had physical backups, and now gets logical backups, because %s. Logical backups allow no "
    "point-in-time recovery (PITR), and omit the server's other databases. Remove that cause, or write `method: "
    "logical` in backup_strategy.postgresql."
)


@dataclass(frozen=True, slots=True)
class LogGap:
    """A problem with a source's archived WAL or oplog: a gap, lag, or the need for a full backup."""

    store: StoreName
    source: str
    text: str


@dataclass(frozen=True, slots=True)
class ArchiveState:
    """Describes how far the archived WAL or oplog of one server allows a restore, and how its history branches.

    Attributes:
        latest_at: The latest time to which the server can be restored on its current timeline, or None if unknown.
        problem: The reason why `latest_at` is unknown.
        clusters: The PostgreSQL clusters that were archived under this server's name, if there are several. `timelines`
            then describes only the primary's cluster.
    """

    store: StoreName
    source: str
    timelines: Timelines
    latest_at: datetime | None
    problem: str
    clusters: ArchivedClusters | None = None


def backups_of(
    catalogue: Catalogue, store: StoreName, source: str, scratch_dir: Path | None = None,
    *, method: BackupMethod | None = None, backup_id: str | None = None,
) -> StoreBackups:  # fmt: skip
    """Return the `StoreBackups` that manages the backups of a source (one server or directory).

    Only the modules for that store are imported. A PostgreSQL source may have backups taken with several methods.
    `method` defaults to the method of `backup_id`, or else of the newest usable backup.
    """
    if store is StoreName.POSTGRESQL and method is None:
        method = method_of(backup_id) if backup_id else _find_newest_method(catalogue, source)
    match store:
        case StoreName.POSTGRESQL if method is BackupMethod.PGBACKREST:
            from tiering.backup.postgres.pgbackrest_backups import PgBackRestBackups

            return PgBackRestBackups.open(catalogue, source, scratch_dir)
        case StoreName.POSTGRESQL if method is BackupMethod.LOGICAL:
            from tiering.backup.postgres.logical.backups import LogicalBackups

            return LogicalBackups(catalogue, source, scratch_dir)
        case StoreName.POSTGRESQL:
            from tiering.backup.postgres.backups import PostgresBackups

            return PostgresBackups(catalogue, source, scratch_dir)
        case StoreName.MONGODB:
            from tiering.backup.mongo.backups import MongoBackups

            return MongoBackups(catalogue, source, scratch_dir)
        case StoreName.REDIS:
            from tiering.backup.redis.backups import RedisBackups

            return RedisBackups(catalogue, source, scratch_dir)
        case StoreName.LAKE:
            from tiering.backup.lake.backups import LakeBackups

            return LakeBackups(catalogue, source, scratch_dir)
        case _:
            from tiering.backup.files.backups import ApplicationDataBackups, ConfigurationBackups

            files = ConfigurationBackups if store is StoreName.CONFIGURATION else ApplicationDataBackups
            return files(catalogue, source, scratch_dir)


def backups_with(catalogue: Catalogue, backup: Backup, scratch_dir: Path | None = None) -> StoreBackups:
    """Return the object that can verify and restore this backup, chosen by its kind of database and backup method."""
    return backups_of(catalogue, backup.store, backup.source, scratch_dir, backup_id=backup.backup_id)


def backups_for_destination(backups: StoreBackups, place: str) -> StoreBackups:
    """Choose between PostgreSQL's logical and physical backups to suit the restore destination `place`.

    A URL selects logical backups. A directory selects physical backups, if any exist. For other stores, `backups` is
    returned unchanged.
    """
    is_url = place.startswith(POSTGRES_SCHEMES)
    source_key = (backups.store, backups.source)
    if backups.store is not StoreName.POSTGRESQL or is_url == backups.is_logical:
        return backups
    catalogue = backups.vault_catalogue
    physical_ids = [backup.backup_id for backup in catalogue.backups(*source_key) if not backup.is_logical]
    method = BackupMethod.LOGICAL if is_url or not physical_ids else method_of(physical_ids[-1])
    chosen = backups_of(catalogue, *source_key, backups.scratch_dir, method=method)
    return replace(chosen, timeline=backups.timeline, cluster=backups.cluster)


def backups_to_take(settings: Settings, catalogue: Catalogue, store: StoreName, source: str) -> StoreBackups:
    """Return the object that takes the next backup of one server or directory.

    For PostgreSQL, the policy file sets the backup method. With `method: auto`, physical backups are used if the server
    allows them, and logical backups otherwise.
    """
    if store is not StoreName.POSTGRESQL:
        return backups_of(catalogue, store, source)
    from tiering.backup.stores.postgres.facts import postgres_facts

    try:
        rules = read_strategy(settings).of(store)
        method = rules.method if rules else BackupMethod.AUTO
    except errors.PolicyError:
        # An invalid policy file must not stop backups, so the existing backups determine the method.
        rules = None
        method = _find_newest_method(catalogue, source)
        # Only the policy says whether Tiering may write to the owner's repository.
        if method is BackupMethod.PGBACKREST:
            raise
        if method is BackupMethod.PHYSICAL:
            method = BackupMethod.AUTO

    if rules and rules.pgbackrest:
        from tiering.backup.postgres.pgbackrest_backups import PgBackRestBackups

        return PgBackRestBackups.open(catalogue, source, rules=rules.pgbackrest)
    if method is BackupMethod.AUTO:
        facts = postgres_facts(sources_of(settings, store)[source], f"{store}/{source}")
        obstacle = find_physical_obstacle(facts)
        method = BackupMethod.LOGICAL if obstacle else BackupMethod.PHYSICAL
        if obstacle and BackupMethod.PHYSICAL in _list_methods(catalogue, source):
            log.warning(_METHOD_CHANGED, store, source, obstacle)
    return backups_of(catalogue, store, source, method=method)


def _list_methods(catalogue: Catalogue, source: str) -> set[BackupMethod]:
    listing = catalogue.list_backups(StoreName.POSTGRESQL, source)
    return {method_of(listed.backup_id) for listed in listing if listed.exists}


def _find_newest_method(catalogue: Catalogue, source: str) -> BackupMethod:
    # Backup IDs show the method, so records are read only if the source has backups of several methods.
    methods = _list_methods(catalogue, source)
    if len(methods) < 2:
        return next(iter(methods), BackupMethod.PHYSICAL)
    backups = sorted(catalogue.backups(StoreName.POSTGRESQL, source), key=lambda backup: backup.recorded_at)
    return method_of(backups[-1].backup_id) if backups else BackupMethod.PHYSICAL


def restore_store(store: StoreName, source: str, request: RestoreRequest, timeline: str, cluster: str) -> RestoreResult:
    """Restore one server or directory from its backups.

    Only the encryption key and the location of the backups need to be configured. The restored server is marked as a
    side copy, which runs beside production and is not backed up, unless the destination is one of this installation's
    MongoDB servers.
    """
    settings = load_recovery_settings()
    catalogue = open_catalogue(settings, for_transfer=True)
    request = replace(request, is_side_copy=not is_configured_server(store, request.into))
    backups = backups_of(catalogue, store, source, settings.scratch_dir, backup_id=request.backup_id)
    backups = backups_for_destination(backups, request.into)
    return replace(backups, timeline=timeline, cluster=cluster).restore(request)


def is_configured_server(store: StoreName, place: str) -> bool:
    """Return whether the destination of a restore is a MongoDB server that this installation uses."""
    if store is not StoreName.MONGODB:
        return False
    from tiering.stores.mongo.server.connection import url_addresses

    with suppress(errors.SettingsError):  # there may be only the recovery kit
        urls = sources_to_back_up(load_settings(), store).values()
        return any(url_addresses(url) & url_addresses(SecretStr(place)) for url in urls)
    return False


def abort_mongo_restore(place: str, now: datetime) -> str:
    """Undo the unfinished restore on a MongoDB server, and describe the server's resulting state."""
    from tiering.backup.mongo.backups import abort_restore

    return abort_restore(SecretStr(place), now)


def open_configured_catalogue() -> tuple[Settings, Catalogue]:
    """Load the settings, and open the catalogue of backups in order to take or restore a backup.

    Raises:
        SettingsError: No backup encryption key is configured.
    """
    settings = load_settings()
    return settings, open_catalogue(settings, for_transfer=True)


def read_strategy(settings: Settings) -> BackupStrategy:
    """Read the backup strategy from the policy file; raise PolicyError if the file is unreadable or invalid."""
    return parse_strategy(read_policies(settings.policies), str(settings.policies))


def backed_up_stores(settings: Settings) -> list[StoreName]:
    """List the systems (PostgreSQL, MongoDB and so on) for which the policy file configures backups.

    If the policy file is unreadable or invalid, all systems are listed.
    """
    with suppress(errors.PolicyError):
        return [rules.store for rules in read_strategy(settings).stores]
    return list(StoreName)


def describe_unscheduled(store: StoreName, kind: BackupKind) -> str:
    """Return a message if the policy file schedules no backup of this kind, and otherwise "".

    The result is also "" for an invalid policy file, which must not stop backups.
    """
    with suppress(errors.PolicyError):
        settings = load_settings()
        rules = read_strategy(settings).of(store)
        if rules is None or all(schedule.kind != kind for schedule in rules.schedules):
            # A mistyped section also lacks the schedule, so the whole file is validated before a backup is skipped.
            load_policies(settings.policies)
            return f"the policy file has no {kind} backup of {store}, so no backup was taken"
    return ""


def check_archiving_policy(store: StoreName, warn: Callable[[str], None]) -> None:
    """Check that the policy file asks Tiering to archive this store's WAL or oplog.

    Call `warn` if archiving is not enabled. Raise SettingsError if pgBackRest already archives the WAL.
    """
    with suppress(errors.PolicyError):  # archiving needs no policy file
        strategy = read_strategy(load_settings())
        if store in strategy.archived and store not in strategy.streamed:
            cause = "with `method: pgbackrest`, the server's archive_command archives the WAL"
            raise errors.SettingsError(
                "stream",
                store,
                cause,
                "Remove the service that runs `tiering stream postgresql`, because pgBackRest does that job.",
            )
        if store not in strategy.archived:
            warn(f"backup_strategy.{store} has no `log: continuous`, so this archive is not checked for gaps")


def take_backup(
    settings: Settings, catalogue: Catalogue, store: StoreName, kind: BackupKind, source: str, now: datetime,
    progress: Progress = no_progress,
) -> Backup:  # fmt: skip
    """Take a backup of one source.

    Raises:
        LeaseHeld: another backup of this source is running.
        PermanentError: the source does not exist, or the store does not support this kind of backup.
    """
    if kind not in KINDS[store]:
        choices = ", ".join(KINDS[store])
        raise errors.PermanentError(
            "back up",
            str(store),
            f"this store does not support {kind} backups",
            f"Choose one of these kinds: {choices}.",
        )
    sources = sources_to_back_up(settings, store)
    if source not in sources:
        choices = ", ".join(sources) or f"none, because {store} is not configured"
        raise errors.NotFound(
            "back up",
            f"{store}/{source}",
            "no such source (server or directory) is configured",
            f"The configured sources are: {choices}.",
        )
    return backups_to_take(settings, catalogue, store, source).take(settings, sources[source], kind, now, progress)


def first_backup_to_prove(
    settings: Settings, catalogue: Catalogue, store: StoreName, source: str, now: datetime
) -> Backup | None:
    """Return the backup to use for a source's first test restore, or None if a test restore has already passed.

    The newest full backup is chosen. If no full backup exists, one is taken now.
    """
    if has_proven_backup(catalogue, store, source):
        return None
    full_backups = [backup for backup in catalogue.backups(store, source) if backup.kind is BackupKind.FULL]
    return full_backups[-1] if full_backups else take_backup(settings, catalogue, store, BackupKind.FULL, source, now)


def has_proven_backup(catalogue: Catalogue, store: StoreName, source: str) -> bool:
    """Return whether any backup of a source has passed a test restore. Only object names are read."""
    records = (record for listed in catalogue.list_backups(store, source) if listed.exists for record in listed.records)
    return any(record.state is BackupState.PROVEN for record in records)


def take_if_changed(
    settings: Settings, catalogue: Catalogue, store: StoreName, source: str, now: datetime, *, proof: bool = False
) -> Backup | None:
    """Back up the application data or the configuration, or return None if nothing has changed.

    For PostgreSQL, this applies only if Tiering tracks backups that pgBackRest takes on its own. The newest pgBackRest
    backup is then returned, unless Tiering has already recorded it. With `proof`, an already recorded backup is also
    returned if it has not been checked yet, for example because an earlier check was interrupted.

    Raises:
        PermanentError: the source does not exist, or changes to this store cannot be detected without a backup.
    """
    from tiering.backup.files.backups import FileBackups
    from tiering.backup.files.take import backup_if_changed

    if store is StoreName.POSTGRESQL and (rules := read_strategy(settings).of(store)) and rules.is_followed:
        listing = catalogue.list_backups(store, source)
        known_ids = {listed.backup_id for listed in listing if listed.records or not proof}
        newest = take_backup(settings, catalogue, store, BackupKind.FULL, source, now)
        return None if newest.backup_id in known_ids else newest
    backups = backups_of(catalogue, store, source)
    if not isinstance(backups, FileBackups) or source not in sources_of(settings, store):
        cause = "the source does not exist, or does not support backups that are taken only after a change"
        raise errors.PermanentError(
            "back up",
            backups.subject,
            cause,
            f"Choose a configured source of one of these stores: {', '.join(FILE_STORES)}.",
        )
    return backup_if_changed(catalogue, store, backups.collect_sources(settings), now, source=source)


def apply_retention(
    settings: Settings, catalogue: Catalogue, now: datetime, owner: str, *, apply: bool, store: StoreName | None = None,
    progress: Callable[[int], None] = lambda _: None, expire_unreadable: bool = False,
) -> list[retention.RetentionResult]:  # fmt: skip
    """Apply the retention rules of the policy file. Without `apply`, only report what would expire."""
    strategy = read_strategy(settings)
    if apply:
        # Backups record losses themselves, unless an archiver took them, or their run was killed.
        for source_key in {(listed.store, listed.source) for listed in catalogue.list_backups(store)}:
            record_losses(settings, catalogue.vault, catalogue.all_entries(*source_key), now)
    return retention.expire_backups(
        catalogue,
        strategy,
        now,
        owner,
        apply=apply,
        store=store,
        progress=progress,
        expire_unreadable=expire_unreadable,
    )


def mirror_catalogue(settings: Settings, catalogue: Catalogue) -> int:
    """Copy the list of backups into a PostgreSQL table, so that SQL can query it. Return the number of backups."""
    with closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as database:
        return mirror_to_postgres(catalogue, database)


def describe_archives(
    catalogue: Catalogue, entries: list[CatalogueEntry], scratch_dir: Path | None
) -> list[ArchiveState]:
    """Describe the archived WAL and oplog of every source, without contacting the servers."""
    pitr_entries = [entry.backup for entry in entries if entry.backup.store in PITR_STORES and entry.backup.facts]
    states = []
    for store, source in sorted({(backup.store, backup.source) for backup in pitr_entries}):
        backups = backups_of(catalogue, store, source, scratch_dir)
        timelines = Timelines(backups.subject, ())
        latest_at = None
        problem = ""
        clusters = None
        try:
            clusters = backups.clusters()
            timelines = backups.timelines()
            if not backups.is_logical:
                # This raises if `latest` is ambiguous, and the cause becomes the archive's problem.
                timelines.choose(None)
            latest_at = _find_latest_recoverable(catalogue, backups, entries)
        except errors.TieringError as exc:
            problem = exc.cause
        states.append(ArchiveState(store, source, timelines, latest_at, problem, clusters))
    return states


def _find_latest_recoverable(catalogue: Catalogue, backups: StoreBackups, entries: list[CatalogueEntry]) -> datetime:
    """Return the latest time to which a source can be restored; raise NotFound if no backup is recoverable."""
    source_key = (backups.store, backups.source)
    own_entries = [entry for entry in entries if (entry.backup.store, entry.backup.source) == source_key]
    if all(entry.is_recoverable for entry in own_entries):
        return backups.window().ends
    recoverable = catalogue.for_reports()
    recoverable.usable_entries(*source_key)  # raises the problem of the newest backup
    return backups_of(recoverable, *source_key, backups.scratch_dir).window().ends


def find_log_gaps(
    catalogue: Catalogue, entries: list[CatalogueEntry], archives: Sequence[ArchiveState] = ()
) -> list[LogGap]:
    """Find the missing parts of every backed-up server's archived WAL or oplog.

    If `archives` gives a server's current timeline, that timeline is the one that is checked.
    """
    current_timelines = {}
    for archive in archives:
        if archive.timelines.current:
            current_timelines[archive.store, archive.source] = archive.timelines.current.name
    newest = {(entry.backup.store, entry.backup.source): entry.backup for entry in entries if not entry.is_key_missing}
    gaps: list[LogGap] = []
    for store, source in sorted(newest):
        backups = replace(backups_of(catalogue, store, source), timeline=current_timelines.get((store, source), ""))
        gaps += [LogGap(store, source, text) for text in backups.find_gaps(newest[store, source])]
    return gaps


def check_archives(
    settings: Settings,
    catalogue: Catalogue,
    now: datetime,
    max_lag: timedelta,
    idle_filter: IdleCheckFilter | None = None,
) -> list[LogGap]:
    """Check that every WAL and oplog archive has no gaps and is at most `max_lag` behind its server.

    Servers that have never been backed up are skipped, because their archive has no backup to start from.
    """

    def problems(store: StoreName, source: str, url: SecretStr) -> list[str]:
        if entries := catalogue.readable_entries(store, source):
            # The placeholder for a corrupt record does not say which archive it belongs to.
            entries = [entry for entry in entries if entry.backup.facts] or entries
            newest = max((entry.backup for entry in reversed(entries)), key=lambda backup: backup.recorded_at)
            return backups_with(catalogue, newest).check_archive(newest, url, now, max_lag)
        # An emptied or wrong bucket resembles a server that was never backed up. The mirror shows the difference.
        if began_at := _newest_in_mirror(settings).get((str(store), source)):
            return [
                (
                    "the backup location has no backup of this source any more, but Tiering's records in PostgreSQL "
                    f"list a backup from {began_at:%F %TZ}"
                )
            ]
        return []

    gaps: list[LogGap] = []
    for store in read_strategy(settings).archived:
        for source, url in sources_to_back_up(settings, store).items():
            check = partial(problems, store, source, url)
            texts = idle_filter.run(url, check) if idle_filter and store is StoreName.POSTGRESQL else check()
            gaps += [LogGap(store, source, text) for text in texts]
    return gaps


def check_configured_archives(now: datetime, max_lag: timedelta) -> list[LogGap]:
    """Load the settings, and check the WAL and oplog archives for gaps and lag.

    If the policy enables no archiving, no backup location or key is needed.
    """
    settings = load_settings()
    return check_archives(settings, open_catalogue(settings), now, max_lag) if read_strategy(settings).archived else []


def _newest_in_mirror(settings: Settings) -> dict[tuple[str, str], datetime]:
    """Return when each server's newest backup started, according to the copy of the backup list in PostgreSQL.

    The result is empty if PostgreSQL cannot be read.
    """
    with (
        suppress(errors.TieringError),
        closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as database,
        database.transaction("read", "the mirror of the catalogue", read_only=True) as connection,
    ):
        return newest_backup_times(connection)
    return {}
