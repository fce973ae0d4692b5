"""Check that an S3 bucket in another region belongs to the user's cloud account before data is sent to it.

All accounts of a cloud provider share one namespace of bucket names. A bucket with a default name such as
`tiering-lake` may therefore belong to a stranger.
"""

from __future__ import annotations

from tiering import errors
from tiering.stores.objects.answers import is_in_other_region
from tiering.stores.objects.client import is_aws
from tiering.stores.ports import Bucket

UNKNOWN_OWNER = "the bucket has a default name and an unknown owner, so it may belong to someone else"


def require_own_bucket(bucket: Bucket, setting: str, *, is_named: bool) -> str:
    """Check that a bucket in another region exists and belongs to us. Return a warning if its owner cannot be checked.

    Args:
        bucket: The bucket to check.
        setting: The setting that holds the bucket's name, such as `lake_bucket`.
        is_named: Whether the region's settings file sets the name. Otherwise the bucket has the default name.

    Raises:
        NotFound: The region has no such bucket, or the bucket may belong to another account.
        TieringError: The S3 server is unreachable, or refuses the request.
    """
    on_aws = is_aws(bucket.endpoint_url)
    owner = "TIERING_BACKUP_S3_OWNER" if setting == "backup_bucket" else "TIERING_S3_OWNER"
    missing_settings = []
    if not is_named:
        missing_settings.append(f"TIERING_{setting.upper()}")
    if on_aws and not bucket.owner:
        missing_settings.append(owner)
    hint = f"Set {' and '.join(missing_settings)} in the region's settings file."
    is_own = bucket.is_in_account() if missing_settings else True
    if cause := refusal_reason(is_own, is_named=is_named, on_aws=on_aws):
        raise errors.NotFound("use bucket", bucket.bucket, cause, hint)
    try:
        bucket.require_bucket()
    except errors.PermanentError as exc:
        if not is_named and is_in_other_region(exc):
            raise errors.NotFound(
                "use bucket", bucket.bucket, "the bucket with this default name is in another region", hint
            ) from exc
        if bucket.owner and isinstance(exc, errors.AccessDenied):
            cause = f"the account {bucket.owner} does not own the bucket, or access is denied"
            raise errors.AccessDenied("use bucket", bucket.bucket, cause, f"Check {owner}. {exc.hint}") from exc
        raise
    return "" if is_own else f"the owner of the bucket {bucket.bucket} is not checked. {hint}"


def refusal_reason(is_own: bool | None, *, is_named: bool, on_aws: bool) -> str | None:
    """Return why a bucket must not be used because it may belong to another account, or None if it may be used.

    `is_own` says whether the bucket is in our account, and is None if that is unknown.
    """
    if is_own is False:
        return "the account of the region's credentials has no such bucket"
    return UNKNOWN_OWNER if is_own is None and on_aws and not is_named else None
