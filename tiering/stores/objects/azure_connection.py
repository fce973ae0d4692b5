"""Create the client of Azure's SDK, and map its exceptions to `tiering.errors`.

This module needs the extra `azure`, and is imported on first use.
"""

from __future__ import annotations

import functools
import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import requests
import urllib3
from azure.core import exceptions
from azure.core.pipeline.transport import RequestsTransport
from azure.storage.blob import ContainerClient, ExponentialRetry

from tiering import errors
from tiering.config.azure import AzureLogin
from tiering.config.proxies import exempt_own_servers
from tiering.model.buckets import REFERENCE
from tiering.stores.activity import record_store_call
from tiering.stores.hints import RETRY_HINT
from tiering.stores.objects.responses import StrictResponse

API_VERSION = "2025-11-05"
"""The version of the REST API. The SDK's default is the newest, which reaches some regions and Azurite months later."""

_CHUNK_BYTES = 8 << 20
_CONNECTIONS_MAX = 32
_SIGNATURE = re.compile(r"sig=[^&\s'\"]+")

# At the level INFO, the SDK writes 20 lines for each request to the application's log.
_REQUEST_LOG = logging.getLogger(__name__)
_REQUEST_LOG.setLevel(logging.WARNING)

_ACCESS_HINT = (
    "Check the key or the SAS token in TIERING_AZURE_CONNECTION_STRING or TIERING_BACKUP_AZURE_CONNECTION_STRING. "
    "Without one, give this machine's identity the role Storage Blob Data Contributor. Also check the account's "
    "firewall."
)
_NO_LOGIN_HINT = (
    "Set TIERING_AZURE_CONNECTION_STRING, run `az login`, or give this machine a managed identity. "
    f"See {REFERENCE}#azure-blob-storage."
)
_OUTAGE_HINT = f"Check the name of the storage account, and the network. {RETRY_HINT}"
_ARCHIVE_HINT = (
    "Move the blob back to an online tier with `az storage blob set-tier`, which takes hours. Exclude Tiering's "
    "blobs from the lifecycle rule that archived it."
)
_IMMUTABLE_HINT = "The container has an immutability policy or a legal hold. Run this again after it has ended."

# Source: https://learn.microsoft.com/rest/api/storageservices/blob-service-error-codes
_BY_CODE: dict[str, tuple[type[errors.TieringError], str]] = {
    "BlobAlreadyExists": (errors.AlreadyExists, ""),
    "ContainerAlreadyExists": (errors.AlreadyExists, ""),
    "ContainerNotFound": (errors.NotFound, "Create the container, or correct TIERING_LAKE or TIERING_BACKUP_BUCKET."),
    "ContainerBeingDeleted": (errors.StoreUnavailable, RETRY_HINT),
    # Another writer has committed the blob, which discards all other blocks.
    "InvalidBlockList": (errors.CommitConflict, RETRY_HINT),
    "Md5Mismatch": (errors.CorruptCopy, "The data was damaged in transit. Keep the source, and check the network."),
    "BlobArchived": (errors.InDeepArchive, _ARCHIVE_HINT),
    "BlobBeingRehydrated": (errors.InDeepArchive, "Wait until Azure has moved the blob to an online tier."),
    "BlobImmutableDueToPolicy": (errors.ObjectLocked, _IMMUTABLE_HINT),
    "BlobImmutableDueToLegalHold": (errors.ObjectLocked, _IMMUTABLE_HINT),
}
_BY_STATUS: dict[int, tuple[type[errors.TieringError], str]] = {
    401: (errors.AccessDenied, _ACCESS_HINT),
    403: (errors.AccessDenied, _ACCESS_HINT),
    404: (errors.NotFound, ""),
    408: (errors.StoreUnavailable, RETRY_HINT),
    416: (errors.NotFound, ""),
    429: (errors.Throttled, "Azure is throttling requests; lower TIERING_FAN_OUT if this persists."),
    500: (errors.StoreUnavailable, RETRY_HINT),
    503: (errors.Throttled, "Azure is throttling requests; lower TIERING_FAN_OUT if this persists."),
}


class _StrictAdapter(requests.adapters.HTTPAdapter):
    """Makes every connection, also one through a proxy, reject truncated headers."""

    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> Any:
        pool: Any = super().get_connection_with_tls_context(*arguments, **options)
        if pool.ConnectionCls.response_class is not StrictResponse:
            pool.ConnectionCls = type("Connection", (pool.ConnectionCls,), {"response_class": StrictResponse})
        return pool


