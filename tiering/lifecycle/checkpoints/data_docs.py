"""Render validation results and suites as the sections of Data Docs pages, with Great Expectations' renderers.

The renderers describe each expectation and its result as content blocks, and markup.py writes those as HTML. Each
expectation is rendered alone, so that one which Great Expectations cannot render does not cost the page. Great
Expectations is imported on the first call.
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
    """The expectations about one column, or about the table. `title` is text, and `body` is HTML."""

    title: str
    body: str
    failures: int = 0


def render_overview(validation: Json) -> str:
    """Render a result's statistics and the information about its run."""
    gx.prepare()
    from great_expectations.core import ExpectationSuiteValidationResult
    from great_expectations.render.renderer.page_renderer import ValidationResultsPageRenderer

    empty = ExpectationSuiteValidationResult(
        validation["success"],
        [],
        str(validation.get("suite_name", "")),
        statistics=validation.get("statistics") or {},
        meta=dict(validation["meta"]),
    )
    overview = ValidationResultsPageRenderer().render(empty).to_json_dict()["sections"][0]
    return markup.write(overview["content_blocks"][1:])  # the first block links to files of a static site


def render_results(results: Iterable[Json]) -> list[PageSection]:
    """Render the results of expectations as a table for each column."""
    gx.prepare()
    heads = ("Status", "Expectation", "Observed Value")
    return [
        PageSection(
            title, markup.table(heads, map(_result_row, group), "results"), sum(not r["success"] for r in group)
        )
        for title, group in _by_column(results, lambda result: result["expectation_config"])
    ]


def render_expectations(expectations: Iterable[Json]) -> list[PageSection]:
    """Render the expectations of a suite as a list for each column."""
    gx.prepare()
    return [
        PageSection(title, f"<ul>{''.join(f'<li>{_expectation(one)}</li>' for one in group)}</ul>")
        for title, group in _by_column(expectations, lambda expectation: expectation)
    ]


def _by_column(items: Iterable[Json], config_of: Callable[[Json], Json]) -> list[tuple[str, list[Json]]]:
    groups: dict[str, list[Json]] = {}
    for item in items:
        groups.setdefault(str(config_of(item).get("kwargs", {}).get("column", "")), []).append(item)
    return [(column or TABLE_LEVEL, groups[column]) for column in sorted(groups)]


def _configuration(expectation: Json) -> Any:
    from great_expectations.expectations.expectation_configuration import ExpectationConfiguration

    given = {key: expectation[key] for key in ("notes", "description") if expectation.get(key)}
    return ExpectationConfiguration(expectation["type"], dict(expectation.get("kwargs", {})), **given)


def _expectation(expectation: Json) -> str:
    from great_expectations.render.renderer.content_block import bullet_list_content_block as lists

    def render() -> Any:
        renderer = lists.ExpectationSuiteBulletListContentBlockRenderer
        items = _json(renderer.render([_configuration(expectation)], include_column_name=False))["bullet_list"]
        return items[:-1]  # the last one is a horizontal line

    return markup.write(_rendered(render) or _call(expectation)) + _rule(expectation)


def _rule(expectation: Json) -> str:
    """Render what the renderers leave out: the severity, and the name that messages give the expectation."""
    meta, severity = expectation.get("meta") or {}, expectation.get("severity") or "critical"
    badge = f' <span class="badge badge-warning">{markup.text(severity)}</span>' if severity != "critical" else ""
    named = ": ".join(str(meta[key]) for key in ("rule", "description") if meta.get(key))
    return badge + (f'<p class="text-muted">{markup.text(named)}</p>' if named else "")


def _json(block: Any) -> Any:
    return block.to_json_dict()


def _result_row(result: Json) -> Sequence[str]:
    from great_expectations.core import ExpectationValidationResult
    from great_expectations.render.renderer.content_block import validation_results_table_content_block as tables

    config, found = result["expectation_config"], result["result"]

    def render() -> Any:
        one = ExpectationValidationResult(
            result["success"], _configuration(config), _with_flat_values(found), {}, result["exception_info"]
        )
        table = tables.ValidationResultsTableContentBlockRenderer.render([one], include_column_name=False)
        status, expectation, observed, *_ = _json(table)["table"][0]
        return status, expectation, observed

    plain = _call(config), result["exception_info"].get("exception_message") or _flat(found)
    status, expectation, observed = _rendered(render) or ("passed" if result["success"] else "failed", *plain)
    statement, *findings = expectation if isinstance(expectation, list) else [expectation]
    middle = markup.write(statement) + _rule(config) + markup.write(findings) + _sample_rows(found)
    return markup.write(status), middle, markup.write(observed)


def _rendered(render: Callable[[], Any]) -> Any:
    """Return what a renderer makes; None if it fails, as it does for a type or arguments that it does not know."""
    try:
        return render()
    except Exception:
        return None


def _call(expectation: Json) -> str:
    return f"{expectation['type']}({_flat(expectation.get('kwargs', {}))})"


def _flat(value: Any) -> Any:
    """Turn a list or an object into JSON text, which cannot be mistaken for a content block."""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, Mapping | list) else value


def _with_flat_values(found: Json) -> dict[str, Any]:
    flat = dict(found)
    if found.get("unexpected_percent") is None:  # as for distinct values; the renderer fails on a count without it
        flat["unexpected_count"] = 0
    if values := found.get("partial_unexpected_list"):
        flat["partial_unexpected_list"] = [_flat(value) for value in values]
    if counts := found.get("partial_unexpected_counts"):
        flat["partial_unexpected_counts"] = [{key: _flat(value) for key, value in one.items()} for one in counts]
    return flat


def _sample_rows(found: Json) -> str:
    """Render the sample rows, or else their keys. The renderers show only the unexpected values."""
    rows = found.get("unexpected_rows") or (found.get("details") or {}).get("unexpected_rows")
    rows = rows or found.get("partial_unexpected_index_list") or ()
    rows = [row for row in rows if isinstance(row, Mapping)]
    names = list(dict.fromkeys(name for row in rows for name in row))
    cells = ([markup.write(_flat(row.get(name))) for name in names] for row in rows)
    return f"<h6>Sample Rows</h6>{markup.table(names, cells)}" if rows else ""
