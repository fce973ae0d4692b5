"""Open the place where backups are stored: a directory, a bucket on the main S3 server or another, or Azure."""

from __future__ import annotations

from tiering.errors import SettingsError, Unsupported
from tiering.model.buckets import REFERENCE, is_azure, is_nested
from tiering.settings import RecoverySettings, RegionSettings, Settings
from tiering.stores.objects.azure import open_container
from tiering.stores.objects.client import TIMEOUT_SECONDS, is_aws
from tiering.stores.objects.directory import BackupDirectory, ObjectDirectory
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import Bucket

BackupObjects = Bucket | BackupDirectory

NO_LOCATION_HINT = (
    "Set TIERING_BACKUP_DIR to a directory on another disk, and run `tiering backups init`. Or set "
    "TIERING_BACKUP_BUCKET, with TIERING_BACKUP_S3_URL if the lake is not on that S3 server, or to the address of "
    "a container on Azure."
)


def has_backup_location(settings: Settings | RecoverySettings | RegionSettings) -> bool:
    """Return whether the settings name a location for backups. With TIERING_LAKE alone, there is none."""
    has_server = settings.backup_s3_url or settings.s3_url or is_azure(settings.backup_bucket)
    return bool(settings.backup_dir or (settings.backup_bucket and has_server))


def open_backup_location(
    settings: Settings | RecoverySettings | RegionSettings, timeout_seconds: int = TIMEOUT_SECONDS
) -> BackupObjects:
    """Return a client for the bucket or directory in which backups are stored, without making a network call.

    The main S3 server's credentials are never sent to another server. AWS's default credential chain is only used for
    the main server or for AWS itself.

    Raises:
        SettingsError: A separate S3 server is configured for backups, but has no credentials. Or no location is set,
            and TIERING_LAKE offers no default.
    """
    if settings.backup_dir:
        return BackupDirectory(settings.backup_dir)
    if is_azure(settings.backup_bucket):
        connection_string = settings.backup_azure_connection_string or settings.azure_connection_string
        return open_container(settings.backup_bucket, connection_string, timeout_seconds)
    url = settings.backup_s3_url or ""
    keys = (settings.backup_s3_access_key, settings.backup_s3_secret_key)
    has_keys = bool(keys[0].get_secret_value())
    region = settings.backup_s3_region
    owner = settings.backup_s3_owner
    if url.rstrip("/") in ("", (settings.s3_url or "").rstrip("/")):
        url = settings.s3_url or ""
        region = region or settings.s3_region
        owner = owner or settings.s3_owner
        keys = keys if has_keys else (settings.s3_access_key, settings.s3_secret_key)
    elif not has_keys and not is_aws(url):
        hint = (
            "Set TIERING_BACKUP_S3_ACCESS_KEY and TIERING_BACKUP_S3_SECRET_KEY. Tiering does not send the keys of "
            "the main S3 server to another endpoint."
        )
        raise SettingsError("open the backup location", url, "no credentials are configured for this S3 endpoint", hint)
    if not has_backup_location(settings):
        raise SettingsError("open", "the backup location", "no location for backups is set", NO_LOCATION_HINT)
    return S3Objects(url, settings.backup_bucket, *keys, region or "us-east-1", timeout_seconds, owner=owner)


def require_backup_capability(location: BackupObjects) -> None:
    """Raise Unsupported unless the backup location supports writes that fail if the object already exists.

    Backups use such writes for their locks, because backups must work while PostgreSQL is down.
    """
    if isinstance(location, Bucket) and not location.has_create_only():
        cause = (
            "backups need create-only writes (writes that fail if the object exists), which this object store does "
            "not support"
        )
        hint = f"Set TIERING_BACKUP_DIR or TIERING_BACKUP_S3_URL to another location for the backups. See {REFERENCE}."
        if location.endpoint.has_own_header:
            cause += " in a versioned bucket"
            hint = (
                "This object store supports such writes only without versioning. Set TIERING_BACKUP_BUCKET to a "
                "bucket that has never had versioning."
            )
        raise Unsupported("use", location.location(""), cause, hint)


def is_same_location(left: BackupObjects, right: BackupObjects) -> bool:
    """Return whether two locations are the same, or one contains the other."""
    if isinstance(left, ObjectDirectory) and isinstance(right, ObjectDirectory):
        roots = left.root.resolve(), right.root.resolve()
        return roots[0].is_relative_to(roots[1]) or roots[1].is_relative_to(roots[0])
    if isinstance(left, Bucket) and isinstance(right, Bucket):
        overlaps = left.bucket == right.bucket or is_nested(left.bucket, right.bucket)
        return overlaps and left.endpoint.url == right.endpoint.url
    return False
