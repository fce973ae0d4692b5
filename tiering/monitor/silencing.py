"""Implement `tiering alerts`, which lists the alerts and silences an alert's notifications for a period of time."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.monitor.plan import metrics
from tiering.monitor.plan.alerts import BY_NAME, AlertRule
from tiering.monitor.plan.causes import OUTAGE_SECONDS
from tiering.monitor.thresholds import load_alert_rules
from tiering.policy.spans import add_span, parse_span
from tiering.settings import load_settings
from tiering.stores.ledger.silences import list_silences, put_silence
from tiering.stores.postgres.connection import Postgres


@dataclass(frozen=True, slots=True)
class AlertDescription:
    """Describes when an alert fires, and until when and why its notifications are silenced.

    The field names are the keys in the output of `tiering alerts list --json`.
    """

    alert: str
    severity: str
    rings_when: str
    silent_until: datetime | None
    reason: str


def describe_alerts() -> list[AlertDescription]:
    """List every alert rule with its condition, and until when it is silenced."""
    with closing(Postgres(load_settings().warm_pg_url, "silences")) as ledger:
        silences = list_silences(ledger)
    descriptions = []
    for alert in load_alert_rules():
        until, reason = silences.get(alert.name, (None, ""))
        descriptions.append(AlertDescription(alert.name, str(alert.severity), _format_condition(alert), until, reason))
    return descriptions


def silence_alert(name: str, now: datetime, duration: str, reason: str, actor: str) -> datetime:
    """Suppress an alert's notifications, and return until when. Raises BadArgument for an unknown alert."""
    if name not in BY_NAME:
        raise errors.BadArgument(
            "silence", name, "there is no such alert", f"Use one of these alerts: {', '.join(BY_NAME)}."
        )
    until = add_span(now, parse_span(duration))
    with closing(Postgres(load_settings().warm_pg_url, "silences")) as ledger:
        put_silence(ledger, name, until, reason, actor)
    return until


def _format_condition(alert: AlertRule) -> str:
    limit = metrics.format_metric(metrics.BY_NAME[alert.metric], alert.limit)
    condition = f"{alert.metric} {'<' if alert.is_below else '>'} {limit}"
    if alert.name == "StoreSilent":
        condition += f" (a server: {metrics.format_seconds(OUTAGE_SECONDS)})"
    if alert.for_seconds:
        condition += f" for {metrics.format_seconds(alert.for_seconds)}"
    return condition
