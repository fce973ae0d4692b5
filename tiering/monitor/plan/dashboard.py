"""The same numbers as a dashboard for Grafana, with the alerts' limits as lines."""

from __future__ import annotations

import json
from typing import Any

from tiering.monitor.plan.alerts import ALERTS
from tiering.monitor.plan.metrics import NUMBERS, Number

COLUMNS, HEIGHT = 3, 7
UNITS = {"share": "percentunit", "seconds": "s", "bytes": "bytes", "per second": "ops", "count": "short"}
SOURCE = {"type": "prometheus", "uid": "${datasource}"}


def write_dashboard() -> str:
    """Write the dashboard as Grafana imports and provisions it."""
    ringing = _panel(
        0, "alerts that ring", "Empty: all is well.", "tiering_alert == 1", "{{alert}} {{of}}", "short", None
    )
    panels = [ringing, *(_panel_of(place, number) for place, number in enumerate(NUMBERS, 1))]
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


def _panel_of(place: int, number: Number) -> dict[str, Any]:
    limit = next((alert.limit for alert in ALERTS if alert.number == number.name), None)
    legend = f"{{{{{number.of}}}}}" if number.of else number.name.replace("_", " ")
    unit = "Bps" if number.name == "storage_throughput" else UNITS[number.unit]
    title = number.name.replace("_", " ")
    return _panel(place, title, number.text, f"tiering_{number.name}", legend, unit, limit)


def _panel(
    place: int, title: str, text: str, expression: str, legend: str, unit: str, limit: float | None
) -> dict[str, Any]:
    width = 24 // COLUMNS
    steps: list[dict[str, Any]] = [{"color": "green", "value": None}]
    if limit is not None:
        steps.append({"color": "red", "value": limit})
    return {
        "id": place + 1,
        "type": "timeseries",
        "title": title,
        "description": text,
        "datasource": SOURCE,
        "gridPos": {"x": place % COLUMNS * width, "y": place // COLUMNS * HEIGHT, "w": width, "h": HEIGHT},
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
