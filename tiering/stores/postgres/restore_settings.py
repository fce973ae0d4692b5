"""Add and remove the settings that a restored PostgreSQL data directory needs.

The recovery settings are written into `recovery.signal`, which `postgresql.auto.conf` includes. PostgreSQL deletes that
file when recovery ends, so neither a later start nor a standby sees them. Permanent settings are only added to a side
copy, which is a server restored to run beside production.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from tiering.process.files import replace_file
from tiering.upgrade.readers import restored_postgres

SIDE_COPY = "tiering.side_copy"
"""A custom setting that is `on` in a side copy: a server that was restored to run beside the primary."""

UNFINISHED_SCHEMA = "tiering_unfinished_restore"
"""The name of an empty schema that marks a database whose restore from a dump has not been verified yet.

While the schema exists, the database is treated as a copy and may not act as production.
"""

RECOVERY_ID = "tiering.recovery_id"
"""A custom PostgreSQL setting that gets a new random value in each recovery that replaces the production server.

`stores/owner/plan.py` uses it to tell a recovered server from a mere copy.
"""

STACK_FOLDER = "tiering.stack_folder"
"""A custom PostgreSQL setting that identifies an embedded server by the inode of the folder that holds its data.

The value is passed on the command line. It survives a change of port, but differs for a copy of the folder.
"""

ISOLATION = {
    "archive_mode": "off",
    "archive_command": "",
    "archive_library": "",
    "archive_cleanup_command": "",
    "recovery_end_command": "",
    "primary_conninfo": "",
    "primary_slot_name": "",
    "synchronous_standby_names": "",
    "max_logical_replication_workers": "0",  # a subscription would take the primary's changes from the publisher
    "max_worker_processes": "0",  # pg_cron, TimescaleDB and other extensions run their jobs in these
    "listen_addresses": "127.0.0.1",
    "unix_socket_directories": ".",  # relative paths are in the data directory
    "external_pid_file": "external.pid",
    "logging_collector": "off",
    "log_destination": "stderr",
}
"""The PostgreSQL settings that keep a restored test server away from the original's archive, replicas and jobs."""

SIDE_COPY_SETTINGS = {SIDE_COPY: "on"} | ISOLATION

_SIGNAL = "recovery.signal"
_COMMENT = "# Written by `tiering restore`"
_INCLUDE = f"include_if_exists = '{_SIGNAL}'"
_RECOVERY = """\
# PostgreSQL deletes this file when the recovery has reached its target.
restore_command = 'exit 1'  # all required WAL is in pg_wal and was checked; recovery fails if any is missing
archive_cleanup_command = ''
recovery_end_command = ''
recovery_target = ''
recovery_target_time = ''
recovery_target_xid = ''
recovery_target_name = ''
recovery_target_lsn = '{stop}'
recovery_target_inclusive = on
recovery_target_timeline = '{timeline}'
recovery_target_action = 'promote'
hot_standby = off  # a hot standby needs as many connections and workers as the original server
"""
_IN_PLACE = "allow_in_place_tablespaces = 'on'"
_OVERRIDDEN = f"{SIDE_COPY}_"
"""The prefix of the custom settings that note which other settings a restore overrode, so that this can be undone."""

_SETTING = re.compile(r"\s*(?P<name>[\w.]+)\b[\s=]*('(?P<quoted>(''|\\.|[^'\\])*)'|(?P<bare>[^\s#]+))")
_INCLUDES = ("include", "include_if_exists", "include_dir")
_PATH_SETTINGS = ("data_directory", "hba_file", "ident_file", *_INCLUDES)
_INCLUDE_DEPTH_MAX = 10


