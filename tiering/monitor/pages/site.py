"""Route requests to the monitor's web pages: the overview, each dataset's page, and each store's metrics.

Links are relative, so that the pages also work behind a proxy that adds a prefix.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl, unquote

from tiering import errors
from tiering.config.prefect_api import start_page
from tiering.model import Tier
from tiering.model.space import SpaceUsage
from tiering.monitor.pages.charts import cost_chart, metric_chart
from tiering.monitor.pages.rendering import render
from tiering.monitor.pages.sources import CollectedValue, PageSources, UnitRow
from tiering.monitor.plan import attention
from tiering.monitor.plan.attention import CHECK_SERVERS, CRITICAL, AttentionItem
from tiering.monitor.plan.cost import forecast_costs
from tiering.monitor.plan.data_map import TIERS
from tiering.monitor.plan.groups import GROUPS, group_of
from tiering.monitor.plan.metrics import METRICS
from tiering.monitor.polling import Poller

PAGE_ROWS = 50
POINTS = 60
FRESH_SECONDS = 30.0
"""Data older than this is shown with absolute times, because relative ages would look current."""
RETRY_SECONDS = 3
RELOAD_SECONDS_MIN = 60
RELOAD_SECONDS_MAX = 900
RELOAD_FACTOR = 20
"""A page's reload interval, as a multiple of the time that its data took to collect.

