"""The same alerts for Prometheus, which then tells people instead of the monitor."""

from __future__ import annotations

from typing import Any

import yaml

from tiering.monitor.plan.alerts import ALERTS, Alert, Severity

HEAD = "# Written by `tiering alerts rules` from the table that the built-in monitor judges by: change it there.\n"
RUNBOOKS = "docs/runbooks/alerts.md#"


def write_rules() -> str:
    """Write the rules file."""
    rules = [
        {
            "alert": alert.name,
            "expr": expression(alert),
            "for": f"{alert.for_seconds:.0f}s",
            "labels": {"severity": str(alert.severity)},
            "annotations": {
                "summary": alert.text,
                "description": alert.first,
                "runbook": RUNBOOKS + alert.name.lower(),
            },
        }
        for alert in ALERTS
    ]
    groups = [{"name": "tiering", "rules": [*rules, *_OWN]}]
    return HEAD + yaml.safe_dump({"groups": groups}, sort_keys=False, width=120, allow_unicode=True)


def expression(alert: Alert) -> str:
    """Write the condition of an alert as Prometheus asks it."""
    condition = f"tiering_{alert.number} {'<' if alert.is_below else '>'} {alert.limit:g}"
    if alert.traffic is None:
        return condition
    number, least = alert.traffic
    return f"{condition} and on() tiering_{number} >= {least:g}"


# Only somebody else can tell that the monitor is gone; and that alerts reach people, only one that always rings.
_OWN: tuple[dict[str, Any], ...] = (
    {
        "alert": "MonitorSilent",
        "expr": "absent(tiering_looked_at_seconds) or time() - tiering_looked_at_seconds > 120",
        "for": "120s",
        "labels": {"severity": str(Severity.CRITICAL)},
        "annotations": {
            "summary": "Nobody looks at the stores.",
            "description": "`tiering status` shows what runs; `tiering up` starts what does not.",
            "runbook": f"{RUNBOOKS}monitorsilent",
        },
    },
    {
        "alert": "Watchdog",
        "expr": "vector(1)",
        "labels": {"severity": "none"},
        "annotations": {
            "summary": "This always rings: send it to a service that tells you when it stops.",
            "runbook": f"{RUNBOOKS}watchdog",
        },
    },
)
