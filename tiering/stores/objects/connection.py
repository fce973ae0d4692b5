"""Create the botocore S3 client. This module is imported on first use, because importing botocore takes 0.25
seconds.
"""

from __future__ import annotations

import functools
import hashlib
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import botocore.loaders
import botocore.session
from botocore.config import Config
from botocore.credentials import Credentials, ReadOnlyCredentials
from botocore.exceptions import BotoCoreError
from botocore.utils import determine_content_length
from pydantic import SecretStr

from tiering.config.proxies import exempt_own_servers
from tiering.errors import AccessDenied, StoreUnavailable
from tiering.model.buckets import S3Endpoint
from tiering.settings import is_instance_metadata_disabled
from tiering.stores.objects.dialects import install_dialect
from tiering.stores.objects.errors import map_errors
from tiering.stores.objects.headers import reject_truncated_headers
from tiering.stores.objects.listing import install_parser, parse_time
from tiering.stores.objects.prefixes import install_prefixes

_SMALL_BYTES_MAX = 1 << 20
_METADATA_ATTEMPTS = 3
_KEY_FILES = ("credentials", "config")


@functools.cache
def load_models() -> Any:
    """Return a loader that has read botocore's description of S3, which is most of the work of creating a client."""
    loader = botocore.loaders.create_loader(os.environ.get("AWS_DATA_PATH"))
    for part in ("service-2", "endpoint-rule-set-1"):
        loader.load_service_model("s3", part, api_version=None)
    loader.load_service_model("s3", "paginators-1", loader.determine_latest_version("s3", "service-2"))
    loader.load_data_with_path("endpoints")
    return loader


