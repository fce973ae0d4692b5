"""File backups: snapshots of the application's data directory, and of the configuration."""

from __future__ import annotations

import json
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path, PurePosixPath
from typing import override
from urllib.parse import quote

from pydantic import SecretStr

from tiering.backup import directories
from tiering.backup.catalogue import Progress, no_progress
from tiering.backup.chunk_checks import verify_changes
from tiering.backup.files.restore import check_restored_files, restore_snapshot
from tiering.backup.files.saved_settings import collect_settings
from tiering.backup.files.source_reading import measure_files
from tiering.backup.files.take import SnapshotSources, take_snapshot
from tiering.backup.interface import (
    LATEST,
    Details,
    RestoredStore,
    RestoreRequest,
    RestoreResult,
    StoreBackups,
    verify_objects,
)
from tiering.backup.plan.source_inventory import describe_names
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.stores.configuration import postgres_settings, redis_settings
from tiering.errors import CorruptCopy, HeldError, NotFound, PolicyError, VerificationError
from tiering.launch import PROJECT
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName
from tiering.model.recovery import Defect
from tiering.model.text import TimeStyle, format_time, plural
from tiering.policy.instants import parse_instant
from tiering.policy.usage import referenced_files
from tiering.settings import ENV_FILE, Settings, read_policies
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.schema_shapes import postgres_shape
from tiering.stores.temporary import temporary_directory

CONFIGURATION_FILES = (
    "prefect.yaml",
    "pyproject.toml",
    "constraints.txt",
    "Makefile",
    "deployments/*.yaml",
    "deployments/schema/*.sql",
    "deployments/suites/*.json",
    "infra/*.yaml",
    "tiering/sql/*.sql",
    "infra/grafana/**/*",
    "infra/prometheus/**/*",
)
"""Glob patterns for the files that a configuration backup includes, relative to the project directory."""

INSTALLATION_PREFIX = "installation/"
INSTALLATION_FILES = ("prefect.yaml", "deployments/automations.yaml")
"""Files in the working directory that override the defaults shipped with Tiering.

Like `.env`, they are backed up under `INSTALLATION_PREFIX`.
"""

_RESERVED_PATHS = (("project",), ("servers",), ("installation",), ("elsewhere",), ("policies.yaml",))


class FileBackups(StoreBackups):
    """Base class for taking snapshots of a set of files, and restoring them into a directory."""

    @abstractmethod
    def collect_sources(self, settings: Settings) -> SnapshotSources:
        """Return the files to back up."""

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        return take_snapshot(
            self.catalogue, self.store, self.collect_sources(settings), now, source=self.source, progress=progress
        )

    @override
    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        if self.reads_all:
            return super().verify(backup, now, progress)
        with self.catalogue.record_check(backup, BackupState.VERIFIED, now) as details:
            verify_changes(self.catalogue, backup, details, self.reread_percent)
        return details

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Test a file backup by restoring it to a temporary directory.

        The restored files must match the backup's checksum, and the list of files that the source had during the
        backup.
        """
        vault = self.catalogue.vault.for_one_check()
        with self.catalogue.record_check(backup, BackupState.PROVEN, now) as details, self._open_scratch_dir() as into:
            try:
                # The digest covers every symbolic link, so none may be skipped. The comparison follows no link.
                result = restore_snapshot(vault, backup, into, outside_links=True)
            except CorruptCopy, NotFound:
                verify_objects(vault, backup, details)  # records the chunks that the next backup must not reuse
                raise
            verify_objects(vault, backup, details)
            check_restored_files(backup, into)
            details.update(compare_with_source(self.catalogue.vault, backup, measure_files(into), "byte"))
            details.update(files=result.files, bytes=result.size_bytes)
        return details

    @override
    def restore(self, request: RestoreRequest) -> RestoreResult:
        at = None if request.to == LATEST else parse_instant(request.to)
        backup = (self.catalogue.entry(request.backup_id) if request.backup_id else self.newest_entry(at)).backup
        with directories.raising_access_denied(request.into):
            result = restore_snapshot(self.catalogue.vault, backup, Path(request.into), progress=request.progress)
        backup_time = format_time(backup.began_at, TimeStyle.SECOND_UTC)
        text = f"{plural(result.files, 'file')} as of {backup_time}, from {backup.backup_id}"
        skipped = ", ".join(result.left_out[:5])
        if skipped:
            text += f"; skipped symbolic links that point outside the directory: {skipped}"
        return RestoreResult(text)

    @override
    def recover(self, at: datetime, place: str, *, is_approved: bool) -> RestoreResult:
        """Restore the files as they were at time `at` into the directory `place`.

        If that directory has contents, approval is required, and the old directory is renamed only after the restore
        has finished.
        """
        request = RestoreRequest(LATEST, place, at, backup_id=self.newest_entry(at).backup.backup_id)
        if not (occupant := self.describe_contents(place)):
            return self.restore(request)
        if not is_approved:
            hint = (
                "Choose an empty directory. To replace this directory, approve the recovery with --approve and "
                "--confirm."
            )
            raise HeldError("recover", place, f"the destination is {occupant}", hint)
        with directories.stage_beside(Path(place)) as staged, directories.reporting_unchanged(place):
            result = self.restore(replace(request, into=str(staged)))
            return replace(result, previous_contents=directories.swap_in(staged, Path(place)))

    @override
    def require_replaceable(self, place: str) -> None:
        directories.require_replaceable(Path(place))

    @override
    def describe_contents(self, place: str) -> str | None:
        with directories.raising_access_denied(place):
            count = len(list(Path(place).iterdir())) if Path(place).is_dir() else 0
        return f"a directory with {plural(count, 'entry', 'entries')}" if count else None

    @override
    @contextmanager
    def restore_to_scratch(self, at: datetime) -> Iterator[RestoredStore]:
        backup = self.newest_entry(at).backup
        with self._open_scratch_dir() as into:
            result = restore_snapshot(self.catalogue.vault, backup, into, outside_links=True)
            facts = {"files": result.files, "bytes": result.size_bytes, "torn": len(result.torn)}
            yield RestoredStore(self.store, self.source, backup.began_at, SecretStr(""), into, backup.backup_id, facts)

    @override
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        assert restored.directory is not None
        try:
            check_restored_files(self.catalogue.entry(restored.backup_id).backup, restored.directory)
        except VerificationError as exc:
            return (Defect("wrong_files", self.subject, str(exc)),)
        return ()

    @contextmanager
    def _open_scratch_dir(self) -> Iterator[Path]:
        with temporary_directory("tiering-files-", self.scratch_dir) as parent:
            yield Path(parent) / "restored"


class ApplicationDataBackups(FileBackups):
    """Backs up and restores the application's data directory, which `TIERING_APP_DATA_DIR` names."""

    store = StoreName.APPLICATION_DATA

    @override
    def collect_sources(self, settings: Settings) -> SnapshotSources:
        assert settings.app_data_dir is not None  # otherwise the store has no source
        return SnapshotSources({"": settings.app_data_dir})


