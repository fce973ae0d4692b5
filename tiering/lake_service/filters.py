"""Turn simple conditions from the user's query (hints) into filters that skip Parquet files and rows on S3.

A hint is ignored unless DuckDB and PostgreSQL compare its values in the same way.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from uuid import UUID

from tiering.lake_service.plan.hints import Hint
from tiering.lake_service.plan.statements import ListedFile
from tiering.model import Column, Dataset, Kind
from tiering.model.table_time import time_axis
from tiering.query import BoundFilter, DatasetScan, may_match, quote_identifier, quote_literal
from tiering.stores.postgres.slices import has_plain_equality

_TIME_KINDS = (Kind.TIMESTAMPTZ, Kind.TIMESTAMP, Kind.DATE)
_MICROSECOND = timedelta(microseconds=1)


def bind_hints(dataset: Dataset, hints: Sequence[Hint], columns: Mapping[int, Column]) -> list[BoundFilter]:
    """Convert a query's simple conditions to filters, parsing each value as its column's type. Unusable ones are
    dropped.
    """
    filters = []
    for hint in hints:
        with suppress(ValueError, OverflowError):  # such as `infinity`, or a year BC
            column = columns[hint.field_id]
            for operator, values in _list_comparisons(dataset, hint, column):
                filters.append(BoundFilter(column.name, operator, values))
    return filters


def bind_lookup(dataset: Dataset, hint: Hint, column: Column) -> BoundFilter | None:
    """Return a filter with every value that can meet an equality, or None if the hint is not one."""
    if hint.operator != "=" or column.name == dataset.time_column:
        return None
    filters = bind_hints(dataset, [hint], {hint.field_id: column})
    if len(filters) == 1:
        return filters[0]
    if filters and column.pg_type == "text":  # a comparison with char(n) would cast the constant, not the column
        return BoundFilter(column.name, "=", hint.texts)
    if filters and (length := re.fullmatch(r"character varying\((\d{1,3})\)", column.pg_type)):
        text = hint.texts[0].rstrip(" ")
        return BoundFilter(column.name, "=", tuple(map(text.ljust, range(len(text), int(length[1]) + 1))))
    return None


def _list_comparisons(dataset: Dataset, hint: Hint, column: Column) -> list[tuple[str, tuple[object, ...]]]:
    if column.name == dataset.time_column and column.kind in _TIME_KINDS:
        times = tuple(map(_parse_time, hint.texts))
        if hint.operator == "<":  # so that the unit that begins at this time is not read
            return [("<=", (times[0] - _MICROSECOND,))]
        return [(hint.operator, times)]
    if not has_plain_equality(column):
        return []
    if column.kind in (Kind.INT2, Kind.INT4, Kind.INT8):
        return [(hint.operator, tuple(map(int, hint.texts)))]
    if hint.operator != "=":
        return []
    if column.kind is Kind.UUID:
        return [("=", tuple(str(UUID(text)) for text in hint.texts))]
    if len(hint.texts) > 1:
        return [("=", hint.texts)]
    # postgres_fdw leaves out the type of a single constant. It may be char(n), whose `=` ignores trailing spaces.
    text = hint.texts[0].rstrip(" ")
    return [(">=", (text,)), ("<", (f"{text}!",))]


def _parse_time(text: str) -> datetime:
    at = datetime.fromisoformat(text)
    return at.astimezone(UTC) if at.tzinfo else at.replace(tzinfo=UTC)


def skip_by_time(scan: DatasetScan, files: Sequence[ListedFile]) -> tuple[ListedFile, ...]:
    """Return only those Parquet files whose time range overlaps the query's conditions on the time column."""
    for bound in scan.bounds:
        if bound.column == scan.dataset.time_column and bound.operator == "=":
            times = sorted(filter(None, map(time_axis(scan.dataset).position_of, bound.values)))
            files = [file for file in files if may_match("=", times, (file.begin, file.end - _MICROSECOND))]
    return tuple(file for file in files if scan.overlaps(file.begin, file.end))


def filter_condition(bound: BoundFilter, column: Column) -> str:
    """Format a column filter as a SQL condition for DuckDB."""
    literals = []
    for value in bound.values:
        if isinstance(value, datetime):
            literals.append(f"{'TIMESTAMPTZ' if column.kind is Kind.TIMESTAMPTZ else 'TIMESTAMP'} '{value}'")
        else:
            literals.append(quote_literal(value) if isinstance(value, str) else str(value))
    operator = "IN" if len(literals) > 1 else bound.operator
    return f"{quote_identifier(column.name)} {operator} ({', '.join(literals)})"
