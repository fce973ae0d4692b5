"""Adapt a botocore client to S3-compatible services other than Amazon S3.

These services differ in the headers that prevent an overwrite, in their need for Content-MD5, and in their use of
`Retry-After`.
"""

from __future__ import annotations

import base64
import hashlib
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from tiering.model.buckets import IF_NONE_MATCH, S3Endpoint

if TYPE_CHECKING:
    from botocore.client import BaseClient

RETRY_AFTER_SECONDS_MAX = 30
"""The longest `Retry-After` to wait for. With a longer delay, the request fails and its task must retry."""

_CREATE_ONLY = "tiering_create_only"


def install_dialect(client: BaseClient, endpoint: S3Endpoint, attempts_max: int) -> None:
    """Register the botocore event handlers that adapt requests to the endpoint's variant of S3.

    Callers can then pass `IfNoneMatch="*"` to every store.
    """
    events = client.meta.events
    events.register("before-call.s3.DeleteObjects", _replace_crc_with_md5)
    events.register_first("needs-retry.s3", partial(_delay_as_told, attempts_max))
    if endpoint.create_only != IF_NONE_MATCH:
        events.register("provide-client-params.s3", _remove_conditions)
    if endpoint.has_own_header:
        events.register("before-call.s3", partial(_add_create_only_header, endpoint.create_only))


def content_md5(data: bytes) -> str:
    """Return the value of Content-MD5 for a body."""
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def parse_retry_after(text: str, now: datetime) -> float | None:
    """Convert a `Retry-After` header, which is a number or an HTTP date, to seconds. Return None if it is invalid."""
    if text.isascii() and text.isdigit():
        return float(text)
    with suppress(ValueError, TypeError, OverflowError):
        return max(0.0, (parsedate_to_datetime(text) - now).total_seconds())
    return None


def _replace_crc_with_md5(params: dict[str, Any], **_: Any) -> None:
    """Send only Content-MD5 with DeleteObjects. Some stores require it, and some refuse a second checksum."""
    params["context"].get("checksum", {}).pop("request_algorithm", None)
    params["headers"]["Content-MD5"] = content_md5(params["body"])


def _remove_conditions(params: dict[str, Any], context: dict[str, Any], **_: Any) -> None:
    context[_CREATE_ONLY] = params.pop("IfNoneMatch", None)
    # A change of storage class can do without If-Match, because it also checks the versions for a concurrent write.
    params.pop("IfMatch", None)


def _add_create_only_header(header: str, params: dict[str, Any], context: dict[str, Any], **_: Any) -> None:
    if context.get(_CREATE_ONLY):
        params["headers"][header] = "true"


def _delay_as_told(attempts_max: int, response: Any, attempts: int, **_: Any) -> float | bool | None:
    """Honor the `Retry-After` header of a throttled S3 request.

    Return the seconds to wait before retrying, False to stop retrying, or None to let botocore decide.
    """
    if response is None or response[0].status_code not in (429, 503):
        return None
    seconds = parse_retry_after(response[0].headers.get("Retry-After", ""), datetime.now(UTC))
    if seconds is None:
        return None
    return seconds if attempts < attempts_max and seconds <= RETRY_AFTER_SECONDS_MAX else False