class ConfigurationBackups(FileBackups):
    """Backs up and restores the project's configuration files, the servers' settings and the database schemas.

    The backups include the effective settings, so that a recovery has the logins. They never include the backup key or
    the credentials of a separate backup location (decision 39). Passwords in server settings are redacted.
    """

    store = StoreName.CONFIGURATION

    @override
    def collect_sources(self, settings: Settings) -> SnapshotSources:
        urls = {"hot": settings.hot_pg_url, "warm": settings.warm_pg_url}
        with ExitStack() as stack:
            databases = {}
            for tier, url in urls.items():
                name = "main" if settings.is_one_database else tier
                databases[name] = stack.enter_context(closing(Postgres(url, f"{tier} PostgreSQL")))
            sources = collect_configuration(Path(PROJECT), settings.policies, databases, settings.redis_url)
        overrides = {INSTALLATION_PREFIX + name: Path(name) for name in INSTALLATION_FILES if Path(name).is_file()}
        env_text, unsaved = collect_settings()
        env = {f"{INSTALLATION_PREFIX}{ENV_FILE}": env_text.encode()} if env_text else {}
        return SnapshotSources({**sources.trees, **overrides}, {**sources.texts, **env}, [*sources.left_out, *unsaved])


def snapshot_path_of(name: str) -> str:
    """Return where a snapshot stores a file that the policy file refers to.

    The file keeps its path relative to `policies.yaml`. An absolute path, a path with `..` and a reserved path go under
    `elsewhere/`.
    """
    path = PurePosixPath(name)
    is_beside = not (path.is_absolute() or ".." in path.parts or path.parts[:1] in _RESERVED_PATHS)
    return str(path) if is_beside else f"elsewhere/{quote(name, safe='')}"


def _collect_named_files(policies: Path) -> SnapshotSources:
    try:
        names = referenced_files(read_policies(policies), str(policies))
    except PolicyError:  # a broken policy file is backed up as it is
        return SnapshotSources(left_out=["the files that the policy refers to, because the policy file is invalid"])
    missing_names = [name for name in names if not (policies.parent / name).is_file()]
    trees = {snapshot_path_of(name): policies.parent / name for name in names if name not in missing_names}
    return SnapshotSources(trees, left_out=describe_names("missing files that the policy refers to", missing_names))


def collect_configuration(
    root: Path, policies: Path, databases: Mapping[str, Postgres], redis: SecretStr | None = None
) -> SnapshotSources:
    """Collect the contents of a configuration backup.

    These are the configuration files under `root`, the policy file, the files that it refers to, and the servers'
    settings and schemas.

    Raises:
        StoreUnavailable: a server is unreachable. If Redis refuses to show some settings, that is not an error. They
            are left out, and listed as missing.
    """
    files = {path for pattern in CONFIGURATION_FILES for path in root.glob(pattern) if path.is_file()}
    trees = {f"project/{path.relative_to(root).as_posix()}": path for path in sorted(files)}
    trees["policies.yaml"] = policies
    named_files = _collect_named_files(policies)
    trees.update(named_files.trees)
    texts: dict[str, bytes] = {}
    for name, database in databases.items():
        texts[f"servers/postgresql-{name}.conf"] = postgres_settings(database)
        shape = json.dumps(postgres_shape(database), sort_keys=True, indent=1)
        texts[f"servers/postgresql-{name}.schema.json"] = shape.encode()
    refused: list[str] = []
    if redis is not None:
        texts["servers/redis.conf"], refused = redis_settings(redis)
    return SnapshotSources(trees, texts, [*named_files.left_out, *refused])
