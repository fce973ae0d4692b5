"""Parse object store endpoint URLs, including their options, `bucket/prefix` locations, and the address of the lake."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

REFERENCE = "docs/reference/servers.md#object-stores"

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
_AZURE_SCHEMES = ("az", "azure", "abfs", "abfss", "wasb", "wasbs")
_AZURE_HOST = re.compile(
    r"([a-z0-9]{3,24})\.(?:blob|dfs)\.(core\.(?:windows\.net|chinacloudapi\.cn|usgovcloudapi\.net))"
)
_AZURE_CONTAINER = re.compile(r"(?=.{3,63}$)[a-z0-9]+(-[a-z0-9]+)*")
AZURE_FORM = "https://ACCOUNT.blob.core.windows.net/CONTAINER/PREFIX"

_AZURE_ADVICE = f"for Azure, write {AZURE_FORM} in TIERING_LAKE or TIERING_BACKUP_BUCKET"
_AZURITE_ADVICE = (
    "for Azurite, write https://devstoreaccount1.blob.core.windows.net/CONTAINER/PREFIX, and put its connection "
    "string in TIERING_AZURE_CONNECTION_STRING"
)
_GOOGLE_ADVICE = (
    "for Google Cloud Storage, set TIERING_LAKE=s3://BUCKET/PREFIX?endpoint=https://storage.googleapis.com, and put "
    f"HMAC keys in TIERING_S3_ACCESS_KEY and TIERING_S3_SECRET_KEY; it cannot hold backups (see {REFERENCE})"
)
_WEB_ADVICE = (
    "write the bucket as s3://BUCKET/PREFIX and, unless it is on AWS, put its server's address in TIERING_S3_URL or "
    f"TIERING_BACKUP_S3_URL (see {REFERENCE})"
)
_SCHEME_ADVICE = {"gs": _GOOGLE_ADVICE, "gcs": _GOOGLE_ADVICE} | dict.fromkeys(_AZURE_SCHEMES, _AZURE_ADVICE)
_DOMAIN_ADVICE = {
    "cloud.google.com": _GOOGLE_ADVICE,
    "azure.com": _AZURE_ADVICE,
    "windows.net": _AZURE_ADVICE,
    "chinacloudapi.cn": _AZURE_ADVICE,
    "usgovcloudapi.net": _AZURE_ADVICE,
    "console.aws.amazon.com": _WEB_ADVICE,
    "dash.cloudflare.com": _WEB_ADVICE,
}
"""What to write instead of an address that is certainly not that of an S3 server, such as a provider's console."""


@dataclass(frozen=True, slots=True)
class AzureLocation:
    """The parts of a location on Azure Blob Storage. `prefix` is empty or ends with a slash."""

    account: str
    account_url: str
    container: str
    prefix: str


@dataclass(frozen=True, slots=True)
class S3Endpoint:
    """The connection settings for an S3-compatible service, from which botocore is configured.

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
    if advice := _find_advice(text):
        raise ValueError(advice)
    if text and scheme not in ("http", "https"):
        raise ValueError("write the server's address as http(s)://host:port")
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


def _find_advice(url: str) -> str:
    """Return what to write instead of a URL that belongs to another cloud's API or to a console, or else ""."""
    address = urlsplit(url)
    for domain, advice in _DOMAIN_ADVICE.items():
        if f".{address.hostname}".endswith(f".{domain}") and ".cloudapp." not in address.netloc:  # a virtual machine
            return advice
    return _SCHEME_ADVICE.get(address.scheme, "")


def parse_lake(text: str) -> str:
    """Return the location that a value of TIERING_LAKE names: a directory's absolute path, or that of `parse_remote`.

    Raises:
        ValueError: The text is neither, or the path has a character that query engines would misread.
    """
    text = split_lake_endpoint(text)[0]
    scheme, _, rest = text.partition("://")
    if rest and scheme != "file" and is_object_url(text):
        return parse_remote(text)
    path = PurePosixPath(unquote(rest) if scheme == "file" else text)
    if path.root != "/" or not path.name or ".." in path.parts:
        raise ValueError(f"write the absolute path of a directory, s3://bucket/prefix, or {AZURE_FORM}")
    if unsafe := _UNSAFE_IN_PATH.search(str(path)):
        raise ValueError(f"query engines would misread the character {unsafe[0]!r}, so choose a path without it")
    return str(path)


