"""Decide how Great Expectations can evaluate a data quality rule.

The choices are SQL in PostgreSQL, pandas on one batch of rows at a time, or pandas on all rows at once.
"""

from __future__ import annotations

import contextlib
import difflib
import io
from collections.abc import Mapping, Sequence
from typing import Any

from tiering.lifecycle.checkpoints.gx import LOCK, build_expectation, ensure_gx_imported
from tiering.model.text import one_line

PANDAS_ONLY = frozenset(
    f"expect_column_values_to_{name}"
    for name in (
        *("be_dateutil_parseable", "be_decreasing", "be_increasing", "be_json_parseable"),
        *("match_json_schema", "match_strftime_format"),
    )
)
SQL_ONLY = frozenset(
    f"expect_column_values_to_{negation}match_like_pattern{plural}"
    for negation in ("", "not_")
    for plural in ("", "_list")
) | {"unexpected_rows_expectation"}
OTHER_SOURCE = frozenset({"expect_query_results_to_match_comparison", "expect_table_row_count_to_equal_other_table"})

_ACROSS_ROWS = ("to_be_unique", "to_be_increasing", "to_be_decreasing", "z_scores_to_be_less_than", "be_outliers")
_ON_TYPES = ("to_be_of_type", "to_be_in_type_list")
_COLUMN_ARGUMENTS = ("column", "column_A", "column_B")


def needs_pandas(expectation: Mapping[str, Any]) -> bool:
    """Return whether Great Expectations cannot evaluate an expectation in PostgreSQL."""
    return expectation["type"] in PANDAS_ONLY or expectation.get("kwargs", {}).get("condition_parser") == "pandas"


def is_row_wise(expectation: Mapping[str, Any]) -> bool:
    """Return whether an expectation tests each row independently, so that it can be evaluated in separate batches."""
    ensure_gx_imported()
    from great_expectations.expectations.registry import get_expectation_impl

    is_map = bool(getattr(get_expectation_impl(expectation["type"]), "map_metric", None))
    return is_map and not expectation["type"].endswith(_ACROSS_ROWS + _ON_TYPES)


def columns_read(expectations: Sequence[Mapping[str, Any]]) -> frozenset[str] | None:
    """Return the columns that the expectations read, or None if one of them may read any column."""
    names: set[str] = set()
    for expectation in expectations:
        kwargs = expectation.get("kwargs", {})
        columns = [*(kwargs[name] for name in _COLUMN_ARGUMENTS if name in kwargs), *kwargs.get("column_list", ())]
        if not columns or kwargs.get("row_condition") or kwargs.get("column_index") is not None:
            return None
        names.update(columns)
    return frozenset(names)


def find_problems(expectations: Sequence[Mapping[str, Any]], *, has_sql: bool) -> list[str]:
    """Describe each expectation that Great Expectations rejects, or that needs SQL when `has_sql` is false."""
    ensure_gx_imported()
    problems = ((expectation, _find_problem(expectation, has_sql=has_sql)) for expectation in expectations)
    return [f"{expectation['type']}: {problem}" for expectation, problem in problems if problem]


def _find_problem(expectation: Mapping[str, Any], *, has_sql: bool) -> str:
    from great_expectations.exceptions.exceptions import GreatExpectationsError
    from great_expectations.expectations.registry import list_registered_expectation_implementations

    kind = expectation["type"]
    known_types = list_registered_expectation_implementations()
    if kind not in known_types:
        suggestions = difflib.get_close_matches(kind, known_types, 1)
        return "this is an unknown expectation type" + (f" (did you mean {suggestions[0]}?)" if suggestions else "")
    if kind in OTHER_SOURCE:
        return (
            "a data quality check has no second data source to compare with. For a table, use "
            "unexpected_rows_expectation with a query"
        )
    if kind in SQL_ONLY and not has_sql:
        return "this expectation needs SQL, but documents are validated with pandas. Use a regular expression instead"
    if any(isinstance(value, dict) and "$PARAMETER" in value for value in expectation.get("kwargs", {}).values()):
        return "a data quality check has no suite parameters. Write the value in place of $PARAMETER"
    try:
        with LOCK, contextlib.redirect_stdout(io.StringIO()):  # it prints advice, which would corrupt --json
            build_expectation(expectation)
    except (ValueError, TypeError, GreatExpectationsError) as exc:
        messages = [f"{error['loc'][0]}: {error['msg']}" for error in getattr(exc, "errors", list)()]
        return one_line("; ".join(dict.fromkeys(messages)).replace("__root__: ", "") or str(exc))[:400]
    query = expectation.get("kwargs", {}).get("unexpected_rows_query", "{batch}")
    return "" if "{batch}" in query else "the query lacks {batch}, the placeholder for the rows that are being checked"
