"""Decide when a scheduled job is overdue: it has missed two of its times, and has not succeeded since."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from tiering import errors
from tiering.policy.occurrences import find_previous_start
from tiering.policy.reader import PolicyKey
from tiering.policy.schedules import Schedule, read_schedule

GRACE = timedelta(hours=2)
"""How long after its time a job may finish. An hourly crontab is then enough for any schedule."""

UNREAD_INTERVAL = timedelta(days=31)
"""The interval that is assumed for a schedule in Prefect that the policy file could not express, such as an RRule."""


def find_deadline(schedules: Sequence[Schedule], now: datetime, known_since: datetime | None = None) -> datetime:
    """Return the time since which a job with these schedules must have succeeded.

    If the runs are known only since a later time, as for a quarterly job, one missed time has to be enough.
    """
    last_start = find_previous_start(schedules, now - GRACE)
    deadline = find_previous_start(schedules, last_start - timedelta(seconds=1))
    return last_start if known_since and deadline < known_since else deadline


def find_deployed_deadline(
    entries: Sequence[Mapping[str, Any]], now: datetime, known_since: datetime | None = None
) -> datetime:
    """Return the same for the schedules of a Prefect deployment, which a person may have edited."""
    schedules = []
    deadlines = []
    for entry in entries:
        spec = entry["schedule"]
        try:
            fields = {"cron": spec.get("cron", ""), "timezone": spec.get("timezone") or "UTC"}
            schedules.append(read_schedule(fields, PolicyKey("")))
        except errors.PolicyError:
            interval = timedelta(seconds=spec["interval"]) if "interval" in spec else UNREAD_INTERVAL
            deadlines.append(now - GRACE - 2 * interval)
    return max([*deadlines, find_deadline(schedules, now, known_since)] if schedules else deadlines)
