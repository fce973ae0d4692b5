"""Publish alerts as Prefect events, so that automations can start a flow or send a notification.

Two kinds of alerts also start a flow. When a replication lag alert changes, the flow `replication` publishes a table
with the details. When there are signs of a restore or failover, the flow `reconcile` makes the databases and S3
consistent again, but only if no rows were lost.
"""

from __future__ import annotations

from collections.abc import Sequence

from prefect.events import emit_event

from deployments.runs import start_run
from tiering.model.text import one_line
from tiering.monitor.plan import BY_NAME, AlertRule, AlertStates, Notification

REPLICATION = "replication/all"
RECONCILE = "reconcile/all"


def emit_alert_events(notification: Notification, states: AlertStates, rules: Sequence[AlertRule] = ()) -> None:
    """Emit `tiering.alert.firing` for each alert that has fired, and `tiering.alert.resolved` for each resolved one."""
    rule_by_name = BY_NAME | {rule.name: rule for rule in rules}  # the policy may change a severity
    for event, keys in (
        ("tiering.alert.firing", notification.firing),
        ("tiering.alert.resolved", notification.resolved),
    ):
        for name, subject in keys:
            resource = {
                "prefect.resource.id": f"tiering.alert.{name}",
                "prefect.resource.name": name,
                "tiering.severity": str(rule_by_name[name].severity),
                "tiering.of": one_line(subject),
            }
            value = states[name, subject].value if (name, subject) in states else None
            emit_event(event, resource=resource, payload={"value": value, "text": BY_NAME[name].text})
    if any(BY_NAME[name].metric == "region_lag" for name, _ in (*notification.firing, *notification.resolved)):
        start_run(REPLICATION)
    if any(BY_NAME[name].metric == "divergences" for name, _ in notification.firing):
        start_run(RECONCILE, unattended=True)
