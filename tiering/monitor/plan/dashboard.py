"""Generate the Grafana dashboard: one panel for each metric, with the alert thresholds as lines."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from tiering.monitor.plan.alerts import ALERTS, AlertRule
from tiering.monitor.plan.metrics import METRICS, MetricDefinition

COLUMNS = 3
HEIGHT = 7
UNITS = {"share": "percentunit", "seconds": "s", "bytes": "bytes", "per second": "ops", "count": "short"}
SOURCE = {"type": "prometheus", "uid": "${datasource}"}


def write_dashboard(alerts: Sequence[AlertRule] = ALERTS) -> str:
    """Return the dashboard as JSON that Grafana can import or provision."""
    firing = _panel(0, "firing alerts", "Empty if none.", "tiering_alert == 1", "{{alert}} {{of}}", "short", None)
    panels = [firing, *(_panel_of(position, metric, alerts) for position, metric in enumerate(METRICS, 1))]
    variable = {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "Prometheus"}
    document = {
        "uid": "tiering",
        "title": "Storage tiers",
        "tags": ["tiering"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": [variable]},
        "panels": panels,
    }
    return json.dumps(document, indent=1) + "\n"


def _panel_of(position: int, metric: MetricDefinition, alerts: Sequence[AlertRule]) -> dict[str, Any]:
    limit = next((alert.limit for alert in alerts if alert.metric == metric.name), None)
    legend = f"{{{{{metric.of}}}}}" if metric.of else metric.name.replace("_", " ")
    unit = "Bps" if metric.name == "storage_throughput" else UNITS[metric.unit]
    title = metric.name.replace("_", " ")
    return _panel(position, title, metric.text, f"tiering_{metric.name}", legend, unit, limit)


def _panel(
    position: int, title: str, text: str, expression: str, legend: str, unit: str, limit: float | None
) -> dict[str, Any]:
    width = 24 // COLUMNS
    steps: list[dict[str, Any]] = [{"color": "green", "value": None}]
    if limit is not None:
        steps.append({"color": "red", "value": limit})
    return {
        "id": position + 1,
        "type": "timeseries",
        "title": title,
        "description": text,
        "datasource": SOURCE,
        "gridPos": {"x": position % COLUMNS * width, "y": position // COLUMNS * HEIGHT, "w": width, "h": HEIGHT},
        "targets": [{"refId": "A", "datasource": SOURCE, "expr": expression, "legendFormat": legend}],
        "fieldConfig": {
            "defaults": {
                "unit": unit,
                "min": 0,
                "thresholds": {"mode": "absolute", "steps": steps},
                "custom": {"thresholdsStyle": {"mode": "off" if limit is None else "dashed"}, "spanNulls": False},
            },
            "overrides": [],
        },
    }