@functools.cache
def _default_credential() -> Any:
    """Return Azure's chain of credentials: environment, workload identity, managed identity and `az login`."""
    from azure.identity import DefaultAzureCredential

    return DefaultAzureCredential()


@functools.lru_cache(maxsize=16)
def make_client(login: AzureLogin, url: str, container: str, timeout_seconds: int, attempts: int) -> ContainerClient:
    """Create a thread-safe client for a container, or return the cached one. `url` is the account's usual address.

    The client retries only for seconds, not for the SDK's default of a minute. Longer outages are left to Prefect.
    """
    url = login.url or url
    exempt_own_servers(url)
    session = requests.Session()
    for scheme in ("http://", "https://"):
        session.mount(scheme, _StrictAdapter(pool_maxsize=_CONNECTIONS_MAX))
    timeouts: dict[str, Any] = {"connection_timeout": min(5, timeout_seconds), "read_timeout": timeout_seconds}
    options: dict[str, Any] = {
        "api_version": API_VERSION,
        "transport": RequestsTransport(session=session, **timeouts),
        "retry_policy": ExponentialRetry(0, increment_base=2, retry_total=attempts - 1, random_jitter_range=1),
        "logger": _REQUEST_LOG,
        "max_single_get_size": _CHUNK_BYTES,
        "max_chunk_get_size": _CHUNK_BYTES,
    }
    if login.is_emulator:
        return ContainerClient.from_connection_string("UseDevelopmentStorage=true", container, **options)
    credential: Any = login.sas_token
    if login.key:
        credential = {"account_name": login.account, "account_key": login.key}
    elif not login.sas_token:
        if not url.startswith("https://"):
            cause = "the connection string has neither a key nor a SAS token, and Microsoft Entra ID needs HTTPS"
            raise errors.SettingsError("open", url, cause, "Add AccountKey or SharedAccessSignature.")
        credential = _default_credential()
    return ContainerClient(url, container, credential, **options)


# A forked process would otherwise read its parent's answers from the shared connections.
os.register_at_fork(after_in_child=make_client.cache_clear)
os.register_at_fork(after_in_child=_default_credential.cache_clear)


@contextmanager
def map_errors(operation: str, subject: str, on_condition: type[errors.TieringError]) -> Iterator[None]:
    """Map the SDK's exceptions to `tiering.errors`. A failed precondition becomes `on_condition`."""
    try:
        yield
        record_store_call()
    # The SDK lets some errors of its HTTP libraries through while it reads a body.
    except (exceptions.AzureError, requests.RequestException, urllib3.exceptions.HTTPError) as exc:
        # The original is dropped, because its text can have a URL with the SAS token.
        raise translate_error(exc, operation, subject, on_condition) from None


def translate_error(
    exc: Exception, operation: str, subject: str, on_condition: type[errors.TieringError]
) -> errors.TieringError:
    """Return the `tiering.errors` exception for an exception of the SDK."""
    text = _SIGNATURE.sub("sig=***", str(exc))
    # The further lines of Azure's answer have the request's ID and, after a failed login, its signature.
    cause = text.partition("\n")[0]
    status = getattr(exc, "status_code", None) or 0
    if "Invalid base64" in text or "Incorrect padding" in text:
        return errors.AccessDenied(operation, subject, "the account key is not valid base64", _ACCESS_HINT)
    if isinstance(exc, exceptions.ServiceRequestError):
        return errors.store_down("Azure Blob Storage", operation, subject, cause, _OUTAGE_HINT)
    if isinstance(exc, exceptions.ClientAuthenticationError) and "x-ms-error-code" not in _headers(exc):
        # The chain does not tell a machine without an identity from an identity service that is down for a moment.
        cause = f"no token for Azure was obtained: {' '.join(text.partition('To mitigate')[0].split())}"
        return errors.StoreUnavailable(operation, subject, cause, _NO_LOGIN_HINT)
    if status < 300:  # the answer broke off, or could not be parsed
        return errors.StoreUnavailable(operation, subject, cause, _OUTAGE_HINT)
    code = _headers(exc).get("x-ms-error-code", "")
    default = _BY_STATUS[500] if status >= 500 else (errors.PermanentError, "")
    family, hint = _BY_CODE.get(code) or _BY_STATUS.get(status) or default
    if code == "ConditionNotMet":
        family = on_condition
    return family(operation, subject, f"{status} {code}: {cause}", hint)


def _headers(exc: Exception) -> Any:
    return getattr(getattr(exc, "response", None), "headers", {})
