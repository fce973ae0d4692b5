"""The steps of a backup run: take the backup, and then test-restore it or only read it back.

CLI commands call the steps directly, and Prefect flows run them as tasks.

Each step reads the clock itself, instead of using the run's scheduled time. A run that is late or retried backs up
writes made after its scheduled time. Labeling that backup with the scheduled time would mislead a restore, which
chooses a snapshot by its date.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import islice

from tiering import errors
from tiering.backup import api
from tiering.backup.catalogue import Catalogue, ListedBackup, Progress, no_progress, parse_start_time
from tiering.backup.interface import StoreBackups
from tiering.backup.losses import list_open_losses, record_losses
from tiering.backup.plan.losses import BASELINES
from tiering.backup.primary import is_of_another_cluster
from tiering.backup.sources import sources_to_back_up
from tiering.backup.verdicts import is_inconclusive
from tiering.model.backup import CLOCK_AHEAD_MAX, Backup, BackupKind, BackupState, CatalogueEntry, StoreName
from tiering.settings import Settings

log = logging.getLogger(__name__)


def choose_sources(settings: Settings, store: StoreName, source: str | None) -> list[str]:
    """List the servers that a run backs up: the named one, or all that the settings have for the store."""
    return [source] if source else list(sources_to_back_up(settings, store))


def newest_by_kind(listing: Iterable[ListedBackup]) -> dict[BackupKind, ListedBackup]:
    """Return the newest backup of each kind that is neither FAILED nor dated in the future."""
    date_max = datetime.now(UTC) + CLOCK_AHEAD_MAX
    newest = {}
    for listed in sorted(listing, key=lambda listed: listed.backup_id):
        if listed.exists and listed.state is not BackupState.FAILED and parse_start_time(listed.backup_id) <= date_max:
            newest[BackupKind(listed.backup_id.split("-")[1])] = listed
    return newest


@dataclass(frozen=True)
class BackupSteps:
    """Takes, verifies and test-restores backups in one backup repository, for commands and Prefect flows.

    Attributes:
        scheduled_at: When the run was scheduled. Backups are never dated earlier, or an early run would count as
            missed.
        reads_all: Whether verification also rereads the deduplicated chunks that were verified with earlier backups.
    """

    settings: Settings
    catalogue: Catalogue
    scheduled_at: datetime | None = None
    reads_all: bool = False

    def make_primary(self, store: StoreName, source: str) -> None:
        """Record that the configured server, a restored copy or a new cluster, now is the production server."""
        from tiering.stores.owner.guard import standalone_guard
        from tiering.stores.owner.plan import VAULT

        if url := sources_to_back_up(self.settings, store).get(source):
            # Ownership is checked first: a copy that may not write to the vault must keep its side-copy flag.
            standalone_guard(self.settings, VAULT)(False)
            api.backups_to_take(self.settings, self.catalogue, store, source).make_primary(url)

    def take(self, store: StoreName, kind: BackupKind, source: str, progress: Progress = no_progress) -> Backup:
        """Take a backup of one server or directory.

        If another backup of it is running, a full backup waits for that backup, and any other kind raises LeaseHeld.
        """

        def take_now() -> Backup:
            return api.take_backup(self.settings, self.catalogue, store, kind, source, self._now(), progress)

        backup = self.catalogue.run_when_free(store, source, take_now) if kind is BackupKind.FULL else take_now()
        self._record_losses(store, source)
        return backup

    def take_if_changed(self, store: StoreName, source: str, *, proof: bool = False) -> Backup | None:
        """Back up the application's files or the configuration; return None if nothing has changed."""
        backup = api.take_if_changed(self.settings, self.catalogue, store, source, self._now(), proof=proof)
        if backup:
            self._record_losses(store, source)
        return backup

    def take_first(self, store: StoreName, source: str) -> Backup | None:
        """Find or take a backup for a source's first test restore; return None if a test restore has passed."""
        return api.first_backup_to_prove(self.settings, self.catalogue, store, source, self._now())

    def choose_backups(self, store: StoreName | None, backup_id: str | None) -> list[CatalogueEntry]:
        """List what to verify: the named backup, or the newest of each server. Raises NotFound if there is none."""
        entries = [self.catalogue.entry(backup_id)] if backup_id else self.catalogue.readable_entries(store)
        if not entries:
            self.catalogue.entries(store)  # raises if the key is the reason
            raise errors.NotFound(
                "verify", str(store or "backups"), "no backup exists", "To take a backup, run `tiering backup STORE`."
            )
        newest = {(entry.backup.store, entry.backup.source): entry for entry in entries}
        return list(newest.values())

    def verify(self, backup: Backup, progress: Progress = no_progress) -> None:
        """Download a backup and check its integrity, without restoring it."""
        self._backups_with(backup).verify(backup, self._now(), progress)

    def prove(self, backup: Backup, progress: Progress = no_progress) -> None:
        """Check a backup by restoring it to a temporary location.

        If the test restore cannot run, the backup is still downloaded and verified before the error is raised.
        """
        try:
            self._backups_with(backup).prove(backup, self._now(), progress)
        except errors.TieringError as exc:
            # A machine that lacks a program or disk space must still notice a damaged backup.
            if is_inconclusive(exc) and self._verify_instead(backup, progress):
                outcome = (
                    f"The backup {backup.backup_id} is stored, and its files are intact, but it has not passed a test "
                    f"restore. When the cause is fixed, run `tiering backups verify {backup.backup_id} --prove`."
                )
                exc.with_summary(f"{outcome} {exc.summary}".strip())
            raise

    def _verify_instead(self, backup: Backup, progress: Progress) -> bool:
        """Verify a backup's files. Return False if they could not be checked either."""
        try:
            self.verify(backup, progress)
        except errors.TieringError as exc:
            if not is_inconclusive(exc):
                raise
            return False
        return True

    def prove_newest(self, store: StoreName, kind: BackupKind, source: str) -> Backup | None:
        """Test-restore the newest backup of this kind, and return that backup.

        Return None if there is no such backup, if it has already passed a test restore, or if it is an incremental
        backup that is older than the newest full backup.
        """
        rules = api.read_strategy(self.settings).of(store)
        if rules and rules.is_followed:  # pgBackRest may have expired the newest backup on record
            self.take(store, BackupKind.FULL, source)
        newest = newest_by_kind(self.catalogue.list_backups(store, source))
        listed = newest.get(kind)
        if listed is None or (listed.state is BackupState.PROVEN and listed.is_recoverable):
            return None
        if kind is BackupKind.INCREMENTAL and listed.backup_id < newest.get(BackupKind.FULL, listed).backup_id:
            return None
        backup = self.catalogue.read_entry(listed).backup
        if listed.state is BackupState.UPLOADED:
            self.prove(backup)
        else:
            self._backups_with(backup).prove(backup, self._now())
        return backup

    def list_caveats(self, backup: Backup) -> list[str]:
        """Describe what a new backup lacks or cannot guarantee, in one sentence each."""
        caveats = []
        if consistency := backup.facts.get("consistency"):
            caveats.append(f"{consistency}.")
        left_out = backup.facts.get("left_out")
        if left_out and isinstance(left_out, list):
            caveats.append(f"not in the backup: {'; '.join(left_out)}.")
        if is_of_another_cluster(self.catalogue, backup):
            command = f"tiering backup {backup.store} --primary --source {backup.source}"
            remedy = f"If this server has replaced the primary, run `{command}`."
            caveats.append(f"the earlier backups are of another cluster than this server. {remedy}")
        for loss in list_open_losses(self.catalogue.vault, backup.store, backup.source):
            command = f"tiering backups accept-loss {backup.store} --source {backup.source}"
            caveats.append(
                f"{loss}. Restore the missing data (docs/runbooks/alerts.md). If you removed the data on purpose, "
                f"run `{command}`."
            )
        return [f"{backup.store}/{backup.source}: {caveat}" for caveat in caveats]

    def _record_losses(self, store: StoreName, source: str) -> None:
        try:
            newest = list(islice(self.catalogue.newest_first(store, source), BASELINES + 1))
            record_losses(self.settings, self.catalogue.vault, newest[::-1], self._now())
        except errors.TieringError as exc:
            # The backup is published, and still needs its checks. Retention repeats this before it deletes anything.
            log.warning("could not compare %s/%s with its earlier backups: %s", store, source, exc)

    def _backups_with(self, backup: Backup) -> StoreBackups:
        backups = api.backups_with(self.catalogue, backup, self.settings.scratch_dir)
        return replace(backups, reads_all=self.reads_all, reread_percent=self.settings.backup_reread_percent)

    def _now(self) -> datetime:
        now = datetime.now(UTC)
        return max(now, self.scheduled_at or now)
