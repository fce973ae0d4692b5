"""The common interface for backing up and restoring a system (a store), such as PostgreSQL, MongoDB or Redis.

Commands, Prefect tasks, recoveries and disaster recovery tests all use this interface. Each system implements it in
`<store>/backups.py`, and `api.backups_of` selects the implementation.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from copy import copy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import ClassVar
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.listing import read_chunks
from tiering.backup.plan.clusters import ArchivedClusters
from tiering.backup.plan.timelines import Timelines
from tiering.backup.vault.encrypted import THREADS, Vault
from tiering.errors import CorruptCopy, NotFound, PermanentError, TieringError
from tiering.model.backup import (
    REREAD_PERCENT,
    Backup,
    BackupKind,
    BackupState,
    CatalogueEntry,
    StoredObject,
    StoreName,
)
from tiering.model.recovery import Beat, Defect, Window
from tiering.settings import Settings

log = logging.getLogger(__name__)

LATEST = "latest"
_VERIFY_BATCH = 1000
_DATED_IN_FUTURE = (
    "backup %s of %s is dated in the future, so it is not treated as the latest backup. Check this machine's clock."
)

Details = Mapping[str, object]
"""The findings of a backup's verification or test restore, such as the number of bytes read."""


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The parameters of a restore: which point in time to restore, and where to put the data.

    Attributes:
        to: The recovery target: `latest`, a timestamp with time zone, or a database-specific position such as an LSN.
        into: The destination: a directory for a physical PostgreSQL backup, files or the configuration, and a server
            URL otherwise.
        is_approved: Whether existing data at the destination may be replaced.
        backup_id: The backup to start from. The default is the newest backup from which the target can be reached.
        is_side_copy: Whether the restored server will run beside production, and so must not be archived as if it were
            production. The TTL indexes of such a MongoDB server delete nothing.
        with_sessions: Whether to restore the login sessions that Redis no longer has, which undoes later logouts.
    """

    to: str
    into: str
    now: datetime
    is_approved: bool = False
    backup_id: str | None = None
    progress: Progress = no_progress
    is_side_copy: bool = False
    with_sessions: bool = False


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The outcome of a restore. `str()` returns a summary for the operator.

    Attributes:
        contents: A description of what was restored, and from which backup.
        directory_to_start: The restored data directory, if the operator still has to start PostgreSQL on it.
        previous_contents: The new path of the directory that the restore replaced, if any.
        before_start: Instructions that the operator has to follow before starting PostgreSQL.
        omitted: The names of what was not restored, because the backup is incomplete.
    """

    contents: str
    directory_to_start: Path | None = None
    previous_contents: Path | None = None
    before_start: Sequence[str] = ()
    omitted: Sequence[str] = ()

    def __str__(self) -> str:
        summary = self.contents
        if self.directory_to_start:
            summary = "; ".join([summary, *self.before_start])
            summary += f". Start PostgreSQL on {self.directory_to_start}: "
            summary += "it opens only after it has reached this target"
        if self.previous_contents:
            summary += f"; the previous contents are in {self.previous_contents}"
        return summary


@dataclass(frozen=True, slots=True)
class RestoredStore:
    """A backup that has been restored to a temporary server or directory, ready to be checked.

    Attributes:
        at: The point in time that was restored.
        url: The URL of the temporary server. For PostgreSQL and MongoDB, add a database name with `with_database`.
        directory: The directory with the restored files, or None if a server was restored.
        facts: Extra values for the checks of the restored data, such as the number of documents.
        databases: The URLs of the hot and warm databases (`hot_pg`, `warm_pg`), if they were restored under other
            names.
        remarks: Notes on what a real recovery would lack or need, even though the temporary server runs.
    """

    store: StoreName
    source: str
    at: datetime
    url: SecretStr
    directory: Path | None
    backup_id: str
    facts: Mapping[str, object] = field(default_factory=dict)
    databases: Mapping[str, SecretStr] = field(default_factory=dict)
    remarks: Sequence[str] = ()


