"""Recognize the settings that earlier releases left permanently in a restored `postgresql.auto.conf`.

They are in every later backup of that server too. A setting is a pair of name and value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

_MARK = ("restore_command", "exit 1")
_RECOVERY_SETTINGS = {_MARK, ("hot_standby", "off"), ("primary_conninfo", ""), ("primary_slot_name", "")}


def has_permanent_settings(settings: Iterable[tuple[str, str]]) -> bool:
    """Return whether such a release restored the directory. A pending recovery then needs these settings."""
    return _MARK in settings


def find_permanent_settings(
    settings: Collection[tuple[str, str]], isolation: Mapping[str, str]
) -> set[tuple[str, str]]:
    """Return what such a restore has added, including the recovery target and `isolation`; nothing for other files."""
    if not has_permanent_settings(settings):
        return set()
    targets = {(name, value) for name, value in settings if name.startswith("recovery_target")}
    return _RECOVERY_SETTINGS | targets | set(isolation.items())
