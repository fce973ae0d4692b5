"""Decide from `synchronous_standby_names` whether the WAL archiver may report a flush position.

PostgreSQL treats a WAL receiver as a synchronous standby if its name matches that setting and it reports a flush
position. The archiver must not become a synchronous standby by accident.

Source: https://www.postgresql.org/docs/18/runtime-config-replication.html#GUC-SYNCHRONOUS-STANDBY-NAMES
"""

from __future__ import annotations

import re

_NAME = re.compile(r'"((?:[^"]|"")*)"|([^\s,"]+)')
_METHOD = re.compile(r"\s*(?:any|first)?\s*\d+\s*\((.*)\)\s*", re.IGNORECASE | re.DOTALL)


def is_named_standby(standby_names: str, application_name: str) -> bool:
    """Return whether `synchronous_standby_names` explicitly lists `application_name`.

    `*` does not count, because Patroni sets it in order to block commits.
    """
    if with_method := _METHOD.fullmatch(standby_names):
        standby_names = with_method[1]
    names = [bare or quoted.replace('""', '"') for quoted, bare in _NAME.findall(standby_names)]
    return application_name.lower() in map(str.lower, names)


def may_report_flush(standby_names: str, application_name: str) -> bool:
    """Return whether the archiver can report a flush position without being mistaken for a synchronous standby.

    If PostgreSQL made that mistake, it would acknowledge commits that should wait for a real standby. Reporting is safe
    if the setting is empty, or explicitly lists the archiver.

    It is not safe if the setting lists only other names, because the setting could change to `*`, and a position that
    was reported earlier would then count.
    """
    return not standby_names.strip() or is_named_standby(standby_names, application_name)