def parse_remote(text: str) -> str:
    """Return `bucket/prefix` for an S3 bucket, and `container@account.dfs.core.windows.net/prefix` for Azure.

    Either is the URL that Iceberg records, without its scheme, and is itself accepted.

    Raises:
        ValueError: The text is no such address. The message says what to write, and does not quote the text.
    """
    if text.startswith(("/", "file://")):
        raise ValueError("a directory belongs in TIERING_LAKE, or for backups in TIERING_BACKUP_DIR")
    if not is_object_url(text):
        # Without a scheme, the host of a storage account would pass for the name of an S3 bucket.
        has_azure_host = is_azure(text) or _AZURE_HOST.fullmatch(text.partition("/")[0].lower())
        return _parse_azure(f"abfss://{text}") if has_azure_host else normalize_location(text)
    address = urlsplit(text)
    is_azure_host = _AZURE_HOST.fullmatch(address.hostname or "")
    if address.scheme in ("s3", "s3a"):
        if is_azure_host:
            raise ValueError(_AZURE_ADVICE)
        return normalize_location(text.partition("://")[2])
    if is_azure_host:
        return _parse_azure(text)
    if advice := _find_advice(text):
        raise ValueError(advice)
    if (address.hostname or "").endswith("storage.googleapis.com"):
        raise ValueError(_GOOGLE_ADVICE)
    if address.path.startswith("/devstoreaccount1"):
        raise ValueError(_AZURITE_ADVICE)
    if address.scheme in ("http", "https", "oss", "cos", "cosn", "r2", "b2", "minio"):
        raise ValueError(_WEB_ADVICE)
    raise ValueError(
        f"this kind of store is not supported; use a mounted directory, s3://bucket/prefix or {AZURE_FORM}"
    )


def _parse_azure(url: str) -> str:
    address = urlsplit(url)
    host = _AZURE_HOST.fullmatch(address.netloc.rpartition("@")[2].lower())
    if address.query or address.fragment:
        raise ValueError("put a SAS token in TIERING_AZURE_CONNECTION_STRING, as SharedAccessSignature")
    path = address.path.removeprefix("/")
    container, at_sign, _ = address.netloc.rpartition("@")
    if not at_sign:
        container, _, path = path.partition("/")
    if not (host and container):
        raise ValueError(_AZURE_ADVICE)
    if not _AZURE_CONTAINER.fullmatch(container):
        raise ValueError("a container's name has 3 to 63 lowercase letters, digits and single hyphens")
    prefix = normalize_location(path)
    if any(segment.endswith(".") for segment in prefix.split("/")):
        raise ValueError("on Azure, no part of a prefix may end with a dot")
    return f"{container}@{host[1]}.dfs.{host[2]}/{prefix}".removesuffix("/")


def parse_bucket(text: str) -> str:
    """Return `bucket/prefix` for a setting that only an S3 bucket can fill. Raise ValueError for any other address."""
    location = parse_remote(text)
    if is_azure(location):
        raise ValueError("this must be an S3 bucket; Azure can only be named in TIERING_LAKE and TIERING_BACKUP_BUCKET")
    return location


def split_azure_location(location: str) -> AzureLocation:
    """Split a location on Azure, as `parse_remote` returns it."""
    name, prefix = split_location(location)
    container, _, host = name.partition("@")
    account, _, domain = host.partition(".dfs.")
    return AzureLocation(account, f"https://{account}.blob.{domain}", container, prefix)


def is_azure(location: str) -> bool:
    """Return whether a location is in a container of Azure Blob Storage."""
    return "@" in location.partition("/")[0]


def names_azure(text: str) -> bool:
    """Return whether an unparsed setting has the host of an Azure storage account."""
    return _AZURE_HOST.search(text.lower()) is not None


def is_s3(location: str) -> bool:
    """Return whether a location is in an S3 bucket. Only there does Tiering use versions, locks and storage classes."""
    return not (is_directory(location) or is_azure(location))


def is_directory(location: str) -> bool:
    """Return whether the location of a lake is a directory's path, rather than `bucket` or `bucket/prefix`."""
    return location.startswith("/")


def describe_location(location: str) -> str:
    """Return "directory PATH", "bucket NAME" or "Azure location URL", for messages."""
    if is_azure(location):
        return f"Azure location {location_url(location)}"
    return f"{'directory' if is_directory(location) else 'bucket'} {location}"


def location_url(location: str) -> str:
    """Return the URL of a location, which the URLs of its objects begin with."""
    if is_directory(location):
        return f"file://{location}"
    return f"abfss://{location}" if is_azure(location) else f"s3://{location}"


def server_name(location: str) -> str:
    """Return the name under which `tiering doctor` lists a location."""
    if is_directory(location):
        return location
    return f"azure/{location}" if is_azure(location) else f"s3/{location}"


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