def configure_recovery(directory: Path, stop: str, timeline: int, *, is_side_copy: bool) -> None:
    """Make a data directory recover to the LSN `stop` at startup, and then open as a primary.

    Missing configuration files are created empty.
    """
    for name in ("postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf", _SIGNAL):
        (directory / name).touch(mode=0o600)
    file = directory / "postgresql.auto.conf"
    # The original may once have been a standby, or have been recovered by another tool.
    stale_prefixes = ("primary_conninfo", "primary_slot_name", "recovery_target")
    lines = [line for line in _without_restore_settings(_read_lines(file)) if not line.startswith(stale_prefixes)]
    if is_side_copy:
        lines.append(f"{_COMMENT}: this is a side copy, isolated from the primary.")
        lines += [f"{name} = '{value}'" for name, value in SIDE_COPY_SETTINGS.items()]
    _write_lines(file, [*lines, _INCLUDE])
    disable_foreign_paths(directory)
    (directory / _SIGNAL).write_text(_RECOVERY.format(stop=stop, timeline=timeline))
    (directory / "standby.signal").unlink(missing_ok=True)


def override_in_side_copy(directory: Path, overrides: Mapping[str, str]) -> None:
    """Override settings on a server that was restored beside production. They are removed if it becomes the primary."""
    file = directory / "postgresql.auto.conf"
    lines = _read_lines(file)
    for name, value in overrides.items():
        quoted = value.replace("\\", "\\\\").replace("'", "''")
        lines += [f"{_OVERRIDDEN}{name} = '{quoted}'", f"{name} = '{quoted}'"]
    _write_lines(file, lines)


