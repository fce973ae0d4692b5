"""Delay alerts that were probably caused by an outage or a restart, so that only the cause is reported.

The monitor guesses from an alert's kind and time whether an outage caused the alert. Because the guess can be wrong,
the alert is never dropped. It is sent if it is still firing after the system has had time to recover.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiering.monitor.plan.alerts import AlertState, AlertStates, Key

CAUSES = ("StoreSilent", "ServerRestarted", "UncleanShutdown", "PolicyInvalid")

OUTAGE_SECONDS = 60.0
"""How long a server may fail to respond before the alert StoreSilent fires.

It must fire no later than the other alerts that the outage causes, because it is sent in their place.
"""

RECOVERY_SECONDS = 600.0
"""How long archivers and workers may take to catch up after an outage. Later alerts are treated as unrelated."""

NEXT_RUN_SECONDS = 3900.0
"""How long after an outage the alerts for failed or crashed runs are held back.

Only a later run resolves such an alert, so this allows for the next run of an hourly schedule.
"""

HOLD_SECONDS_MAX = 7200.0
"""The longest that an alert is held back, so that a long outage cannot hide unrelated failures."""

_DATABASES = ("postgresql", "mongodb")
_BACKUP_LOCATIONS = ("s3", "backups")
_STORES = (*_DATABASES, *_BACKUP_LOCATIONS, "redis")
_ARCHIVER_NAMES = ("tiering", "slot tiering")

_DEPENDENCIES = {
    "RunFailed": (*_STORES, "prefect"),
    "RunCrashed": (*_STORES, "prefect"),
    "RunsLate": (*_STORES, "prefect"),
    "JobFailed": _STORES,
    "JobOverdue": (*_STORES, "prefect"),
    "DeploymentsOutdated": ("prefect",),
    "ServiceStopped": _STORES,
    "BackupOverdue": _BACKUP_LOCATIONS,
    "TestRestoreOverdue": _BACKUP_LOCATIONS,
    "ErrorRateHigh": (*_DATABASES, "s3", "redis"),
    "GatewayRecallsFail": (*_DATABASES, "s3"),
    "SlotUnreachable": ("postgresql",),
    "FollowLags": _DATABASES,
    "CacheHitRatioLow": ("redis",),
}
"""For each alert, the kinds of server whose outage can make it fire."""


def outage_alerts(silent_servers: Mapping[str, float], now: float) -> AlertStates:
    """Fire StoreSilent for the servers that are down, given the seconds for which each has not responded."""
    return {
        ("StoreSilent", server): AlertState(now - seconds, now, seconds, is_firing=True)
        for server, seconds in silent_servers.items()
        if seconds > OUTAGE_SECONDS
    }


def find_consequences(states: AlertStates, causes: Mapping[Key, float], now: float) -> set[Key]:
    """Return the alerts to hold back for now, because an outage or restart probably caused them.

    `causes` maps each outage or restart to the last time at which it applied.
    """
    consequences = set()
    for key, state in states.items():
        if now >= state.since + HOLD_SECONDS_MAX:
            continue
        delay = NEXT_RUN_SECONDS if key[0] in ("RunFailed", "RunCrashed") else RECOVERY_SECONDS
        for cause, ended_at in causes.items():
            if state.since <= ended_at + RECOVERY_SECONDS and now < ended_at + delay and _can_cause(cause, key):
                consequences.add(key)
    return consequences


def _can_cause(cause: Key, key: Key) -> bool:
    name, server = cause
    dependencies = _dependencies_of(key)
    if name == "PolicyInvalid":
        return key[0] == "RunFailed" or (key[0] == "StoreSilent" and key[1].startswith("check of "))
    if name == "UncleanShutdown":
        return bool(dependencies)
    return server in dependencies or _kind_of(server) in dependencies


def _dependencies_of(key: Key) -> tuple[str, ...]:
    name, subject = key
    if name == "ReplicationLags":
        primary, _, replica = subject.partition(", ")
        return (primary, *_BACKUP_LOCATIONS) if replica in _ARCHIVER_NAMES else (primary,)
    if name == "ArchiveGap":
        return (_kind_of(subject), *_BACKUP_LOCATIONS)
    if key == ("StoreSilent", "prefect"):
        return ("postgresql",)  # the embedded Prefect server has its database there
    if name == "StoreSilent" and _kind_of(subject) not in (*_STORES, "disks"):
        return _STORES  # a check that reads them
    return _DEPENDENCIES.get(name, ())


def _kind_of(server: str) -> str:
    return server.partition("/")[0]
