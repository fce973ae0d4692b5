"""Check that the configured buckets are safe for Tiering to use, for `install`, `backups init` and `doctor`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations

from tiering import errors
from tiering.backup import initialize_location
from tiering.backup.api import backed_up_stores
from tiering.lifecycle.schema import has_file_datasets
from tiering.model.buckets import describe_location, is_azure, is_nested
from tiering.settings import Settings, load_recovery_settings
from tiering.stores.objects.backups import is_same_location, open_backup_location, require_backup_capability
from tiering.stores.objects.probe import probe_bucket, probe_existing_object
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.opening import Stores
from tiering.stores.owner.holders import WAIT_SECONDS, find_nested_installation
from tiering.stores.owner.plan import FILES, LAKE, PREFIX, SETTINGS, VAULT
from tiering.stores.ports import Bucket

log = logging.getLogger(__name__)

EXPIRY_HINT = "Limit that rule to other prefixes, or choose another location."
_LAKE_PREFIXES = ("lake/", "iceberg/")
_SIDE_BY_SIDE_HINT = (
    "Use prefixes that do not contain each other, such as `company/tiering/lake` and `company/tiering/backups`."
)


@dataclass(frozen=True, slots=True)
class BucketSurvey:
    """The result of checking the S3 buckets: which are missing, and whether all of them deny access."""

    missing_names: list[str]
    is_denied: bool


def used_buckets(settings: Settings, stores: Stores) -> dict[str, Bucket]:
    """Return the S3 buckets that this installation writes to, keyed by purpose (Parquet files, files or backups).

    Raises:
        SettingsError: One location is inside another, so a backup or a mirror of the outer one would include it.
    """
    buckets = {LAKE: stores.objects, FILES: stores.files}
    if backed_up_stores(settings):
        with suppress(errors.SettingsError):  # reported where the location is used
            if isinstance(location := open_backup_location(settings), Bucket):
                buckets[VAULT] = location
    if stores.policies.regions and VAULT in buckets and is_azure(buckets[VAULT].bucket):
        cause = "`regions` mirrors the backups, which Tiering cannot do from Azure"
        raise errors.Unsupported("use", buckets[VAULT].location(""), cause, "Keep the backups on S3 or in a directory.")
    if settings.backup_dir and is_same_location(stores.objects, open_backup_location(settings)):
        cause = f"the lake {stores.lake_bucket} and the backup directory {settings.backup_dir} overlap"
        raise errors.SettingsError("use", "TIERING_BACKUP_DIR", cause, "Keep the backups on another disk.")
    for (name, bucket), (other_name, other) in combinations(buckets.items(), 2):
        if bucket.endpoint.url == other.endpoint.url and is_nested(bucket.bucket, other.bucket):
            cause = f"the {name} {bucket.bucket} and the {other_name} {other.bucket} overlap"
            raise errors.SettingsError("use", SETTINGS[other_name], cause, _SIDE_BY_SIDE_HINT)
    return {name: bucket for name, bucket in buckets.items() if name != FILES or has_file_datasets(stores.policies)}


def survey_buckets(buckets: Mapping[str, Bucket], warn: Callable[[str], None]) -> BucketSurvey:
    """Check with a short timeout that each S3 bucket exists and is accessible. Warn once per failing endpoint."""
    missing_names = []
    denied_count = 0
    failures: dict[str, errors.TieringError] = {}
    for name, bucket in buckets.items():
        url = bucket.endpoint.url
        if isinstance(failures.get(url), errors.TransientError):
            continue
        try:
            bucket.with_timeout(WAIT_SECONDS).require_bucket()
        except errors.NotFound:
            missing_names.append(name)
        except errors.TieringError as exc:
            denied_count += isinstance(exc, errors.AccessDenied)
            if url not in failures:
                warn(f"Warning: the {name} cannot be used. {exc}")
                warn(
                    "The hot and warm tiers work without that bucket. Run `tiering install` again once the "
                    "problem is fixed."
                )
            failures[url] = exc
    return BucketSurvey(missing_names, denied_count == len(buckets))


def report_new_bucket(name: str, bucket: Bucket, warn: Callable[[str], None]) -> None:
    """Warn if a previously missing bucket has now been created, because its name may have been mistyped."""
    with suppress(errors.TieringError):  # the attempt to create it has logged the reason
        bucket.with_timeout(WAIT_SECONDS).require_bucket()
        location = describe_location(bucket.bucket)
        warn(f"Created the {location}. If you meant an existing one, correct {SETTINGS[name]}.")


def require_capable_buckets(buckets: Mapping[str, Bucket], installation_id: str) -> dict[str, Bucket]:
    """Check that the S3 buckets support what Tiering needs, and return the buckets that cannot be tested yet.

    A bucket cannot be tested until it exists, and in some cases until Tiering has recorded its ownership there. An
    outage or a denied request is only logged, because the hot and warm tiers work without a bucket.

    Raises:
        Unsupported: A bucket lacks a feature, or a lifecycle rule of a shared bucket would delete the Parquet files.
        NotOwner: A new location overlaps the location of another installation.
    """
    postponed = {}
    for name, bucket in buckets.items():
        try:
            if other := find_nested_installation(bucket, installation_id):
                cause = f"this location overlaps {other}, which belongs to another installation of Tiering"
                raise errors.NotOwner("use", bucket.location(""), cause, _SIDE_BY_SIDE_HINT)
            if expiry := describe_expiry(name, bucket):
                if name == LAKE and bucket.is_shared:
                    raise errors.Unsupported("use", bucket.location(""), expiry, EXPIRY_HINT)
                log.warning("bucket %s: %s. %s", bucket.bucket, expiry, EXPIRY_HINT)
            if archiving := describe_archiving(name, bucket):
                log.warning("bucket %s: %s. %s", bucket.bucket, archiving, archiving_hint(name))
            if not probe_store(name, bucket):
                postponed[name] = bucket
        except errors.NotFound:
            postponed[name] = bucket
        except (errors.TransientError, errors.PermanentError) as exc:
            if isinstance(exc, errors.Unsupported | errors.NotOwner):
                raise
            log.warning("bucket %s was not probed, so run `tiering doctor` later: %s", bucket.bucket, exc)
            if isinstance(exc, errors.TransientError):
                break
    return postponed


def prepare_backup_location() -> str:
    """Initialize the bucket or directory for backups, test it if it is a bucket, and return its address."""
    objects = open_backup_location(load_recovery_settings())
    initialize_location(objects)
    if isinstance(objects, Bucket):
        with suppress(errors.AccessDenied):  # the credentials may be unable to delete
            probe_store(VAULT, objects)
    return objects.location("")


def probe_store(name: str, bucket: Bucket) -> bool:
    """Test that an existing S3 bucket supports the operations that its purpose `name` requires.

    Return False if the test must wait until Tiering has written its ownership record to the bucket. The errors are the
    same as for `probe_bucket`.
    """
    if name == VAULT:
        require_backup_capability(bucket)
    if not bucket.default_retention():
        probe_bucket(bucket)
    elif claim := next(bucket.list(PREFIX), None):  # a new object could not be deleted
        probe_existing_object(bucket, claim.key)
    else:
        return False
    return True


def describe_expiry(name: str, bucket: Bucket) -> str:
    """Describe the bucket's lifecycle rules that would delete Tiering's objects; empty if there are none.

    The files bucket is not checked, because its objects belong to whoever writes them.
    """
    if name == FILES:
        return ""
    prefixes = _LAKE_PREFIXES if name == LAKE else ("",)
    rules = bucket.expiry_rules(prefixes)
    return f"the bucket's lifecycle rule {', '.join(rules)} deletes objects of the {name}" if rules else ""


def describe_archiving(name: str, bucket: Bucket) -> str:
    """Describe the bucket's lifecycle rules that would move Tiering's objects to Glacier; empty if there are none."""
    if name == FILES or not isinstance(bucket, S3Objects):
        return ""
    rules = bucket.archive_rules(_LAKE_PREFIXES if name == LAKE else ("",))
    if not rules:
        return ""
    effect = "queries of old rows fail" if name == LAKE else "a recovery must wait for hours"
    return f"the bucket's lifecycle rule {', '.join(rules)} moves objects of the {name} to Glacier, so {effect}"


def archiving_hint(name: str) -> str:
    """Return the remedy for `describe_archiving`."""
    option = "--dataset DATASET" if name == LAKE else "--backups"
    return (
        "Limit that rule to other prefixes, or change its storage class to GLACIER_IR. To read the objects that it has "
        f"already moved, run `tiering objects restore {option}`."
    )
