"""Draw charts as inline SVG with pygal. The style sheet gives them their colours, and the templates their legends."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from markupsafe import Markup

from tiering.model.text import significant
from tiering.monitor.plan.cost import MonthlyCost
from tiering.monitor.plan.data_map import TIERS
from tiering.monitor.plan.metrics import MetricDefinition, format_metric

Points = Sequence[tuple[float, float | None]]
DURATIONS = (172_800, 7200, 120)
"""The durations in seconds from which `format_seconds` switches to days, hours and minutes."""


def cost_chart(months: Sequence[MonthlyCost]) -> Markup:
    """Draw each month's cost, stacked by tier."""
    chart = _new_chart(
        "StackedBar", _axis_ticks(max(month.total for month in months)), significant, width=440, height=150
    )
    chart.x_labels = ["now", *(f"{month.at:%b}" for month in months[1:])]
    for tier in reversed(TIERS):
        chart.add("", [month.tiers[tier] for month in months])
    return _render_svg(chart, "Monthly cost by tier, now and in the next twelve months")


def metric_chart(
    metric: MetricDefinition, lines: Sequence[Points], limit: float | None, begin: float, end: float
) -> Markup:
    """Draw a metric's series as a line chart whose y-axis starts at zero.

    The chart's first line is the alert threshold, which is shown only if the values come near it.
    """
    top = max((value or 0.0 for line in lines for _, value in line), default=0.0)
    top = max(top, (limit or 0.0) / 10)  # so that noise far below the threshold looks flat
    limit = limit if limit and limit <= 3 * top else None
    top = max(top, limit or 0.0, {"count": 3, "share": 0.003, "per second": 0.3}.get(metric.unit, 0.0))
    scale = next((length for length in DURATIONS if top >= length and metric.unit == "seconds"), 1)
    ticks = [tick * scale for tick in _axis_ticks(top / scale)]
    options = {"width": 380, "height": 150, "xrange": (begin, end), "show_dots": False, "allow_interruptions": True}
    chart = _new_chart("XY", ticks, lambda value: format_metric(metric, value) if value else "0", **options)
    step = round(end - begin) // 3
    times = range(math.ceil(begin / step) * step, int(end) + 1, step)
    chart.x_labels = [{"value": at, "label": f"{datetime.fromtimestamp(at, UTC):%H:%M}"} for at in times]
    for line in ([(begin, limit), (end, limit)], *lines):
        chart.add("", line)
    return _render_svg(chart, metric.text)


def _axis_ticks(top: float) -> list[float]:
    """Choose up to five round values from zero to at least `top`."""
    top = top or 1.0
    power = 10.0 ** math.floor(math.log10(top / 4))
    step = next(factor * power for factor in (1, 2, 5, 10, 20) if 4 * factor * power >= top)
    return [number * step for number in range(math.ceil(top / step) + 1)]


def _new_chart(kind: str, ticks: Sequence[float], label: Callable[[float], str], **options: object) -> Any:
    import pygal  # deferred: most processes that import the monitor never draw

    options |= {"css": (), "js": (), "show_legend": False, "margin": 6, "margin_right": 18, "truncate_label": -1}
    labels = [{"value": tick, "label": label(tick)} for tick in ticks]
    return getattr(pygal, kind)(y_labels=labels, range=(0, ticks[-1]), no_data_text="", **options)


def _render_svg(chart: Any, description: str) -> Markup:
    def clean_svg(root: Any) -> Any:
        for child in [child for child in root if child.tag != "g"]:  # pygal's script, styles and title
            root.remove(child)
        root.attrib.update({"role": "img", "aria-label": description})
        return root

    chart.add_xml_filter(clean_svg)
    return Markup(chart.render(disable_xml_declaration=True))
