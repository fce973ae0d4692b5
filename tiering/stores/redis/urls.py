"""Parse Redis URLs. The syntax is redis-py's, except that several nodes may be listed and the host is required."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote

from pydantic import SecretStr

from tiering.errors import SettingsError

DEFAULT_PORT = 6379
URL_FORMS = "redis://:password@host:port[,host:port…]/0 or unix://:password@/path?db=0, and percent-encode the password"

_URL = re.compile(
    r"(?P<prefix>(?P<scheme>rediss?|unix)://(?:(?P<login>[^/?#\[\]]*)@)?)"
    r"(?P<hosts>[^/?#@]*)"
    r"(?P<suffix>(?P<path>/[^?#]*)?(?:\?(?P<query>[^#]*))?)"
)
_HOST = re.compile(r"(?:\[(?P<ipv6>[\w:.%]+)\]|(?P<name>[\w.-]+))(?::(?P<port>[0-9]{1,5}))?")


@dataclass(frozen=True, slots=True)
class RedisUrl:
    """The parts of a Redis URL.

    Attributes:
        seeds: the host and port of each listed node. A Unix socket has its path as the host, and port 0.
        options: the query parameters.
    """

    seeds: tuple[tuple[str, int], ...]
    is_tls: bool
    database: int
    username: str
    password: str = field(repr=False)
    options: Mapping[str, str] = field(repr=False)


def parse_redis_url(url: SecretStr) -> RedisUrl:
    """Parse a Redis URL. If it is malformed, raise a SettingsError that does not quote any part of the URL."""
    parts = _split(url)
    options = dict(reversed(parse_qsl(parts["query"] or "", keep_blank_values=True)))  # the first one counts
    if not all(name.isidentifier() for name in options):
        raise _malformed("a parameter has no valid name")
    options = {name: value for name, value in options.items() if value}
    path = unquote(parts["path"] or "")
    if parts["scheme"] == "unix":
        if parts["hosts"] not in ("", "localhost") or not path.strip("/"):
            raise _malformed("the socket needs an absolute path")
        seeds = [(path, 0)]
        database = "0"
    else:
        seeds = [_parse_host(text) for text in parts["hosts"].split(",")]
        database = path.strip("/") or "0"
    if not all(re.fullmatch("[0-9]{1,9}", number) for number in (database, options.get("db", "0"))):
        raise _malformed("the database is not a number")
    username, _, password = (parts["login"] or "").partition(":")
    return RedisUrl(
        seeds=tuple(dict.fromkeys(seeds)),
        is_tls=parts["scheme"] == "rediss",
        database=int(options.get("db", database)),
        username=unquote(username) or options.get("username", ""),
        password=unquote(password) or options.get("password", ""),
        options=options,
    )


def url_of_node(url: SecretStr, host: str, port: int) -> SecretStr:
    """Return the URL of one node, with the credentials and options of `url`."""
    parts = _split(url)
    if parts["scheme"] != "unix":
        return SecretStr(parts["prefix"] + format_node(host, port) + parts["suffix"])
    if port:
        hint = "List the cluster's nodes by host and port."
        raise SettingsError(
            "read settings", "TIERING_REDIS_URL", "a Unix socket reaches only one node of the Redis cluster", hint
        )
    return url


def format_node(host: str, port: int) -> str:
    """Format a node as `host:port`, or as the path of its socket."""
    if not port:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _split(url: SecretStr) -> re.Match[str]:
    parts = _URL.fullmatch(url.get_secret_value().strip())
    if parts is None:
        raise _malformed("the scheme is unknown, or a reserved character is not percent-encoded")
    return parts


def _parse_host(text: str) -> tuple[str, int]:
    parts = _HOST.fullmatch(text)
    if parts is None or not 0 < (port := int(parts["port"] or DEFAULT_PORT)) < 65536:
        raise _malformed("a host or port is missing or invalid")
    host = unquote(parts["ipv6"] or parts["name"].lower())
    try:
        host.encode("idna")  # as the resolver does
    except UnicodeError:
        raise _malformed("a host name is invalid") from None
    return host, port


def _malformed(cause: str) -> SettingsError:
    return SettingsError("read settings", "TIERING_REDIS_URL", f"the URL is malformed: {cause}", f"Write {URL_FORMS}.")