class _RotatingCredentials(Credentials):  # type: ignore[misc]
    """Credentials that are read again for every attempt, since they may be rotated between retries."""

    def __init__(self, access_key: SecretStr, secret_key: SecretStr) -> None:
        self._keys = access_key, secret_key
        super().__init__("", "")

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return the current keys."""
        return ReadOnlyCredentials(*(key.get_secret_value() for key in self._keys), None, None)


class _FileCredentials(Credentials):  # type: ignore[misc]
    """Keys from AWS's credentials file or config file, which other programs replace when temporary keys expire."""

    def __init__(self, session: Any, first: Credentials) -> None:
        super().__init__("", "")
        self._provider = session.get_component("credential_provider").get_provider(first.method)
        self._paths = [Path(session.get_config_variable(f"{name}_file")).expanduser() for name in _KEY_FILES]
        self._stamps: list[bytes] = []
        self._keys = first.get_frozen_credentials()

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return the current keys, or the last ones while a file is only half written."""
        with suppress(OSError, BotoCoreError):
            stamps = [hashlib.sha256(path.read_bytes()).digest() for path in self._paths if path.exists()]
            if stamps != self._stamps and (credentials := self._provider.load()):
                self._keys = credentials.get_frozen_credentials()
                self._stamps = stamps
        return self._keys


def create_session() -> Any:
    """Create a botocore session that retries requests for the instance role's credentials.

    By default, botocore makes one attempt with a timeout of one second.
    """
    session = botocore.session.get_session()
    attempts = session.get_config_variable("metadata_service_num_attempts")
    session.set_config_variable("metadata_service_num_attempts", max(attempts, _METADATA_ATTEMPTS))
    return session


@functools.lru_cache(maxsize=16)
def find_credentials(access_key: SecretStr, secret_key: SecretStr) -> Credentials:
    """Return the configured keys, or else those of AWS's default chain: environment, profile, role.

    Raises:
        AccessDenied: no credentials are configured.
        StoreUnavailable: their source did not answer.
    """
    if access_key.get_secret_value():
        return _RotatingCredentials(access_key, secret_key)
    with map_errors("find credentials for", "object store"):
        session = create_session()
        credentials = session.get_credentials()
    if credentials is None:
        hint = "Set TIERING_S3_ACCESS_KEY and TIERING_S3_SECRET_KEY, or give this machine an AWS profile or role."
        if is_instance_metadata_disabled():
            raise AccessDenied(
                "find credentials for",
                "object store",
                "no S3 credentials were found in the settings, the environment or an AWS profile",
                hint,
            )
        # botocore does not distinguish a machine without a role from a metadata service that missed its answers.
        cause = "no S3 credentials are configured, and the instance metadata service returned no role"
        raise StoreUnavailable("find credentials for", "object store", cause, hint)
    if credentials.method in ("shared-credentials-file", "config-file"):
        return _FileCredentials(session, credentials)
    return credentials


@dataclass(frozen=True)
class _Provider:
    """A botocore credential provider with fixed credentials."""

    credentials: Credentials

    def load_credentials(self) -> Credentials:
        """Return the credentials."""
        return self.credentials


@functools.lru_cache(maxsize=16)
def make_client(
    endpoint: S3Endpoint,
    access_key: SecretStr,
    secret_key: SecretStr,
    region: str,
    timeout_seconds: int,
    attempts: int,
    owner: str,
) -> Any:
    """Create a thread-safe botocore S3 client, or return the cached client for these arguments.

    The client retries only briefly, which covers outages of a few seconds. Longer outages are left to Prefect's task
    retries, so that the failure is reported promptly.
    """
    exempt_own_servers(endpoint.url)
    with map_errors("open object store", endpoint.url):
        session = botocore.session.get_session()
        session.register_component("data_loader", load_models())
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=parse_time)
        session.register_component("credential_provider", _Provider(find_credentials(access_key, secret_key)))
        client = session.create_client(
            "s3",
            endpoint_url=endpoint.url,
            verify=endpoint.ca_file or None,
            region_name=region,
            config=Config(
                connect_timeout=min(5, timeout_seconds),
                read_timeout=timeout_seconds,
                retries={"mode": "standard", "total_max_attempts": attempts},
                max_pool_connections=32,
                user_agent=f"tiering Botocore/{botocore.__version__}",  # otherwise rebuilt for every request
                # Objects are already verified by SHA-256; botocore's CRC would be a second pass over every byte.
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
                s3={"addressing_style": endpoint.addressing},
            ),
        )
        client.meta.events.register_last("before-call.s3", _send_small_bodies_at_once)
        if owner:
            client.meta.events.register("provide-client-params.s3", functools.partial(_expect_owner, owner))
        if endpoint.sse:
            client.meta.events.register("provide-client-params.s3", functools.partial(_request_encryption, endpoint))
        reject_truncated_headers(client)
        install_parser(client)
        install_prefixes(client)
        install_dialect(client, endpoint, attempts)
        return client


def _expect_owner(owner: str, params: dict[str, Any], model: Any, **_: Any) -> None:
    if model.input_shape and "ExpectedBucketOwner" in model.input_shape.members:
        params["ExpectedBucketOwner"] = owner


def _request_encryption(endpoint: S3Endpoint, params: dict[str, Any], model: Any, **_: Any) -> None:
    # A change of storage class keeps the object's own KMS key, which decides who can read it.
    if model.input_shape and "ServerSideEncryption" in model.input_shape.members and "SSEKMSKeyId" not in params:
        params["ServerSideEncryption"] = endpoint.sse
        if endpoint.kms_key:
            params["SSEKMSKeyId"] = endpoint.kms_key


def _send_small_bodies_at_once(params: dict[str, Any], **_: Any) -> None:
    """Omit `Expect: 100-continue` except for large bodies.

    It costs a round trip. Also, botocore misreads the next response after an empty body (boto/botocore#3755), and loops
    forever if the connection breaks in the middle of the server's 100 response.
    """
    if (determine_content_length(params.get("body")) or 0) <= _SMALL_BYTES_MAX:
        params["headers"].pop("Expect", None)
