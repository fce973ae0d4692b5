"""Test that an object storage service supports the S3 features that Tiering relies on.

An S3-compatible service may reject such a feature, or silently ignore it.
"""

from __future__ import annotations

import hashlib
import io
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.model.buckets import REFERENCE
from tiering.stores.limits import fetch_bytes
from tiering.stores.objects.client import TEMPORARY
from tiering.stores.ports import Bucket

_PREFIX = f"{TEMPORARY}probe-"
_DATA = b"Tiering tests this bucket. This object may be deleted.\n"
_ABANDONED_AFTER = timedelta(minutes=30)
_BYTES_MAX = 1 << 20
_NOT_FOUND_WAITS = (0.5, 1, 2)

_HINT = f"See {REFERENCE} for the options of the store's URL, and for the stores that work."
_CREATE_ONLY_HINT = (
    "Add `?create_only=none` to the store's URL. The store can then hold the lake and files, but not backups or "
    f"the lease for a failover. See {REFERENCE}."
)


def probe_bucket(bucket: Bucket) -> None:
    """Test that a bucket supports the S3 features that Tiering needs, using a temporary object.

    The object is written twice, listed with its versions, read and deleted. Tiering's other listings hide it.

    Raises:
        Unsupported: a capability is missing; the cause names it.
        TieringError: the store is unreachable, or denies a request.
    """
    bucket = bucket.with_guard(None)
    key = _PREFIX + secrets.token_hex(8)
    cutoff = datetime.now(UTC) - _ABANDONED_AFTER
    # Old probes are deleted first, so that credentials that cannot delete fail before they add another.
    with _capability(bucket, "listings"):
        bucket.delete([stat.key for stat in bucket.list(_PREFIX) if stat.modified_at < cutoff])
    try:
        with _capability(bucket, "uploads"):
            try:
                _create(bucket, key, _DATA)
            # If an unconditional upload succeeds, the store lacks only the create-only condition.
            except errors.Unsupported as exc:
                bucket.put_intact(key, io.BytesIO(_DATA), len(_DATA), hashlib.sha256(_DATA).hexdigest(), None)
                raise _missing(bucket, "create-only writes", exc.cause, _CREATE_ONLY_HINT) from exc
        _probe_object(bucket, key, _DATA)
    except errors.TieringError as exc:
        # An unreachable store would only time out again. A later probe deletes the object.
        if not (isinstance(exc, errors.StoreUnavailable) and exc.store):
            with suppress(errors.TieringError):
                bucket.delete([key])
        raise
    with _capability(bucket, "deletes"):
        bucket.delete([key])
        if any(bucket.versions_of(key)):
            raise _missing(bucket, "deletes", "a deleted object is still listed")


def probe_existing_object(bucket: Bucket, key: str) -> None:
    """Test a bucket's features like `probe_bucket`, but without adding or deleting an object.

    The test tries to overwrite an existing object with its own bytes.
    """
    _probe_object(bucket.with_guard(None), key, fetch_bytes(bucket, key, _BYTES_MAX))


def _probe_object(bucket: Bucket, key: str, data: bytes) -> None:
    with _capability(bucket, "create-only writes", _CREATE_ONLY_HINT):
        if _create(bucket, key, data):
            cause = f"the store ignored {bucket.endpoint.create_only} and overwrote an object"
            raise _missing(bucket, "create-only writes", cause, _CREATE_ONLY_HINT)
    with _capability(bucket, "consistent listings"):
        if key not in (stat.key for stat in bucket.list(key)):
            raise _missing(bucket, "consistent listings", "a new object is not listed")
    with _capability(bucket, "listings of versions"):
        if not any(bucket.versions_of(key)):
            raise _missing(bucket, "listings of versions", "a new object's version is not listed")
    with _capability(bucket, "reads of a range"):
        if _read_new_object(bucket, key, len(data)) != data[1:]:
            raise _missing(bucket, "reads of a range", "the store sent different bytes than were written")


def _read_new_object(bucket: Bucket, key: str, size: int) -> bytes:
    """Read an object from its second byte. Just after versioning is enabled, S3 may answer 404 for a new object."""
    for seconds in _NOT_FOUND_WAITS:
        with suppress(errors.NotFound):
            return bucket.read_range(key, 1, size)
        time.sleep(seconds)
    return bucket.read_range(key, 1, size)


def _create(bucket: Bucket, key: str, data: bytes) -> bool:
    with suppress(errors.AlreadyExists):
        bucket.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
        return True
    return False


@contextmanager
def _capability(bucket: Bucket, name: str, hint: str = _HINT) -> Iterator[None]:
    """Convert an error from an unsupported S3 request into an `Unsupported` error that names the missing feature."""
    try:
        yield
    except errors.PermanentError as exc:
        # The types are compared exactly: a subclass such as AccessDenied has its own cause and remedy.
        if exc.operation == "probe" or type(exc) not in (errors.PermanentError, errors.Unsupported):
            raise
        raise _missing(bucket, name, exc.cause, hint) from exc


def _missing(bucket: Bucket, capability: str, reason: str, hint: str = _HINT) -> errors.Unsupported:
    return errors.Unsupported("probe", bucket.location(""), f"{capability} do not work: {reason}", hint)
