"""Render data quality rules and their results as HTML report pages (Great Expectations' "Data Docs").

Great Expectations' renderers produce content blocks, which markup.py converts to HTML. Each expectation is rendered
separately, so that one rendering error does not break the whole page. Great Expectations is imported on first use.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tiering.lifecycle.checkpoints import gx, markup

TABLE_LEVEL = "Table-Level Expectations"

Json = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class PageSection:
    """A section of a data quality report, about one column or the whole table. `title` is text, and `body` is HTML."""

    title: str
    body: str
    failures: int = 0


def render_overview(validation: Json) -> str:
    """Render the statistics and run information of a Great Expectations validation result as HTML."""
    gx.ensure_gx_imported()
    from great_expectations.core import ExpectationSuiteValidationResult
    from great_expectations.render.renderer.page_renderer import ValidationResultsPageRenderer

    empty_result = ExpectationSuiteValidationResult(
        validation["success"],
        [],
        str(validation.get("suite_name", "")),
        statistics=validation.get("statistics") or {},
        meta=dict(validation["meta"]),
    )
    overview = ValidationResultsPageRenderer().render(empty_result).to_json_dict()["sections"][0]
    return markup.render_block(overview["content_blocks"][1:])  # the first block links to files of a static site


def render_results(results: Iterable[Json]) -> list[PageSection]:
    """Render Great Expectations results as HTML, with one table for each checked column."""
    gx.ensure_gx_imported()
    headers = ("Status", "Expectation", "Observed Value")
    sections = []
    for title, group in _group_by_column(results, lambda result: result["expectation_config"]):
        table = markup.render_table(headers, map(_render_result_row, group), "results")
        failures = [result for result in group if not result["success"]]
        sections.append(PageSection(title, table, len(failures)))
    return sections


def render_expectations(expectations: Iterable[Json]) -> list[PageSection]:
    """Render the rules of a Great Expectations suite as HTML, with one list for each checked column."""
    gx.ensure_gx_imported()
    sections = []
    for title, group in _group_by_column(expectations, lambda expectation: expectation):
        items = "".join(f"<li>{_render_expectation(expectation)}</li>" for expectation in group)
        sections.append(PageSection(title, f"<ul>{items}</ul>"))
    return sections


def _group_by_column(items: Iterable[Json], config_of: Callable[[Json], Json]) -> list[tuple[str, list[Json]]]:
    groups: dict[str, list[Json]] = {}
    for item in items:
        groups.setdefault(str(config_of(item).get("kwargs", {}).get("column", "")), []).append(item)
    return [(column or TABLE_LEVEL, groups[column]) for column in sorted(groups)]


def _build_configuration(expectation: Json) -> Any:
    from great_expectations.expectations.expectation_configuration import ExpectationConfiguration

    notes = {key: expectation[key] for key in ("notes", "description") if expectation.get(key)}
    return ExpectationConfiguration(expectation["type"], dict(expectation.get("kwargs", {})), **notes)


def _render_expectation(expectation: Json) -> str:
    from great_expectations.render.renderer.content_block import bullet_list_content_block as lists

    def render() -> Any:
        renderer = lists.ExpectationSuiteBulletListContentBlockRenderer
        items = _block_to_json(renderer.render([_build_configuration(expectation)], include_column_name=False))[
            "bullet_list"
        ]
        return items[:-1]  # the last one is a horizontal line

    return markup.render_block(_try_render(render) or _format_as_call(expectation)) + _render_rule(expectation)


def _render_rule(expectation: Json) -> str:
    """Render an expectation's severity and rule name, which Great Expectations' renderers omit."""
    meta = expectation.get("meta") or {}
    severity = expectation.get("severity") or "critical"
    badge = (
        f' <span class="badge badge-warning">{markup.escape_text(severity)}</span>' if severity != "critical" else ""
    )
    label = ": ".join(str(meta[key]) for key in ("rule", "description") if meta.get(key))
    return badge + (f'<p class="text-muted">{markup.escape_text(label)}</p>' if label else "")


def _block_to_json(block: Any) -> Any:
    return block.to_json_dict()


def _render_result_row(result: Json) -> Sequence[str]:
    from great_expectations.core import ExpectationValidationResult
    from great_expectations.render.renderer.content_block import validation_results_table_content_block as tables

    config = result["expectation_config"]
    outcome = result["result"]

    def render() -> Any:
        gx_result = ExpectationValidationResult(
            result["success"], _build_configuration(config), _with_flat_values(outcome), {}, result["exception_info"]
        )
        table = tables.ValidationResultsTableContentBlockRenderer.render([gx_result], include_column_name=False)
        status, expectation, observed, *_ = _block_to_json(table)["table"][0]
        return status, expectation, observed

    fallback = _format_as_call(config), result["exception_info"].get("exception_message") or _flatten_value(outcome)
    status, expectation, observed = _try_render(render) or ("passed" if result["success"] else "failed", *fallback)
    statement, *findings = expectation if isinstance(expectation, list) else [expectation]
    description = (
        markup.render_block(statement)
        + _render_rule(config)
        + markup.render_block(findings)
        + _render_sample_rows(outcome)
    )
    return markup.render_block(status), description, markup.render_block(observed)


def _try_render(render: Callable[[], Any]) -> Any:
    """Call a renderer and return its output, or None if it fails, for example on an unknown type or argument."""
    try:
        return render()
    except Exception:
        return None


def _format_as_call(expectation: Json) -> str:
    return f"{expectation['type']}({_flatten_value(expectation.get('kwargs', {}))})"


def _flatten_value(value: Any) -> Any:
    """Convert a list or a dict to JSON text, so that the HTML renderer does not mistake it for a content block."""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, Mapping | list) else value


def _with_flat_values(outcome: Json) -> dict[str, Any]:
    flat_outcome = dict(outcome)
    if outcome.get("unexpected_percent") is None:  # as for distinct values; the renderer fails on a count without it
        flat_outcome["unexpected_count"] = 0
    if values := outcome.get("partial_unexpected_list"):
        flat_outcome["partial_unexpected_list"] = [_flatten_value(value) for value in values]
    if counts := outcome.get("partial_unexpected_counts"):
        flat_counts = []
        for entry in counts:
            flat_counts.append({key: _flatten_value(value) for key, value in entry.items()})
        flat_outcome["partial_unexpected_counts"] = flat_counts
    return flat_outcome


def _render_sample_rows(outcome: Json) -> str:
    """Render examples of the rows that failed a data quality check as an HTML table, or only their keys if that is all
    there is.

    Great Expectations' own renderers show only the failing values.
    """
    rows = outcome.get("unexpected_rows") or (outcome.get("details") or {}).get("unexpected_rows")
    rows = rows or outcome.get("partial_unexpected_index_list") or ()
    rows = [row for row in rows if isinstance(row, Mapping)]
    names = list(dict.fromkeys(name for row in rows for name in row))
    cells = []
    for row in rows:
        cells.append([markup.render_block(_flatten_value(row.get(name))) for name in names])
    return f"<h6>Sample Rows</h6>{markup.render_table(names, cells)}" if rows else ""
