"""Open the backup repository and the other S3 buckets, as configured in the settings."""

from __future__ import annotations

from tiering import errors
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.backup.vault.transfer import Transfer
from tiering.settings import RecoverySettings, Settings
from tiering.stores.objects.backups import open_backup_location, require_backup_capability
from tiering.stores.objects.opening import open_unguarded_bucket
from tiering.stores.owner.guard import WriteGuard, recovery_kit_guard, standalone_guard
from tiering.stores.owner.plan import FILES, LAKE, VAULT
from tiering.stores.ports import Bucket


def open_vault(settings: Settings | RecoverySettings, *, for_transfer: bool = False) -> Vault:
    """Open the configured backup repository; raise SettingsError if the encryption key is missing or malformed.

    Set `for_transfer` for backups and restores, so that requests are retried during an outage and obey the bandwidth
    limits. Archivers and health checks leave it unset, because they have to report an outage at once.
    """
    if settings.backup_key is None:
        hint = (
            "If you have backups, set TIERING_BACKUP_KEY to their key. Otherwise run `tiering backups init`, which "
            "saves a new key in `.env`, or set the variable to 32 random bytes in base64. Keep a copy off site."
        )
        cause = "this encryption key is not set, so neither data nor settings are backed up"
        raise errors.SettingsError("open the vault", "TIERING_BACKUP_KEY", cause, hint)
    keys = Keyring(settings.backup_key)
    # A malformed key fails here instead of in the middle of a backup.
    keys.newest_key()
    guard = standalone_guard(settings, VAULT) if isinstance(settings, Settings) else recovery_kit_guard(settings)
    location = open_backup_location(settings)
    capability_guard = WriteGuard(lambda: require_backup_capability(location))

    def before_write(is_deletion: bool) -> None:
        capability_guard(is_deletion)
        guard(is_deletion)

    return Vault(location.with_guard(before_write), keys, _transfer_of(settings) if for_transfer else None)


def _transfer_of(settings: Settings | RecoverySettings) -> Transfer:
    """Return the configured retries and rate limits, for one backup or restore."""
    rates = (settings.backup_upload_bytes_per_second, settings.backup_download_bytes_per_second)
    return Transfer(settings.backup_outage_seconds, *rates)


def open_bucket(settings: Settings | RecoverySettings, name: str) -> Bucket:
    """Open a bucket on the S3 endpoint that stores the Parquet files.

    If `settings` includes the databases, writes are refused unless the configured database is the bucket's registered
    owner.
    """
    bucket = open_unguarded_bucket(settings, name)
    if isinstance(settings, Settings):
        return bucket.with_guard(standalone_guard(settings, LAKE if name == settings.lake_bucket else FILES))
    return bucket