This keeps a page that is left open from overloading a store.
"""
RANGES = {"15m": 900, "1h": 3600, "6h": 21_600, "24h": 86_400}
UNIT_FILTERS: Mapping[str, Callable[[UnitRow], object]] = {
    "all": lambda row: True,
    "due": lambda row: row.move,
    "quarantined": lambda row: row.home.quarantine,
    "held": lambda row: row.home.hold,
    "hot": lambda row: row.home.tier is Tier.HOT,
    "warm": lambda row: row.home.tier is Tier.WARM,
    "cold": lambda row: row.home.tier is Tier.COLD,
    "expired": lambda row: row.home.tier is Tier.EXPIRED,
}


@dataclass(frozen=True, slots=True)
class MonitorSite:
    """Renders the monitor's web pages: the overview, each dataset's page, and the metrics pages.

    Attributes:
        sources: The source of the data on datasets, backups and schedules. If None, only alerts and metrics are shown.
        prefect_url: The address of the Prefect UI, if it is known.
        wait_seconds: How long a request waits for fresh data. After that, the page shows what is available, and reloads
            soon.
        delivery_problems: A function that lists the reasons why notifications are not being delivered.
    """

    poller: Poller
    sources: PageSources | None = None
    prefect_url: str = ""
    wait_seconds: float = 20.0
    delivery_problems: Callable[[], list[str]] = list

    def get(self, target: str) -> tuple[str, bytes]:
        """Return the content type and content for a request's path and query.

        Raises:
            NotFound: there is no such page.
            PolicyError: the page of a dataset was requested, and the policy file is invalid.
        """
        path, _, query = target.removeprefix("/").partition("?")
        options = dict(parse_qsl(query))
        deadline = time.monotonic() + self.wait_seconds
        if self.poller.state.silent:  # the page names the store that is down, and must not wait for it
            deadline = min(deadline, time.monotonic() + RETRY_SECONDS)
        match [unquote(part) for part in path.split("/")]:
            case [""]:
                page = "overview"
                values = self._overview_context(deadline)
            case ["datasets", name] if self.sources:
                page = "dataset"
                values = _dataset_context(self.sources, name, options, deadline)
            case ["stores", group] if group in GROUPS:
                page = "metrics"
                values = self._metrics_context(group, options)
            case _:
                raise errors.NotFound("show", "this page", "the page does not exist", "Try /, /metrics or /data-docs/.")
        snapshots = [value for value in values.values() if isinstance(value, CollectedValue)]
        values["reload_seconds"] = _reload_seconds(snapshots)
        values |= {"root": "../" * path.count("/") or "./", "prefect_url": self.prefect_url, "state": self.poller.state}
        values["start_page"] = start_page
        return "text/html; charset=utf-8", render(f"{page}.html", page=page, **values).encode()

    def _overview_context(self, deadline: float) -> dict[str, Any]:
        data: CollectedValue[Any] = CollectedValue()
        coverage: CollectedValue[Any] = CollectedValue()
        schedules: CollectedValue[Any] = CollectedValue()
        if self.sources:
            for source in (self.sources.data, self.sources.coverage, self.sources.schedules):
                source.refresh()
            data = self.sources.data.wait(deadline)
            coverage = self.sources.coverage.wait(deadline)
            schedules = self.sources.schedules.wait(deadline)
        maps = data.value.maps if data.value else []
        risks = list(attention.recovery_issues(coverage.value)) if coverage.value else []
        read_errors = {"The data map is not available": data.error, "The backups cannot be read": coverage.error}
        if "prefect" not in self.poller.state.silent and not data.error:
            read_errors["The schedules cannot be read"] = schedules.error
        issues = [
            AttentionItem(CRITICAL, title, exc.cause, exc.hint or CHECK_SERVERS)
            for title, exc in read_errors.items()
            if exc
        ]
        if schedules.value:
            issues += attention.schedule_issues(schedules.value.pauses, schedules.value.stalls)
        alerts = list(attention.metric_issues(self.poller.state))
        if problems := self.delivery_problems():
            remedy = "They are retried for three days. Check `TIERING_NOTIFY_URLS` with `tiering alerts test`."
            issues.append(AttentionItem(CRITICAL, "Notifications are not delivered", "; ".join(problems), remedy))
        months = []
        if data.value and data.at:
            months = forecast_costs(maps, data.value.prices, data.at, data.value.space.values())
        stored_bytes = {}
        for tier in TIERS:
            stored_bytes[tier] = sum(data_map.totals[tier].size_bytes for data_map in maps)
        return {
            "data": data,
            "coverage": coverage,
            "schedules": schedules,
            "issues": attention.merge_issues([*issues, *attention.data_issues(maps), *risks], alerts),
            "is_coverage_old": bool(coverage.at and time.time() - coverage.at.timestamp() > FRESH_SECONDS),
            "risks": sorted(risks, key=lambda issue: issue.severity is not CRITICAL),
            "stored": stored_bytes,
            "months": months,
            "chart": cost_chart(months) if months and months[0].total else None,
        }

    def _metrics_context(self, group: str, options: Mapping[str, str]) -> dict[str, Any]:
        range_name = options["range"] if options.get("range") in RANGES else "1h"
        with self.poller.lock:
            state = self.poller.state
            history = self.poller.history
            begin = state.now - RANGES[range_name]
            all_series = sorted({*history, *state.values})
            lines = {key: history.downsample(key, POINTS, begin) for key in all_series if group_of(key) == group}
        lines = {key: line for key, line in lines.items() if line or key in state.values}
        cards = []
        for metric in METRICS:
            if series := [key for key in lines if key.name == metric.name]:
                alerts = [alert for alert in state.rules if alert.metric == metric.name]
                limit = alerts[0].limit if alerts else None
                chart = metric_chart(metric, [lines[key] for key in series], limit, begin, state.now)
                cards.append({"metric": metric, "series": series, "alerts": alerts, "chart": chart})
        reported = {"silence", *(key.name for key in state.values)}
        missing = [metric.name for metric in METRICS if metric.name not in reported]
        return {
            "group": group,
            "groups": GROUPS,
            "range": range_name,
            "ranges": RANGES,
            "cards": cards,
            "missing": missing,
        }


def _reload_seconds(snapshots: Sequence[CollectedValue[Any]]) -> int:
    if any(snapshot.is_refreshing for snapshot in snapshots):
        return RETRY_SECONDS
    longest = max((snapshot.seconds for snapshot in snapshots), default=0.0)
    return min(max(RELOAD_SECONDS_MIN, round(RELOAD_FACTOR * longest)), RELOAD_SECONDS_MAX)


def _dataset_context(sources: PageSources, name: str, options: Mapping[str, str], deadline: float) -> dict[str, Any]:
    refreshes = sources.units(name).refresh(), sources.data.refresh()
    units = refreshes[0].wait(deadline)
    data = refreshes[1].wait(deadline)
    matching = {label: list(filter(test, units.value or ())) for label, test in UNIT_FILTERS.items()}
    show = options["show"] if options.get("show") in matching else "all"
    page_text = options.get("page", "")
    pages = max(1, -(-len(matching[show]) // PAGE_ROWS))
    number = min(max(int(page_text[:9]), 1), pages) if page_text.isdecimal() else 1
    own_map = (
        next((data_map for data_map in data.value.maps if data_map.dataset.name == name), None) if data.value else None
    )
    return {
        "name": name,
        "data": data,
        "units": units,
        "map": own_map,
        "cost": forecast_costs([own_map], data.value.prices, data.at, [data.value.space.get(name, SpaceUsage())])[0]
        if own_map and data.value and data.at
        else None,
        "counts": {label: len(rows) for label, rows in matching.items() if rows or label == show},
        "rows": matching[show][(number - 1) * PAGE_ROWS : number * PAGE_ROWS],
        "show": show,
        "number": number,
        "pages": pages,
    }
