"""Set up the Jinja2 templates and filters that render the monitor's web pages.

Every value is HTML-escaped, and control characters in a value are made visible.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from tiering.lifecycle.integrity import index_page, result_page
from tiering.model.text import format_bytes, lines, one_line, plural, significant
from tiering.monitor.plan.data_map import TIERS
from tiering.monitor.plan.metrics import format_metric, format_seconds
from tiering.process.manual import resolve_citations


def render(template: str, **values: object) -> str:
    """Render a file of `templates/`."""
    return _ENVIRONMENT.get_template(template).render(values)


def render_multiline(template: str, **values: object) -> str:
    """Like `render`, but values keep their line breaks."""
    return _MULTILINE_ENVIRONMENT.get_template(template).render(values)


def _printable_lines(value: object) -> object:
    return value if isinstance(value, Markup) else lines(str(value))


def _printable(value: object) -> object:
    return value if isinstance(value, Markup) else one_line(str(value))


def _mark_up_code(text: str) -> Markup:
    """Show the parts between backquotes as code."""
    parts = enumerate(one_line(resolve_citations(text)).split("`"))
    return Markup().join(Markup("<code>{}</code>").format(part) if at % 2 else part for at, part in parts)


def _format_count(count: int) -> str:
    for suffix, size in (("bn", 1e9), ("M", 1e6)):
        if count >= size:
            return f"{significant(count / size)}{suffix}"
    return f"{count:,}"


def _format_duration(length: timedelta | float) -> str:
    return format_seconds(max(0.0, length.total_seconds() if isinstance(length, timedelta) else length))


def _format_money(amount: float) -> str:
    if 0 < amount < 0.005:
        return "< 0.01"
    return f"{amount:,.0f}" if amount >= 1000 else f"{amount:,.2f}"


def _format_age(length: timedelta) -> str:
    for name, seconds in (("days", 86_400), ("h", 3600), ("min", 60)):
        if length.total_seconds() >= 2 * seconds:
            return f"{length.total_seconds() / seconds:,.0f} {name} ago"
    return f"{max(0.0, length.total_seconds()):.0f} s ago"


def _parse_flow_run(owner: str) -> tuple[str, ...]:
    """Parse a move's lease owner into a flow run's name and ID. The ID is empty if a CLI command made the move."""
    match = re.fullmatch(r"(.*) \(([0-9a-f-]{36})\)", owner)
    return match.groups() if match else (owner, "")


_ENVIRONMENT = Environment(
    loader=PackageLoader("tiering.monitor.pages"),
    autoescape=True,
    finalize=_printable,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_ENVIRONMENT.globals.update(
    TIERS=TIERS,
    shown=format_metric,
    result_page=result_page,
    result_index=index_page,
)
_ENVIRONMENT.filters.update(
    bytes=format_bytes,
    plural=plural,
    with_code=_mark_up_code,
    short=_format_count,
    duration=_format_duration,
    ago=_format_age,
    flow_run=_parse_flow_run,
    number="{:,}".format,
    percent="{:.2%}".format,
    money=_format_money,
    day=lambda at: at.astimezone(UTC).date().isoformat(),
    last_day=lambda end: (end.astimezone(UTC) - timedelta(seconds=1)).date().isoformat(),
    minute=lambda at: f"{at.astimezone(UTC):%Y-%m-%d %H:%M}",
    second=lambda at: f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S}",
    instant=lambda seconds: datetime.fromtimestamp(seconds, UTC),
)
_MULTILINE_ENVIRONMENT = _ENVIRONMENT.overlay(finalize=_printable_lines)