def find_side_copy_settings(file_settings: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the settings that a restore added to isolate a server from production, given its configuration file's
    settings.

    In the result, each setting comes after the marker setting that identifies it.
    """
    settings = dict(SIDE_COPY_SETTINGS)
    for name, value in file_settings:
        if name.startswith(_OVERRIDDEN):
            settings |= {name: value, name.removeprefix(_OVERRIDDEN): value}
    return settings


def read_settings(directory: Path) -> dict[str, str]:
    """Return the settings in a data directory's files and their includes, except those of an earlier restore."""
    lines = _read_if_possible(directory / "postgresql.conf")
    lines += _without_restore_settings(_read_if_possible(directory / "postgresql.auto.conf"))
    return dict(_expand_includes(lines, directory))


def _expand_includes(lines: list[str], folder: Path, depth: int = 0) -> Iterator[tuple[str, str]]:
    for name, value in map(_match_setting, lines):
        if name in _INCLUDES and depth < _INCLUDE_DEPTH_MAX:
            for file in _list_included(name, folder / value):
                yield from _expand_includes(_read_if_possible(file), file.parent, depth + 1)
        elif name:
            yield name, value


def _match_setting(line: str) -> tuple[str, str]:
    """Parse a line of `postgresql.conf` into (name, value). The name is empty if the line sets nothing."""
    if match := _SETTING.match(line):
        return match["name"].lower(), match["bare"] or re.sub(r"['\\](.)", r"\1", match["quoted"])
    return "", ""


def _list_included(name: str, path: Path) -> list[Path]:
    return sorted(path.glob("[!.]*.conf")) if name == "include_dir" else [path]


def _read_if_possible(file: Path) -> list[str]:
    return _read_lines(file) if os.path.isfile(file) and os.access(file, os.R_OK) else []


def mark_as_replacement(directory: Path) -> None:
    """Mark a restored data directory as the replacement for production, by giving it a new random recovery ID.

    The ID entitles the server to take over the original's buckets and MongoDB data.
    """
    file = directory / "postgresql.auto.conf"
    lines = [line for line in _read_lines(file) if _parse_setting(line)[0] != RECOVERY_ID]
    _write_lines(file, [f"{RECOVERY_ID} = '{secrets.token_hex(8)}'", *lines])


def detach_from_archive(directory: Path) -> None:
    """Turn off WAL archiving in a data directory that pgBackRest restored, until an operator turns it on again.

    With an empty `archive_command`, the server retains its WAL, so the archive does not get a gap.
    """
    file = directory / "postgresql.auto.conf"
    lines = _without_restore_settings(_read_lines(file))
    lines = [line for line in lines if _parse_setting(line)[0] != "restore_command"]  # it names temporary paths
    _write_lines(file, [*lines, "archive_command = ''", "archive_library = ''"])


def allow_in_place_tablespaces(directory: Path) -> None:
    """Let a server, and later its standbys, recover with tablespaces that are directories in pg_tblspc."""
    file = directory / "postgresql.auto.conf"
    _write_lines(file, [*_read_lines(file), _IN_PLACE])


def disable_foreign_paths(directory: Path) -> list[str]:
    """Comment out configuration lines that point to the original server's data, or to paths missing here.

    A missing path would keep the server from starting. Return the paths of the files that are no longer used.
    """
    paths: list[str] = []
    for name in ("postgresql.conf", "postgresql.auto.conf"):
        _disable_foreign_paths(directory / name, directory.resolve(), paths)
    return paths


def _disable_foreign_paths(file: Path, directory: Path, paths: list[str], depth: int = 0) -> bool:
    """Comment out `data_directory`, and paths that do not exist here, in a configuration file and its includes.

    With `data_directory`, the server would start on the original's data, and `postgresql.auto.conf` cannot override it.
    With a missing path, the server would not start. The paths that are no longer used are appended to `paths`.

    A file outside `directory` is never changed. If such a file needs a change, the result is True, and the caller
    comments out the line that includes it.
    """
    if depth > _INCLUDE_DEPTH_MAX:
        return False
    original_lines = _read_if_possible(file)
    lines = list(original_lines)
    is_set = False
    disable_in = partial(_disable_foreign_paths, directory=directory, paths=paths, depth=depth + 1)
    for number, line in enumerate(lines):
        name, value = _match_setting(line)
        if name in _PATH_SETTINGS:
            path = file.parent / value
            included_files = _list_included(name, path)
            if name == "data_directory" or (name.startswith("include") and any(map(disable_in, included_files))):
                lines[number] = f"# {line}  # disabled by `tiering restore`: it sets data_directory"
                is_set = True
            elif name != "include_if_exists" and not os.access(path, os.R_OK):
                lines[number] = f"# {line}  # disabled by `tiering restore`: it is missing here"
                is_set = True
            if lines[number] != line and name != "data_directory":
                paths.append(value)
        elif name.startswith("lc_"):
            # PostgreSQL rejects a missing locale even if a later line overrides it, unless both have the same spelling.
            lines[number] = re.sub(name, name, line, count=1, flags=re.IGNORECASE)
    if lines != original_lines and file.resolve().is_relative_to(directory):
        _write_lines(file, lines)
        return False
    return is_set


def remove_restore_settings(directory: Path) -> None:
    """Remove a restore's settings from postgresql.auto.conf, except those that a pending recovery still needs."""
    file = directory / "postgresql.auto.conf"
    lines = _read_lines(file) if file.exists() else []
    kept_lines = _without_restore_settings(lines)
    if (directory / _SIGNAL).exists():
        if restored_postgres.has_permanent_settings(map(_parse_setting, lines)):
            return
        kept_lines += [_INCLUDE] if _INCLUDE in lines else []
    if kept_lines != lines:
        _write_lines(file, kept_lines)


def _without_restore_settings(lines: list[str]) -> list[str]:
    """Return the configuration lines without the settings that a restore added.

    The settings are recognised by name and value, because ALTER SYSTEM rewrites the file without its comments.
    """
    settings = set(map(_parse_setting, lines))
    own_settings = set[tuple[str, str]]()
    prefixes = (_COMMENT, _INCLUDE)
    if (SIDE_COPY, "on") in settings:
        own_settings = set(find_side_copy_settings(settings).items())
    own_settings = restored_postgres.find_permanent_settings(settings, SIDE_COPY_SETTINGS) or own_settings
    return [line for line in lines if _parse_setting(line) not in own_settings and not line.startswith(prefixes)]


def _parse_setting(line: str) -> tuple[str, str]:
    name, _, value = line.partition("=")
    return name.strip(), value.partition("  #")[0].strip().strip("'")


def _read_lines(file: Path) -> list[str]:
    text = file.read_bytes().decode(errors="surrogateescape")
    return text.removesuffix("\n").split("\n") if text else []


def _write_lines(file: Path, lines: list[str]) -> None:
    """Replace a file atomically, keeping its owner."""
    stat = file.stat()
    with replace_file(file) as new_file:
        new_file.write("".join(f"{line}\n" for line in lines).encode(errors="surrogateescape"))
        os.fchown(new_file.fileno(), stat.st_uid, stat.st_gid if os.geteuid() == 0 else -1)
