"""Read details of the S3 response that caused an error, after `map_errors` has translated that error.

Most commands import this module, so it avoids importing botocore, which loads slowly.
"""

from __future__ import annotations

from http import HTTPStatus

from tiering.errors import TieringError


def is_class_refused(error: TieringError) -> bool:
    """Return whether an error means that the S3 server does not support the requested storage class."""
    return _answer_field(error, "Error", "Code") == "InvalidStorageClass"


def is_in_other_region(error: TieringError) -> bool:
    """Return whether an error is an S3 redirect, which means that the bucket is in another region."""
    return _answer_field(error, "ResponseMetadata", "HTTPStatusCode") == HTTPStatus.MOVED_PERMANENTLY


def _answer_field(error: TieringError, section: str, name: str) -> object:
    """Read a field of botocore's `ClientError.response`; None if the error has another cause."""
    response = getattr(error.__cause__, "response", None)
    return response.get(section, {}).get(name) if isinstance(response, dict) else None
