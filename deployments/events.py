"""Tell Prefect of alerts, so that its automations can act on them: start a flow, call somebody.

Of regions the flow `replication` is started here: its table shows what the alert is about.
"""

from __future__ import annotations

from prefect.deployments import run_deployment
from prefect.events import emit_event

from tiering.model.text import one_line
from tiering.monitor.plan.alerts import BY_NAME, Standings
from tiering.monitor.plan.notices import News

REPLICATION = "replication/all"


def tell_prefect(news: News, standings: Standings) -> None:
    """Emit `tiering.alert.firing` for each that rings, and `tiering.alert.resolved` for each that is over."""
    for event, keys in (("tiering.alert.firing", news.ringing), ("tiering.alert.resolved", news.over)):
        for name, of in keys:
            resource = {
                "prefect.resource.id": f"tiering.alert.{name}",
                "prefect.resource.name": name,
                "tiering.severity": str(BY_NAME[name].severity),
                "tiering.of": one_line(of),
            }
            value = standings[name, of].value if (name, of) in standings else None
            emit_event(event, resource=resource, payload={"value": value, "text": BY_NAME[name].text})
    if any(BY_NAME[name].number == "region_lag" for name, _ in (*news.ringing, *news.over)):
        run_deployment(REPLICATION, timeout=0, as_subflow=False)
