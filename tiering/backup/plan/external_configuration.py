"""Represent PostgreSQL configuration from outside the data directory, and adapt it for a restored server."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

SETTINGS_FILE = "postgresql.conf"

_PORTABLE_TEXT = re.compile(
    r"(log_)?timezone|datestyle|lc_\w+|search_path|default_text_search_config|log_line_prefix|cluster_name"
)
"""Matches the PostgreSQL string settings that are safe to restore on another machine.

Any other string setting may name a path, a command, a library or an address.
"""
_MACHINE_SWITCH = re.compile(r"ssl|huge_pages|logging_collector|archive_mode|recovery_\w+")
_SET_BY_RESTORE = ("data_directory", "config_file", "hba_file", "ident_file")


@dataclass(frozen=True, slots=True)
class ServerSetting:
    """The value of a PostgreSQL setting, and whether the setting has the type string (`is_text`)."""

    value: str = field(repr=False)
    is_text: bool


@dataclass(frozen=True, slots=True)
class ExternalConfiguration:
    """PostgreSQL configuration that a base backup omits because it is stored outside the data directory.

    Both `files` and `settings` may contain passwords.

    Attributes:
        files: Maps the standard name of each such file to its text, or to None if the file could not be saved. The text
            of postgresql.conf is empty, because its contents are in `settings`.
    """

    files: dict[str, str | None] = field(default_factory=dict, repr=False)
    settings: dict[str, ServerSetting] = field(default_factory=dict)


def is_on(value: str) -> bool:
    """Parse a Boolean setting. PostgreSQL accepts any unambiguous prefix."""
    return value.lower() in ("on", "1", "t", "tr", "tru", "true", "y", "ye", "yes")


def format_settings(settings: dict[str, ServerSetting]) -> tuple[list[str], list[str]]:
    """Return lines for postgresql.conf, and the names of the machine-specific settings, which are commented out."""
    lines = []
    disabled_names = []
    for name, setting in settings.items():
        if name in _SET_BY_RESTORE:
            continue
        value = setting.value.replace("\\", "\\\\").replace("'", "''").replace("\n", "\\n")
        line = f"{name} = '{value}'"
        if _MACHINE_SWITCH.fullmatch(name) or (setting.is_text and not _PORTABLE_TEXT.fullmatch(name)):
            disabled_names.append(name)
            line = f"# {line}"
        lines.append(line)
    return lines, disabled_names
