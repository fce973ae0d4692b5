"""The settings that a restore adds to a PostgreSQL data directory, and their removal.

The recovery settings are written into `recovery.signal`, which postgresql.auto.conf includes. PostgreSQL deletes that
file when recovery ends, so no later start and no standby sees them. Only a side copy gets lasting settings.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path

SIDE_COPY = "tiering.side_copy"
"""A custom setting that is `on` in a side copy: a server that was restored to run beside the primary."""

RECOVERY_ID = "tiering.recovery_id"
"""A custom setting with a random value for each recovery that replaces the primary (stores/owner/plan.py)."""

STACK_FOLDER = "tiering.stack_folder"
"""A custom setting on an embedded server's command line: the inode of its stack. A new port keeps it, a copy not."""

ISOLATION = {
    SIDE_COPY: "on",
    "archive_mode": "off",
    "archive_command": "",
    "archive_library": "",
    "synchronous_standby_names": "",
    "listen_addresses": "127.0.0.1",
}
"""The settings that keep a side copy away from the primary's archive, standbys and clients."""

_SIGNAL = "recovery.signal"
_COMMENT = "# Written by `tiering restore`"
_INCLUDE = f"include_if_exists = '{_SIGNAL}'"
_RECOVERY = """\
# PostgreSQL deletes this file when the recovery has reached its target.
restore_command = 'exit 1'  # all required WAL is in pg_wal and was checked; recovery fails if any is missing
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
_RELEASED_MARK = ("restore_command", "exit 1")
"""Earlier releases left this, the recovery target and `ISOLATION` in postgresql.auto.conf for good."""

_RELEASED = {_RELEASED_MARK, ("hot_standby", "off"), ("primary_conninfo", ""), ("primary_slot_name", "")}


def configure_recovery(directory: Path, stop: str, timeline: int, *, is_side_copy: bool) -> None:
    """Make a data directory recover to the LSN `stop` at startup, and then open as a primary.

    Configuration files that the original server kept elsewhere are not in the backup, so empty ones are created.
    """
    for name in ("postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf", _SIGNAL):
        (directory / name).touch(mode=0o600)
    file = directory / "postgresql.auto.conf"
    # The original may once have been a standby, or have been recovered by another tool.
    outdated = ("primary_conninfo", "primary_slot_name", "recovery_target")
    lines = [line for line in _without_ours(_read(file)) if not line.startswith(outdated)]
    if is_side_copy:
        lines.append(f"{_COMMENT}: this is a side copy, isolated from the primary.")
        lines += [f"{name} = '{value}'" for name, value in ISOLATION.items()]
    _write(file, [*lines, _INCLUDE])
    (directory / _SIGNAL).write_text(_RECOVERY.format(stop=stop, timeline=timeline))
    (directory / "standby.signal").unlink(missing_ok=True)


def mark_as_replacement(directory: Path) -> None:
    """Let the server of a restored data directory take over the stores of the one that it was restored from."""
    file = directory / "postgresql.auto.conf"
    lines = [line for line in _read(file) if _setting(line)[0] != RECOVERY_ID]
    _write(file, [f"{RECOVERY_ID} = '{secrets.token_hex(8)}'", *lines])


def remove_restore_settings(directory: Path) -> None:
    """Remove what a restore left in postgresql.auto.conf, except what a recovery that has not run yet needs."""
    file = directory / "postgresql.auto.conf"
    lines = _read(file) if file.exists() else []
    kept = _without_ours(lines)
    if (directory / _SIGNAL).exists():
        if _RELEASED_MARK in map(_setting, lines):
            return
        kept += [_INCLUDE] if _INCLUDE in lines else []
    if kept != lines:
        _write(file, kept)


def _without_ours(lines: list[str]) -> list[str]:
    """Recognise the settings by name and value, because ALTER SYSTEM rewrites the file without its comments."""
    present, ours, starts = set(map(_setting, lines)), set[tuple[str, str]](), [_COMMENT, _INCLUDE]
    if (SIDE_COPY, "on") in present:
        ours = set(ISOLATION.items())
    if _RELEASED_MARK in present:
        ours, starts = _RELEASED | set(ISOLATION.items()), [*starts, "recovery_target"]
    return [line for line in lines if _setting(line) not in ours and not line.startswith(tuple(starts))]


def _setting(line: str) -> tuple[str, str]:
    name, _, value = line.partition("=")
    return name.strip(), value.partition("  #")[0].strip().strip("'")


def _read(file: Path) -> list[str]:
    text = file.read_bytes().decode(errors="surrogateescape")
    return text.removesuffix("\n").split("\n") if text else []


def _write(file: Path, lines: list[str]) -> None:
    """Replace a file atomically, keeping its owner."""
    new, before = file.with_suffix(".new"), file.stat()
    new.touch(mode=0o600)
    new.write_text("".join(f"{line}\n" for line in lines), "utf-8", "surrogateescape")
    os.chown(new, before.st_uid, before.st_gid if os.geteuid() == 0 else -1)
    new.replace(file)
