"""Take, check and restore PostgreSQL backups through the user's own pgBackRest repository."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import override

from pydantic import SecretStr

from tiering import errors
from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.interface import Details, RestoreResult, side_copy_error
from tiering.backup.plan import wal
from tiering.backup.plan.method import PHYSICAL_VERSION_MIN
from tiering.backup.plan.pgbackrest import current_cluster
from tiering.backup.plan.source_inventory import SourceReading, without_preallocated_pages
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.pgbackrest.archive import RepositoryArchive
from tiering.backup.postgres.pgbackrest.records import RepositoryCatalogue, record_backups
from tiering.backup.postgres.restore import RestoredDirectory
from tiering.backup.postgres.wal.archive import LogArchive, newest_backup, segment_bytes_of
from tiering.backup.source_inventory import load_last_reading, save_source_inventory
from tiering.backup.stores.postgres.archiving import read_archiving_status
from tiering.backup.stores.postgres.external_configuration import read_external_configuration
from tiering.backup.stores.postgres.pgbackrest import GUIDE_HINT, PgBackRest
from tiering.backup.stores.postgres.source_reading import read_cluster
from tiering.backup.stores.postgres.wal import WalServer, parse_segment_name
from tiering.model.backup import Backup, BackupKind, BackupState, PgBackRestRules, StoreName, lsn_number, lsn_text
from tiering.model.recovery import Window
from tiering.settings import Settings

NOT_ARCHIVING = "the server archives no WAL: archive_mode is off, or archive_command is empty, as after a recovery"
_POLL_SECONDS = 2.0
_READ_AT = "source_read_at"


@dataclass(frozen=True)
class PgBackRestBackups(PostgresBackups):
    """Manages the backups of one pgBackRest stanza. `catalogue` lists what pgBackRest's repository contains.

    Attributes:
        records: The catalogue in Tiering's own backup repository, which records the results of checks.
        rules: The pgBackRest settings from the policy file. They are only needed to take a backup.
    """

    is_pgbackrest = True
    records: Catalogue = field(kw_only=True)
    rules: PgBackRestRules | None = field(default=None, kw_only=True)

    @classmethod
    def open(
        cls, records: Catalogue, source: str, scratch_dir: Path | None = None, rules: PgBackRestRules | None = None
    ) -> PgBackRestBackups:
        """Create the object that manages one server's pgBackRest backups. The repository is read on first use."""
        catalogue = RepositoryCatalogue(records.vault, records=records, source=source)
        return cls(catalogue, source, scratch_dir, records=records, rules=rules)

    @property
    @override
    def vault_catalogue(self) -> Catalogue:
        return self.records

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        """Run `pgbackrest backup`, add all new backups to Tiering's catalogue, and return the newest.

        If the policy file says `follow`, no backup is started, and only the existing backups are added.
        """
        assert self.rules is not None
        repository, server_facts = admit_server(url, self.source, self.rules)
        configuration = read_external_configuration(url)
        with self.records.lease(self.store, self.source, f"{kind} backup", now):
            before = None
            if not self.rules.follows:
                before = read_cluster(url)
                repository.back_up(kind)
            add_inventory = partial(self._add_source_inventory, url, before)
            return record_backups(
                self.records, self.source, repository, server_facts, configuration, now, add_inventory
            )[-1]

    def _add_source_inventory(self, url: SecretStr, before: SourceReading | None, backup: Backup) -> Backup:
        after = without_preallocated_pages(read_cluster(url))  # the owner may have set `backup-standby`
        backup = replace(backup, facts={**backup.facts, _READ_AT: WalServer(url).now().isoformat()})
        return save_source_inventory(self.records.vault, backup, before or self._find_reading_before(backup), after)

    def _find_reading_before(self, backup: Backup) -> SourceReading:
        """Return the latest recorded table sizes from before a backup that was taken outside Tiering."""
        for earlier in reversed(self.records.backups(self.store, self.source)):
            read_at = earlier.facts.get(_READ_AT)
            is_before = read_at and datetime.fromisoformat(str(read_at)) < backup.began_at
            if is_before and (reading := load_last_reading(self.records.vault, earlier)):
                reading.unread.append(f"what the source has gained since backup {earlier.backup_id}")
                return reading
        return SourceReading(unread=["the whole source, which was not read before pgBackRest took this backup"])

    @override
    def verify(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Check the backup's WAL and pgBackRest's report of page errors.

        Success records no state, because only a test restore reads the backup's files.
        """
        backup = self._find_in_repository(backup)
        begins = lsn_number(backup.begins) - lsn_number(backup.begins) % segment_bytes_of(backup)
        archive = RepositoryArchive(self.catalogue, backup, int(str(backup.facts["timeline"])), begins)
        with self._marking_failed(backup, now):
            _require_valid_pages(backup)
            for start in range(begins, lsn_number(backup.ends), archive.segment_bytes):
                archive.read_segment(start)
        return {}

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        backup = self._find_in_repository(backup)
        with self._marking_failed(backup, now):
            _require_valid_pages(backup)
        return super().prove(backup, now, progress)

    @contextmanager
    def _marking_failed(self, backup: Backup, now: datetime) -> Iterator[None]:
        try:
            yield
        except (errors.CorruptCopy, errors.NotFound) as exc:
            self.records.mark_state(backup, BackupState.FAILED, now, {"check": "verify"}, " ".join(str(exc).split()))
            raise

    @override
    def make_primary(self, url: SecretStr) -> None:
        WalServer(url).end_isolation()

    @override
    def find_gaps(self, newest: Backup) -> list[str]:
        try:
            return _describe_gaps(self._open_recent_archive(self._timeline_number()))
        except errors.TieringError as exc:
            return [str(exc)]

    @override
    def check_archive(self, newest: Backup, url: SecretStr, now: datetime, max_lag: timedelta) -> list[str]:
        """Describe the repository's gaps and lag.

        Only completed segments count as lag. `archive_timeout` limits the age of the current segment.
        """
        status = read_archiving_status(url)
        if not status.is_enabled:
            return [NOT_ARCHIVING]
        timeline, completed = parse_segment_name(status.segment_name, WalServer(url).segment_bytes())
        deadline = time.monotonic() + max_lag.total_seconds()
        try:
            while True:
                archive = self._open_recent_archive(timeline)
                if archive.incarnation != status.system_id:
                    return [f"the backups are of cluster {archive.incarnation}, but the server is {status.system_id}"]
                # Parallel archiving leaves short-lived gaps, so a gap too is reported only at the deadline.
                problems = _describe_gaps(archive)
                if archive.covered_until(completed - 1) < completed:
                    problems.append(
                        f"the repository lacks the WAL before {lsn_text(completed)}; run `pgbackrest check`"
                    )
                if not problems or time.monotonic() >= deadline:
                    return problems
                time.sleep(_POLL_SECONDS)
        except errors.TieringError as exc:
            # An unreadable repository is only reported, so that the other stores are still checked.
            return [str(exc)]

    @override
    def _with_gaps(self, window: Window, archive: LogArchive) -> Window:
        """Return the recovery window with the gaps in pgBackRest's WAL archive added.

        Only a gap after the newest backup is a defect. The setting `repo-retention-archive` creates earlier gaps on
        purpose.
        """
        holes = wal.find_holes(_list_bases(archive), archive.spans, archive.path)
        return replace(window, gap="; ".join(_describe_gaps(archive)), holes=window.holes + holes)

    @override
    def _result(self, restored: RestoredDirectory) -> RestoreResult:
        result = super()._result(restored)
        remarks = [result.contents, f"pgBackRest's label is {restored.moment.links[-1].facts['label']}"]
        if any((restored.directory / "pg_tblspc").iterdir()):
            remarks.append("the backup's tablespaces are directories in pg_tblspc")
        remarks.append("the server archives no WAL until you put it into service (docs/optional/pgbackrest.md)")
        return replace(result, contents="; ".join(remarks))

    def _find_in_repository(self, backup: Backup) -> Backup:
        for entry in self.catalogue.entries(self.store, self.source):
            if entry.backup.backup_id == backup.backup_id:
                return entry.backup
        cause = "pgBackRest has expired this backup, or the backup belongs to a former stanza or cluster"
        raise errors.NotFound("verify", backup.backup_id, cause, "To list the backups, run `pgbackrest info`.")

    def _open_recent_archive(self, timeline: int) -> RepositoryArchive:
        """List the WAL in pgBackRest's archive since a timeline's newest backup.

        The whole archive is not listed, because it may have over 100,000 files.
        """
        newest = newest_backup(self.catalogue, self.source)
        archive = RepositoryArchive(self.catalogue, newest, timeline, lsn_number(newest.begins))
        bases = _list_bases(archive)
        if bases and bases[0] != newest:
            return RepositoryArchive(self.catalogue, newest, timeline, lsn_number(bases[0].begins))
        return archive


def admit_server(url: SecretStr, source: str, rules: PgBackRestRules) -> tuple[PgBackRest, dict[str, object]]:
    """Check that the pgBackRest stanza in the policy file belongs to this PostgreSQL server.

    Return a client for the stanza, and the details of the server that a restore will need.
    """
    subject = f"{StoreName.POSTGRESQL}/{source}"
    if source not in rules.stanzas:
        hint = "Write `stanza: NAME` for one server, and `stanza: {hot: NAME, warm: NAME}` for two."
        raise errors.SettingsError(
            "back up", subject, "the policy file specifies no stanza of pgBackRest for this server", hint
        )
    # Recent versions of pgBackRest have this rule themselves.
    if os.geteuid() == 0 and not rules.follows and os.environ.get("PGBACKREST_ALLOW_ROOT") != "y":
        cause = "a backup by root leaves files in the repository that the server cannot read, which stops its archiving"
        raise errors.SettingsError("back up", subject, cause, f"Run Tiering as pgBackRest's usual user. {GUIDE_HINT}")

    server = WalServer(url)
    if server.is_side_copy():
        raise side_copy_error(StoreName.POSTGRESQL, source)
    server_facts = server.facts(allows_tablespaces=True)
    if server_facts["server_version"] // 10_000 < PHYSICAL_VERSION_MIN:
        cause = f"`method: pgbackrest` needs PostgreSQL {PHYSICAL_VERSION_MIN} or later"
        raise errors.SettingsError(
            "back up", subject, cause, "Until you upgrade PostgreSQL, write `method: logical` in the policy file."
        )

    repository = PgBackRest(rules.stanzas[source], rules.repo)
    stanza_id = str(current_cluster(repository.read_info())["system-id"])
    server_id = read_archiving_status(url).system_id
    if stanza_id != server_id:
        cause = f"the server is cluster {server_id}, but {repository} belongs to cluster {stanza_id}"
        hint = (
            "Specify this server's stanza in the policy file. After a major upgrade, run `pgbackrest stanza-upgrade` "
            f"instead. {GUIDE_HINT}"
        )
        raise errors.SettingsError("back up", subject, cause, hint)
    return repository, server_facts


def _list_bases(archive: LogArchive) -> list[Backup]:
    entries = archive.catalogue.entries(StoreName.POSTGRESQL, archive.source)
    return wal.usable_bases(entries, archive.path, archive.incarnation)


def _describe_gaps(archive: LogArchive) -> list[str]:
    """Describe the gaps in pgBackRest's WAL archive after the start of the newest backup."""
    if not (bases := _list_bases(archive)):
        return ["a new full backup is needed: this timeline has no usable backup"]
    gaps = wal.find_gaps(archive.spans, archive.path, lsn_number(bases[0].begins))
    return [f"WAL is missing from {lsn_text(gap.begins)} to {lsn_text(gap.ends)}; take a backup" for gap in gaps]


def _require_valid_pages(backup: Backup) -> None:
    if backup.facts["has_page_errors"]:
        hint = (
            f"To list the affected files, run `pgbackrest info --set={backup.facts['label']}`. Check those files on "
            "the server."
        )
        raise errors.CorruptCopy("verify", backup.backup_id, "pgBackRest found invalid page checksums", hint)
