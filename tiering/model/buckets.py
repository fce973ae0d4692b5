"""Parse object store endpoint URLs, including their options, `bucket/prefix` locations, and the address of the lake."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

REFERENCE = "docs/reference/object-stores.md"

IF_NONE_MATCH = "if-none-match"
NO_CREATE_ONLY = "none"
_OSS_HEADER = "x-oss-forbid-overwrite"
_COS_HEADER = "x-cos-forbid-overwrite"

_CHOICES = {
    "addressing": ("path", "virtual"),
    "create_only": (IF_NONE_MATCH, _OSS_HEADER, _COS_HEADER, NO_CREATE_ONLY),
    "checksum": ("sha256", "md5"),
    "sse": ("AES256", "aws:kms", "aws:kms:dsse"),
}
_OPTIONS = (*_CHOICES, "kms_key", "ca_file")
PROVIDER_OPTIONS = {
    "aliyuncs.com": {"addressing": "virtual", "create_only": _OSS_HEADER, "checksum": "md5"},
    "myqcloud.com": {"addressing": "virtual", "create_only": _COS_HEADER, "checksum": "md5"},
    "backblazeb2.com": {"create_only": NO_CREATE_ONLY, "checksum": "md5"},
    "r2.cloudflarestorage.com": {"checksum": "md5"},
    "storage.googleapis.com": {"create_only": NO_CREATE_ONLY, "checksum": "md5"},
}
"""The default S3 endpoint options for each cloud provider, by domain. Testing the endpoint confirms them."""

URL_SCHEME_PATTERN = "^[a-z][a-z0-9+-]*://"
"""A regex for Python and PostgreSQL that matches a URL scheme such as `s3://`. It never matches `schema.table`."""
_URL_SCHEME = re.compile(URL_SCHEME_PATTERN)

# Engines read `=` in a path as a Hive partition, and `*`, `?` and `[` as patterns.
_SEGMENT = re.compile(r"[A-Za-z0-9._-]+")
# A directory's path is part of a `file://` URL, which some engines decode and others do not.
_UNSAFE_IN_PATH = re.compile(r"[=*?\[{#%\\\x00-\x1f\x7f\ud800-\udfff]")
_OTHER_CLOUDS = ("gs", "gcs", "az", "azure", "abfs", "abfss", "wasb", "wasbs")
_OTHER_CLOUD_ADVICE = f"only the S3 API is supported; see {REFERENCE} for the stores that offer it"


@dataclass(frozen=True, slots=True)
class S3Endpoint:
    """The connection settings for an S3-compatible service, from which botocore, DuckDB and PyIceberg are configured.

    Attributes:
        url: The URL that identifies the service, without options or a final slash.
        addressing: `path` if the bucket name goes in the URL path, or `virtual` if it goes in the host name.
        create_only: The HTTP header that makes an upload fail if the key already exists, or `none`.
        checksum: The algorithm with which the service verifies uploads.
        ca_file: The file with the certificates of a private CA.
        sse, kms_key: The server-side encryption that uploads request. Empty for the bucket's default.
    """

    url: str
    addressing: str = "path"
    create_only: str = IF_NONE_MATCH
    checksum: str = "sha256"
    ca_file: str = ""
    sse: str = ""
    kms_key: str = ""

    @property
    def has_own_header(self) -> bool:
        """Whether overwrites are prevented with the special header of Alibaba OSS or Tencent COS.

        Versioned buckets ignore that header.
        """
        return self.create_only in (_OSS_HEADER, _COS_HEADER)


@lru_cache(maxsize=64)
def parse_endpoint(text: str) -> S3Endpoint:
    """Parse an S3 endpoint URL of the form `https://host:port/path?option=value&…`.

    Raises:
        ValueError: An option is unknown, repeated or invalid. The message does not quote any part of the URL.
    """
    url, _, query = text.partition("?")
    address = urlsplit(url.rstrip("/"))
    host = address.hostname or ""
    options: dict[str, str] = {}
    for option in filter(None, query.split("&")):
        name, _, value = option.partition("=")
        if name in options or name not in _OPTIONS:
            raise ValueError(f"the endpoint URL accepts only the options {', '.join(_OPTIONS)}, each at most once")
        if name in _CHOICES and unquote(value) not in _CHOICES[name]:
            raise ValueError(f"the option {name} must be one of {', '.join(_CHOICES[name])}")
        options[name] = unquote(value)
    if "ca_file" in options and not (address.scheme == "https" and options["ca_file"].startswith("/")):
        raise ValueError("ca_file needs https and an absolute path")
    if "kms_key" in options and not (options["kms_key"] and options.get("sse", "").startswith("aws:kms")):
        raise ValueError("kms_key needs a key's ARN, and sse=aws:kms")
    defaults = next((values for domain, values in PROVIDER_OPTIONS.items() if f".{host}".endswith(f".{domain}")), {})
    endpoint = S3Endpoint(url.rstrip("/"), **defaults | options)
    if endpoint.addressing == "virtual" and (address.path or re.fullmatch(r"[\d.]*|.*:.*", host)):
        raise ValueError("virtual addressing needs a host name, and no path")
    return endpoint


def check_endpoint(text: str) -> str:
    """Validate an endpoint URL and return it unchanged. Raise ValueError if `parse_endpoint` rejects it."""
    scheme = urlsplit(text).scheme
    if scheme in ("s3", "s3a", "file") or text.startswith("/"):
        raise ValueError(
            "write a server's address here, as http(s)://host:port; a directory or s3://bucket/prefix belongs in "
            "TIERING_LAKE, or for backups in TIERING_BACKUP_DIR or TIERING_BACKUP_BUCKET"
        )
    if scheme in _OTHER_CLOUDS or (urlsplit(text).hostname or "").endswith(".core.windows.net"):
        raise ValueError(_OTHER_CLOUD_ADVICE)
    parse_endpoint(text)
    return text


def split_lake_endpoint(text: str) -> tuple[str, str]:
    """Split `s3://bucket/prefix?endpoint=URL` into the address and the URL, which is empty if there is none.

    Raises:
        ValueError: The URL is malformed, or contains credentials.
    """
    if not text.startswith("s3://") or "?" not in text:
        return text, ""
    address, _, option = text.partition("?")
    if not re.fullmatch(r"endpoint=https?://[^/?@\s]+([/?]\S*)?", option):
        raise ValueError("write s3://bucket/prefix?endpoint=https://host:port, without credentials")
    return address, check_endpoint(option.removeprefix("endpoint="))


def parse_lake(text: str) -> str:
    """Return the location that a value of TIERING_LAKE names: a directory's absolute path, or `bucket/prefix`.

    Raises:
        ValueError: The text is neither, or the path has a character that query engines would misread.
    """
    scheme, _, rest = split_lake_endpoint(text)[0].partition("://")
    if scheme == "s3" and rest:
        return normalize_location(rest)
    if scheme in _OTHER_CLOUDS:
        raise ValueError(_OTHER_CLOUD_ADVICE)
    path = PurePosixPath(unquote(rest) if scheme == "file" else text)
    if path.root != "/" or not path.name or ".." in path.parts:
        raise ValueError("write the absolute path of a directory, or s3://bucket/prefix")
    if unsafe := _UNSAFE_IN_PATH.search(str(path)):
        raise ValueError(f"query engines would misread the character {unsafe[0]!r}, so choose a path without it")
    return str(path)


def is_directory(location: str) -> bool:
    """Return whether the location of a lake is a directory's path, rather than `bucket` or `bucket/prefix`."""
    return location.startswith("/")