@dataclass(frozen=True)
class StoreBackups(ABC):
    """Takes, verifies and restores the backups of one source (a server or a directory).

    Verifying and restoring need only the backup repository, not the source.

    Attributes:
        scratch_dir: Where temporary servers and files are created. The default is the system's temporary directory.
        timeline: The timeline that restores follow. The default is the primary's timeline at the recovery target.
        cluster: The system identifier of the PostgreSQL cluster to restore. By default, the recovery target decides.
        reads_all: Whether verifying a backup of S3 buckets or files also reads the chunks that were already verified as
            part of an earlier backup.
        reread_percent: The percentage of those chunks that is read again each month if `reads_all` is false.
    """

    store: ClassVar[StoreName]
    is_logical: ClassVar[bool] = False
    is_pgbackrest: ClassVar[bool] = False
    catalogue: Catalogue
    source: str = "main"
    scratch_dir: Path | None = None
    timeline: str = field(default="", kw_only=True)
    cluster: str = field(default="", kw_only=True)
    reads_all: bool = field(default=True, kw_only=True)
    reread_percent: float = field(default=REREAD_PERCENT, kw_only=True)

    @property
    def subject(self) -> str:
        """The name of the backed-up server or directory for error messages, such as `postgresql/main`."""
        return f"{self.store}/{self.source}"

    @property
    def vault_catalogue(self) -> Catalogue:
        """The catalogue of all backups in Tiering's backup repository.

        This differs from `catalogue` only for pgBackRest, where `catalogue` lists only the pgBackRest repository's
        backups.
        """
        return self.catalogue

    @abstractmethod
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        """Take a backup of the server at `url`.

        Raises:
            LeaseHeld: another backup of this source is running.
        """

    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Read back every byte of a backup, including the WAL or oplog that it needs, and mark it VERIFIED.

        Raises:
            VerificationError, NotFound: the backup is damaged and was marked FAILED.
            TransientError, KeyMissing: the check could not run, and the state is unchanged.
        """
        with self.catalogue.record_check(backup, BackupState.VERIFIED, now) as details:
            verify_objects(self.catalogue.vault, backup, details)
        return details

    @abstractmethod
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Verify a backup by restoring it to a temporary location, and mark it PROVEN if that succeeds.

        This includes every check of `verify`, in the same pass, so that the backup is downloaded only once.

        Raises:
            TieringError: The test restore failed. The backup is marked FAILED, unless the error says nothing about the
                backup's data (see `Catalogue.record_check`).
        """

    @abstractmethod
    def restore(self, request: RestoreRequest) -> RestoreResult:
        """Restore exactly to the recovery target.

        Raises:
            BadArgument: `to` is not a recovery target.
            NotFound: the target cannot be reached; the message says which targets can.
            CorruptCopy, KeyMissing: a stored object is damaged, or was encrypted with a key that is not configured.
            HeldError: the destination server holds data, and replacing it was not approved.
            AlreadyExists: the destination directory is not empty.
        """

    def backup_id_for(self, at: datetime, place: str) -> str:
        """Return the ID of the backup that a recovery to time `at` would restore."""
        return self.newest_entry(at).backup.backup_id

    def check_recovery(self, at: datetime, place: str) -> list[str]:
        """Check a planned recovery and return warnings; raise the errors of `restore` if it cannot succeed."""
        return []

    def require_replaceable(self, place: str) -> None:  # noqa: B027 - a running server is always replaceable
        """Raise HeldError if the data at a destination cannot be replaced now, even with approval."""

    def recover(self, at: datetime, place: str, *, is_approved: bool) -> RestoreResult:
        """Restore to a point in time as one step of a recovery. With approval, `place` need not be empty."""
        return self.restore(RestoreRequest(at.isoformat(), place, at, is_approved))

    @abstractmethod
    def describe_contents(self, place: str) -> str | None:
        """Describe the data at a destination, for example "3 collections"; return None if it is empty."""

    def redact(self, place: str) -> str:
        """Return a destination without its credentials."""
        parts = urlsplit(place)
        return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() if "://" in place else place

    @abstractmethod
    def restore_to_scratch(self, at: datetime) -> AbstractContextManager[RestoredStore]:
        """Restore the data as of time `at` to an isolated temporary server, which is stopped after the `with` block.

        This raises the same errors as `restore`.
        """

    @abstractmethod
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        """Check the consistency of data that was restored to a temporary server, and return the defects found.

        The data is also compared with what the backup recorded.
        """

    def heartbeats(self, restored: RestoredStore, site: Mapping[str, str]) -> list[Beat] | None:
        """Read the heartbeat records from a temporary restore, to measure how much recent data it lacks.

        Tiering writes a heartbeat to production once a second. Return None if this kind of system has no heartbeats.
        """
        return None

    def shapes(self, restored: RestoredStore, site: Mapping[str, str]) -> Mapping[str, Mapping[str, str]]:
        """Describe the schemas in a temporary restore, so that a drill can compare them with production.

        The keys match the names that the drill uses for the primary's schemas.
        """
        return {}

    def newest_entry(self, at: datetime | None = None) -> CatalogueEntry:
        """Return the newest usable backup that started at or before `at`; raise NotFound if there is none."""
        return (self.catalogue.usable_entries(self.store, self.source, at) if at else self.snapshots())[-1]

    def snapshots(self) -> list[CatalogueEntry]:
        """Return the usable backups, oldest first, omitting future-dated backups unless there are no others.

        Raises:
            NotFound: there is no usable backup.
        """
        entries = self.catalogue.usable_entries(self.store, self.source)
        now = datetime.now(UTC)
        past_entries = [entry for entry in entries if not entry.backup.is_dated_after(now)] or entries
        if past_entries[-1] != entries[-1]:
            log.warning(_DATED_IN_FUTURE, entries[-1].backup.backup_id, self.subject)
        return past_entries

    def window(self) -> Window:
        """Return the period to which this source can be restored. Without WAL or oplog, only backup times qualify.

        Raises:
            NotFound: there is no usable backup.
        """
        moments = tuple(sorted(entry.backup.began_at for entry in self.snapshots()))
        return Window(self.store, self.source, moments[0], moments[-1], moments)

    def timelines(self) -> Timelines:
        """Return the server's timelines, which are the branches that restores have created in its history.

        A system without a WAL or an oplog has no timelines.
        """
        return Timelines(self.subject, ())

    def clusters(self) -> ArchivedClusters | None:
        """Describe the PostgreSQL clusters backed up under this source name; return None if there is only one."""
        return None

    def choose_cluster(self, at: datetime | None) -> str:
        """Return the ID of the PostgreSQL cluster whose backups can recover production to time `at` (None is latest).

        Raises:
            NotFound: The cluster cannot be chosen automatically, so the operator has to name it.
        """
        return ""

    def make_primary(self, url: SecretStr) -> None:  # noqa: B027 - only some stores have side copies
        """Record that the server at `url`, a restored copy or a new cluster, has replaced the primary."""

    def find_gaps(self, newest: Backup) -> list[str]:
        """Describe the gaps in the archived WAL or oplog, without contacting the server."""
        return []

    def check_archive(self, newest: Backup, url: SecretStr, now: datetime, max_lag: timedelta) -> list[str]:
        """Describe the gaps in the archive, and its lag behind the server if that exceeds `max_lag`."""
        return []


