"""Parse PostgreSQL connection URLs, including lists of hosts and the server settings in the `options` parameter.

Source: https://www.postgresql.org/docs/18/libpq-connect.html#LIBPQ-PARAMKEYWORDS
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping
from functools import partial
from typing import Any

import certifi
import psycopg2
from psycopg2.extensions import make_dsn, parse_dsn
from pydantic import SecretStr

from tiering.errors import SettingsError
from tiering.model.secret import part_of

DEFAULT_PORT = "5432"
_ADDRESS_PARAMETERS = ("host", "hostaddr", "port")
_URL_HINT = (
    "Write the URL as postgresql://user:password@host:port/database, and use only libpq's parameters. In the "
    "password, write % / @ : as %25 %2F %40 %3A."
)


def parse_url(url: SecretStr, name: str) -> dict[str, Any]:
    """Parse a PostgreSQL URL into libpq connection parameters. `name` identifies the URL in error messages.

    Raises:
        SettingsError: the URL is malformed. The message does not include it.
    """
    scheme = re.match(r"([a-z][a-z0-9+:]*)://", url.get_secret_value())
    if scheme and scheme[1] not in ("postgresql", "postgres"):
        cause = f"the URL begins with {scheme[0]}, which is not the address of a PostgreSQL database"
        raise SettingsError("read settings", name, cause, _scheme_hint(scheme[1]))
    try:
        parameters = dict(parse_dsn(url.get_secret_value()))
    except psycopg2.Error as exc:  # its message may quote the password
        is_unknown = "invalid URI query parameter" in str(exc)
        cause = "the PostgreSQL URL is malformed" + (
            ": it has a parameter that libpq does not know" if is_unknown else ""
        )
        raise SettingsError("read settings", name, cause, _URL_HINT) from None
    if parameters.get("sslrootcert") == "system":
        if parameters.setdefault("sslmode", "verify-full") != "verify-full":
            cause = "the URL combines sslrootcert=system with an sslmode that would accept anybody's public certificate"
            raise SettingsError("read settings", name, cause, "Set sslmode=verify-full in the URL.")
        # asyncpg does not know this value, and the OpenSSL in psycopg2's wheel searches its build directory.
        parameters["sslrootcert"] = system_ca_file()
    return parameters


def _scheme_hint(scheme: str) -> str:
    if "postgres" in scheme:  # the form of SQLAlchemy or JDBC
        return "Write the URL as postgresql://user:password@host:port/database, without the name of a driver."
    if scheme.startswith("mongodb"):
        return "Put MongoDB's URL in TIERING_HOT_MONGO_URL. Tiering also needs a PostgreSQL database for its records."
    return "Tiering supports only PostgreSQL and MongoDB. Write postgresql://user:password@host:port/database."


def split_hosts(parameters: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Split connection parameters that list several hosts into one set of parameters per host.

    As in libpq, a single port applies to all hosts.

    Raises:
        SettingsError: The lists of hosts and ports differ in length.
    """
    lists = {name: str(parameters[name]).split(",") for name in _ADDRESS_PARAMETERS if parameters.get(name)}
    host_count = len(lists.get("hostaddr") or lists.get("host") or [""])
    if ports := [port or DEFAULT_PORT for port in lists.get("port", ())]:
        lists["port"] = ports * host_count if len(ports) == 1 else ports
    if any(len(values) != host_count for values in lists.values()):
        cause = "the URL's lists of hosts and ports differ in length"
        raise SettingsError(
            "read settings", "a PostgreSQL URL", cause, "Give each host a port, as in host1:port1,host2:port2."
        )
    hosts = [dict(parameters) for _ in range(host_count)]
    for name, values in lists.items():
        for host, value in zip(hosts, values, strict=True):
            host[name] = value
    return hosts


def member_urls(url: SecretStr) -> dict[str, SecretStr]:
    """Split a URL that may list several hosts into one URL per `host:port`.

    Each URL made from a list connects to its server whether or not that server is the primary.
    """
    hosts = split_hosts(parse_url(url, "PostgreSQL"))
    urls = {}
    for number, host in enumerate(hosts):
        address = f"{host.get('hostaddr') or host.get('host', '')}:{host.get('port') or DEFAULT_PORT}"
        urls[address] = part_of(url, partial(_member_dsn, number)) if len(hosts) > 1 else url
    return urls


def _member_dsn(number: int, url: str) -> str:
    host = split_hosts(parse_url(SecretStr(url), "PostgreSQL"))[number]
    return str(make_dsn(**host | {"target_session_attrs": "any"}))


def system_ca_file() -> str:
    """Return the path of this machine's trusted certificates, which SSL_CERT_FILE overrides."""
    return ssl.get_default_verify_paths().cafile or certifi.where()


def format_options(settings: Mapping[str, str]) -> str:
    """Format server settings as the value of libpq's `options` parameter: `-c name=value` for each."""
    return " ".join("-c " + re.sub(r"([\s\\])", r"\\\1", f"{name}={value}") for name, value in settings.items())


def parse_options(options: str) -> dict[str, str]:
    """Parse the value of libpq's `options` parameter into server settings.

    A word that does not start with a dash is meant for a proxy, and is skipped.

    Raises:
        SettingsError: The value has a switch other than `-c name=value` and `--name=value`.
    """
    escaped_words = re.findall(r"(?:\\.|[^\s\\])+", options, flags=re.DOTALL | re.ASCII)
    words = (re.sub(r"\\(.)", r"\1", word, flags=re.DOTALL) for word in escaped_words)
    settings = {}
    for word in words:
        if not word.startswith("-"):
            continue
        assignment = next(words, "") if word == "-c" else word[2:]
        name, has_value, value = assignment.partition("=")
        if not word.startswith(("-c", "--")) or not has_value:
            cause = f"the option {word[:2]} cannot be applied through a connection pooler"
            raise SettingsError(
                "read settings",
                "the URL's options",
                cause,
                "Only options of the form -c name=value work through a pooler, so write each option in that form.",
            )
        settings[name.replace("-", "_").lower()] = value
    return settings