def describe_location(location: str) -> str:
    """Return "directory PATH" or "bucket NAME", for messages."""
    return f"{'directory' if is_directory(location) else 'bucket'} {location}"


def location_url(location: str) -> str:
    """Return the URL of a directory or of `bucket/prefix`, which the URLs of its objects begin with."""
    return f"file://{location}" if is_directory(location) else f"s3://{location}"


def normalize_location(text: str) -> str:
    """Validate a `bucket` or `bucket/prefix` string, and remove its final slash. Raise ValueError if it is invalid."""
    location = text.removesuffix("/")
    if text and not all(_SEGMENT.fullmatch(segment) and segment.strip(".") for segment in location.split("/")):
        raise ValueError("write bucket or bucket/prefix, with only letters, digits, dots, hyphens and underscores")
    return location


def split_location(location: str) -> tuple[str, str]:
    """Split a location into the bucket name and the key prefix, which is empty or ends with a slash."""
    name, _, prefix = location.partition("/")
    return name, prefix and f"{prefix}/"


def is_object_url(location: str) -> bool:
    """Return whether a location is an object URL such as `s3://bucket/key`, rather than a table or collection name."""
    return _URL_SCHEME.match(location) is not None


def strip_scheme(url: str) -> str:
    """Return `bucket/key`, or the path of a file, from an object's URL."""
    return _URL_SCHEME.sub("", url)


def is_nested(left: str, right: str) -> bool:
    """Return whether one `bucket/prefix` path is strictly inside the other."""
    return left.startswith(f"{right}/") or right.startswith(f"{left}/")
