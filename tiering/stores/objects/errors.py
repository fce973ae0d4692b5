"""Map botocore's exceptions to `tiering.errors`. Retries are left to botocore (seconds) and Prefect (minutes)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from botocore import exceptions

from tiering import errors
from tiering.errors import TieringError
from tiering.model.buckets import REFERENCE
from tiering.stores.activity import record_store_call
from tiering.stores.hints import RETRY_HINT

_FULL_WORDS = ("no writable volumes", "no space left", "no free volumes", "not enough space", "disk full")

_BY_CODE: dict[str, type[TieringError]] = {
    "AccessDenied": errors.AccessDenied,
    "InternalError": errors.StoreUnavailable,
    "PreconditionFailed": errors.AlreadyExists,
    "InvalidRange": errors.NotFound,
    # Two writers created the same key concurrently; S3 asks the loser to retry.
    "ConditionalRequestConflict": errors.CommitConflict,
    "OperationAborted": errors.CommitConflict,
    "BadDigest": errors.CorruptCopy,
    "InvalidDigest": errors.CorruptCopy,
    "XAmzContentSHA256Mismatch": errors.CorruptCopy,
    "XAmzContentChecksumMismatch": errors.CorruptCopy,
    "IncompleteBody": errors.StoreUnavailable,
    "RequestTimeout": errors.StoreUnavailable,
    "SlowDown": errors.Throttled,
    "Throttling": errors.Throttled,
    "QuotaExceeded": errors.StoreFull,
    "XMinioStorageFull": errors.StoreFull,
    "InvalidStorageClass": errors.Unsupported,
    "NotImplemented": errors.Unsupported,
    "SecondLevelDomainForbidden": errors.Unsupported,
    "PathStyleDomainForbidden": errors.Unsupported,
    "InvalidObjectState": errors.InDeepArchive,
    "ObjectNotInActiveTierError": errors.InDeepArchive,
}

_CREDENTIAL_OPERATIONS = ("AssumeRole", "AssumeRoleWithWebIdentity", "GetRoleCredentials")
# The identity provider can recover, and Kubernetes replaces a token file that is out of date.
_PASSING_CREDENTIAL_CODES = ("IDPCommunicationError", "InvalidIdentityToken", "ExpiredTokenException", "ExpiredToken")

_BY_STATUS: dict[int, type[TieringError]] = {
    401: errors.AccessDenied,
    403: errors.AccessDenied,
    404: errors.NotFound,
    409: errors.AlreadyExists,
    412: errors.AlreadyExists,
    429: errors.Throttled,
    501: errors.Unsupported,
    503: errors.Throttled,
    507: errors.StoreFull,
}

# The first match wins, so subclasses precede their parents. The last two rows cover mistakes in calls or in the
# configuration; a test lists those classes by name, so that any class new in botocore gets reviewed.
BY_CLASS: tuple[tuple[type[Exception], type[TieringError]], ...] = (
    (exceptions.HTTPClientError, errors.StoreUnavailable),
    (exceptions.ConnectionError, errors.StoreUnavailable),
    (exceptions.IncompleteReadError, errors.StoreUnavailable),
    (exceptions.WaiterError, errors.StoreUnavailable),
    (exceptions.CapacityNotAvailableError, errors.Throttled),
    (exceptions.ChecksumError, errors.CorruptCopy),
    (exceptions.FlexibleChecksumError, errors.CorruptCopy),
    (exceptions.NoCredentialsError, errors.AccessDenied),
    (exceptions.PartialCredentialsError, errors.AccessDenied),
    (exceptions.CredentialRetrievalError, errors.StoreUnavailable),
    (exceptions.MetadataRetrievalError, errors.StoreUnavailable),
    (exceptions.NoAuthTokenError, errors.AccessDenied),
    (exceptions.TokenRetrievalError, errors.AccessDenied),
    (exceptions.RefreshWithMFAUnsupportedError, errors.AccessDenied),
    (exceptions.LoginError, errors.AccessDenied),
    (exceptions.SSOError, errors.AccessDenied),
    (exceptions.BotoCoreError, errors.SettingsError),
    (exceptions.UndefinedModelAttributeError, errors.SettingsError),
)

_HINTS: dict[type[TieringError], str] = {
    errors.AccessDenied: "Check TIERING_S3_ACCESS_KEY, TIERING_S3_SECRET_KEY and their permissions on the bucket.",
    # SeaweedFS 4.48 reports a full disk as a plain "500 InternalError", like any other failure.
    errors.StoreUnavailable: f"Check TIERING_S3_URL, and that the object store is running and not full. {RETRY_HINT}",
    errors.Throttled: "The object store is throttling requests; lower TIERING_FAN_OUT if this persists.",
    errors.Unsupported: (
        "To see which features the object store lacks, run `tiering doctor`. For the options of its URL, see "
        f"{REFERENCE}."
    ),
    errors.StoreFull: "Free or add space in the object store, then run again.",
    errors.SettingsError: "Check TIERING_S3_URL, TIERING_S3_REGION and the bucket's name.",
    errors.InDeepArchive: (
        "Request a restore with `tiering objects restore --dataset DATASET`, or for a backup with `tiering objects "
        "restore --backups`. It takes hours. Then run this again."
    ),
    errors.CorruptCopy: "The data was damaged in transit. Keep the source, and check the network and the disk.",
}

_SUMMARIES_BY_CAUSE = {
    "NoSuchBucket": "The S3 bucket does not exist.",
    "InvalidAccessKeyId": "S3 does not know the access key.",
    "SignatureDoesNotMatch": "S3 rejected the secret key.",
    "403 AccessDenied": "S3 denied access.",
    "403 403": "S3 denied access.",  # the answer to HEAD has no body that could say why
    "Unable to locate credentials": "No S3 key is configured.",
}

_HINTS_BY_CAUSE = {
    "NoSuchBucket": (
        "Create the bucket, or correct its name in TIERING_LAKE, TIERING_LAKE_BUCKET, TIERING_BACKUP_BUCKET, "
        "TIERING_FILES_BUCKET or TIERING_WITNESS_BUCKET."
    ),
    "InvalidStorageClass": "The store lacks this storage class: remove `storage` from the dataset in the policy file.",
    "DomainForbidden": "The store needs virtual-host addressing: add `?addressing=virtual` to its URL.",
    "PublicEndpointForbidden": "This account may not use OSS's public endpoint. Run in the bucket's region, with "
    "https://s3.oss-REGION-internal.aliyuncs.com, or use a region outside the Chinese mainland.",
    "Error when retrieving credentials": f"Check the source of the role's or profile's credentials. {RETRY_HINT}",
    "ExpiredToken": "Renew the temporary keys. Tiering rereads AWS's credentials file, but not its environment.",
    "CERTIFICATE_VERIFY_FAILED": "If the store has a private CA, add `?ca_file=/path/to/ca.pem` to its URL.",
}


@contextmanager
def map_errors(operation: str, subject: str) -> Iterator[None]:
    """Map botocore's exceptions to `tiering.errors`, adding the operation and its subject."""
    try:
        yield
        record_store_call()
    except (exceptions.ClientError, exceptions.BotoCoreError, exceptions.UndefinedModelAttributeError) as exc:
        raise translate_error(exc, operation, subject) from exc