def verify_objects(
    vault: Vault, backup: Backup, details: dict[str, object], chunks: Sequence[StoredObject] | None = None
) -> None:
    """Read and check every object of a backup, and record the byte count and any corrupt objects in `details`.

    If `chunks` is given, the backup's other chunks are skipped. Objects for which `Vault.has_checked` is true are
    always skipped.

    Raises:
        CorruptCopy: objects are corrupt or missing.
    """
    if chunks is None:
        chunks = read_chunks(vault, backup)
    objects = [*backup.objects, *chunks]
    problems: dict[str, str] = {}

    def read_object(stored: StoredObject) -> int:
        if vault.has_checked(stored):
            return stored.size_bytes
        try:
            return len(vault.fetch(stored))
        except (CorruptCopy, NotFound) as exc:
            # The check continues, because the next backup stores again only the chunks that are recorded as corrupt
            # (`chunks.corrupt_chunks`).
            problems[stored.name] = str(exc)
            return 0

    size_bytes = 0
    with ThreadPoolExecutor(THREADS, "verify") as pool:
        for begin in range(0, len(objects), _VERIFY_BATCH):  # `map` creates all its futures at once
            size_bytes += sum(pool.map(read_object, objects[begin : begin + _VERIFY_BATCH]))
    details.update(objects=len(objects), bytes=size_bytes)
    if problems:
        details.update(spoiled=sorted(problems))
        cause = f"{len(problems)} of {len(objects)} parts are damaged: {next(iter(problems.values()))}"
        raise CorruptCopy(
            "verify", backup.backup_id, cause, "Take a backup now. To list the older backups, run `tiering backups`."
        )


def side_copy_error(store: StoreName, source: str) -> PermanentError:
    """Build the error that refuses to back up or archive a server that `tiering restore` made beside production."""
    cause = (
        "the server is a side copy that `tiering restore` made beside production, and its data must not be mixed "
        "into the primary's backups"
    )
    command = f"tiering backup {store} --primary --source {source}"
    hint = f"Check the server's URL. If this server has replaced the primary, run `{command}`."
    return PermanentError("archive", f"{store}/{source}", cause, hint)


def with_outcome(error: TieringError, outcome: str) -> TieringError:
    """Return a copy of an error with `outcome` appended to its hint, to say what a failed restore left behind."""
    extended = copy(error)
    extended.hint = f"{error.hint} {outcome[0].upper()}{outcome[1:]}.".lstrip()
    extended.args = (*error.args[:3], extended.hint)
    return extended
