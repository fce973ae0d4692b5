"""Read the configuration that a base backup lacks: files outside the data directory, and the server's command line.

pg_hba.conf is read as text rather than through the view `pg_hba_file_rules`. The view loses some options and the quotes
around names, which would change who may log in.

Source: https://www.postgresql.org/docs/18/auth-pg-hba-conf.html
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from pathlib import PurePosixPath

import psycopg2
from psycopg2.errors import InsufficientPrivilege
from psycopg2.extensions import BYTES, register_type
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.backup.plan.external_configuration import SETTINGS_FILE, ExternalConfiguration, ServerSetting
from tiering.stores.postgres.connection import fetch, fetch_value, map_errors
from tiering.stores.postgres.sessions import track_session
from tiering.stores.postgres.startup import open_session
from tiering.stores.postgres.urls import parse_url

_FILES = {SETTINGS_FILE: "config_file", "pg_hba.conf": "hba_file", "pg_ident.conf": "ident_file"}
_SETTINGS = """SELECT name, reset_val, vartype = 'string', CASE source WHEN 'command line' THEN '' ELSE sourcefile END
               FROM pg_settings WHERE source IN ('configuration file', 'command line') ORDER BY name"""
# Only this view has custom settings, and those that the session's role or database overrides.
_FILE_SETTINGS = """SELECT f.name, f.setting, coalesce(vartype = 'string', false), f.sourcefile FROM pg_file_settings f
                    LEFT JOIN pg_settings s ON lower(s.name) = lower(f.name) WHERE applied ORDER BY seqno"""
_CONF_FILES = """SELECT name FROM pg_ls_dir(%s) name WHERE name ~ '^[^.].*[.]conf$' ORDER BY name COLLATE "C" """
_INCLUDE = re.compile(r'\s*(include|include_if_exists|include_dir)\s+("[^"]+"|[^\s#"]+)\s*(#.*)?')
_NAME_LIST = re.compile(r'(?:[^#"]|"[^"]*")*[\s,]@')
_INCLUDE_DEPTH_MAX = 10


def read_external_configuration(url: SecretStr) -> ExternalConfiguration:
    """Read the PostgreSQL configuration files and settings that are stored outside the data directory.

    The role needs at least pg_read_all_settings. Files that the role may not read are left out.
    """
    parameters = parse_url(url, "PostgreSQL") | {"connect_timeout": 10}
    with (
        map_errors("read the configuration of", "PostgreSQL"),
        # Tiering's usual session settings are omitted, because they would hide the server's own.
        closing(open_session(parameters, {}, lambda connection: track_session(connection, url))) as connection,
    ):
        connection.autocommit = True
        data_dir = PurePosixPath(fetch_value(connection, "SHOW data_directory"))
        files: dict[str, str | None] = {}
        for name, setting in _FILES.items():
            path = PurePosixPath(fetch_value(connection, "SELECT current_setting(%s)", (setting,)))
            if path != data_dir / name:
                files[name] = None
                with suppress(psycopg2.DatabaseError, ValueError):  # a lost connection fails the next query
                    files[name] = "" if name == SETTINGS_FILE else _read_rules(connection, path)
        backed_up_path = data_dir / "postgresql.auto.conf" if SETTINGS_FILE in files else data_dir
        return ExternalConfiguration(files, _read_settings(connection, backed_up_path))


def _read_settings(connection: Connection, backed_up_path: PurePosixPath) -> dict[str, ServerSetting]:
    register_type(BYTES, connection)  # a file's bytes need not be valid in the database's encoding
    rows = fetch(connection, _SETTINGS)
    with suppress(InsufficientPrivilege):
        rows = fetch(connection, _FILE_SETTINGS) + rows
    return {
        _decode(name).lower(): ServerSetting(_decode(value), is_text)
        for name, value, is_text, file in rows
        if not PurePosixPath(_decode(file)).is_relative_to(backed_up_path)
    }


def _read_rules(connection: Connection, path: PurePosixPath, depth: int = 0, *, is_optional: bool = False) -> str:
    """Read pg_hba.conf or pg_ident.conf from the server, with its include directives expanded.

    Raise ValueError if the result would still depend on other files.
    """
    data = fetch_value(connection, "SELECT pg_read_binary_file(%s, 0, 1 << 26, %s)", (str(path), is_optional))
    lines = []
    for line in _decode(data).split("\n"):
        if _NAME_LIST.match(line) or depth > _INCLUDE_DEPTH_MAX:
            raise ValueError(path)
        include = _INCLUDE.fullmatch(line)
        if include is None:
            lines.append(line)
            continue
        paths = [path.parent / include[2].strip('"')]
        if include[1] == "include_dir":
            paths = [paths[0] / name for (name,) in fetch(connection, _CONF_FILES, (str(paths[0]),))]
        for included in paths:
            lines.append(_read_rules(connection, included, depth + 1, is_optional=include[1] == "include_if_exists"))
    return "\n".join(lines)


def _decode(data: bytes | memoryview | None) -> str:
    return bytes(data or b"").decode(errors="surrogateescape")