def translate_error(exc: Exception, operation: str, subject: str) -> TieringError:
    """Return the `tiering.errors` exception for a botocore exception.

    No secret can leak: S3's messages contain at most the access key id, and botocore's the endpoint.
    """
    if isinstance(exc, exceptions.ClientError):
        family, cause = _classify_response(exc)
    else:
        family = next((error for boto_error, error in BY_CLASS if isinstance(exc, boto_error)), errors.PermanentError)
        cause = " ".join(str(exc).split())
    hint = _HINTS.get(family, "")
    if "TIERING_S3_" in hint:
        hint += " For a separate backup endpoint, check the TIERING_BACKUP_S3_* settings instead."
    if isinstance(exc, exceptions.EndpointConnectionError | exceptions.ConnectTimeoutError):
        return errors.store_down("S3", operation, subject, cause, hint)
    hint = next((text for word, text in _HINTS_BY_CAUSE.items() if word in cause), hint)
    if isinstance(exc, exceptions.SSOError | exceptions.TokenRetrievalError):
        hint = "Run `aws sso login` for the AWS profile, and then run this again."
    summary = next((text for word, text in _SUMMARIES_BY_CAUSE.items() if word in cause), "")
    return family(operation, subject, cause, hint).with_summary(summary)


def is_transient(exc: exceptions.ClientError) -> bool:
    """Return whether an S3 error is temporary, so that the request may succeed if it is retried later."""
    # A store that lacks the request, such as moto, can answer 500 without an S3 error code every time.
    if exc.response["Error"].get("Code") == "500":
        return False
    family, _ = _classify_response(exc)
    return issubclass(family, errors.TransientError)


def _classify_response(exc: exceptions.ClientError) -> tuple[type[TieringError], str]:
    response = exc.response.get("Error", {})
    code = str(response.get("Code", ""))
    message = str(response.get("Message", ""))
    status = int(exc.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
    cause = f"{status} {code}: {message}"
    if details := response.get("Details"):  # Google Cloud Storage has the reason here
        cause += f" {details}"
    if retry_after := exc.response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("retry-after"):
        cause += f" (Retry-After: {retry_after})"
    if exc.operation_name in _CREDENTIAL_OPERATIONS:
        cause = f"Error when retrieving credentials with {exc.operation_name}: {cause}"
        if code in _PASSING_CREDENTIAL_CODES:
            return errors.StoreUnavailable, cause
    # The message is checked first, because a store may report a full disk under a generic code.
    if any(word in message.lower() for word in _FULL_WORDS):
        return errors.StoreFull, cause
    if code in _BY_CODE:
        return _BY_CODE[code], cause
    if status in _BY_STATUS:
        return _BY_STATUS[status], cause
    return (errors.StoreUnavailable if status >= 500 else errors.PermanentError), cause
