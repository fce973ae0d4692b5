"""Query the settings of servers for configuration backups, and redact the secrets in them."""

from __future__ import annotations

import re
from contextlib import closing
from functools import partial

from pydantic import SecretStr
from redis.exceptions import ResponseError

from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.postgres.sessions import track_session
from tiering.stores.postgres.startup import open_session
from tiering.stores.postgres.urls import parse_url
from tiering.stores.redis.errors import connect_node, map_redis_errors

HIDDEN = "(hidden)"
_SECRET_NAMES = re.compile(r"pass|auth$|secret|key-file-pass|^user$", re.IGNORECASE)
_SECRET_WORDS = re.compile(r"(password|passfile|sslpassword)\s*=\s*('[^']*'|\S+)|://[^@/\s]*@", re.IGNORECASE)

# Session settings would be those of this connection, and file locations are not part of the configuration.
_SETTINGS = """
    SELECT name, setting, coalesce(unit, ''), source FROM pg_settings
    WHERE source IN ('configuration file', 'command line', 'environment variable', 'database', 'user', 'database user')
      AND name !~ '^(config_file|data_directory|hba_file|ident_file|external_pid_file|application_name)$'
    ORDER BY name
"""
_ROLE_SETTINGS = """
    SELECT coalesce(d.datname, '*'), coalesce(r.rolname, '*'), setting FROM pg_db_role_setting s
    LEFT JOIN pg_database d ON d.oid = s.setdatabase LEFT JOIN pg_roles r ON r.oid = s.setrole,
    unnest(s.setconfig) setting ORDER BY 1, 2, 3
"""


def postgres_settings(database: Postgres) -> bytes:
    """List the non-default settings of the server, its databases and its roles."""
    with database.transaction("read settings of", database.name, read_only=True) as connection:
        roles = fetch(connection, _ROLE_SETTINGS)
        # A plain session is needed: Tiering's usual sessions hide the server's value of each setting that they set.
        parameters = {"connect_timeout": 5} | parse_url(database.url, database.name)
        track = partial(track_session, url=database.url)
        with closing(open_session(parameters, {"client_encoding": "UTF8"}, track)) as plain_session:
            settings = fetch(plain_session, _SETTINGS)
    lines = [
        f"{name} = {redact_setting(str(name), f'{value}{unit}')}  # {source}" for name, value, unit, source in settings
    ]
    for database_name, role, setting in roles:
        name, _, value = str(setting).partition("=")
        lines.append(f"{database_name}/{role}: {name} = {redact_setting(name, value)}")
    return _encode_lines(lines)


def redis_settings(url: SecretStr) -> tuple[bytes, list[str]]:
    """List the settings and ACL rules of one Redis node, and describe the parts that it refuses to show.

    The other nodes of a cluster are assumed to match.
    """
    lines = []
    left_out = []
    with map_redis_errors("read settings of", "Redis"), closing(connect_node(url)) as client:
        try:
            for name, value in sorted(client.config_get("*").items()):
                lines.append(f"{name} {redact_setting(str(name), str(value))}")
        except ResponseError:  # each provider has its own words for it
            left_out.append("the settings of Redis, which refuses CONFIG GET")
        try:
            lines += [re.sub(r" [#>]\S+", f" #{HIDDEN}", str(line)) for line in client.acl_list()]
        except ResponseError:
            left_out.append("the users of Redis, which refuses ACL LIST")
    return _encode_lines([*lines, *(f"# Left out: {part}." for part in left_out)]), left_out


def redact_setting(name: str, value: str) -> str:
    """Return a setting's value with its secrets redacted."""
    if value and _SECRET_NAMES.search(name):
        return HIDDEN
    return _SECRET_WORDS.sub(lambda match: "://" if match[0].startswith("://") else f"{match[1]}={HIDDEN}", value)


def _encode_lines(lines: list[str]) -> bytes:
    return "".join(line + "\n" for line in lines).encode()
