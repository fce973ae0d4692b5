"""Derive a statement's row filters from PostgreSQL's EXPLAIN output, so that Tiering need not parse the SQL.

The filters come from the plan's index conditions, which are AND-ed comparisons of a column with a non-volatile value.
An unrecognised condition is ignored. That only loads extra rows, because PostgreSQL still evaluates the whole
statement.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

Bounds = dict[tuple[str, str], tuple[Any, ...]]
"""Maps (column, operator) to a filter's values: the accepted values for `=`, or otherwise a single limit."""

_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|[()]| AND """)
_COMPARISON = re.compile(
    r'\(\(?(?P<column>\w+|(?:"[^"]*")+)(?:\)::text)? (?P<operator>= ANY|[<>]=?|=) (?P<value>.+)\)', re.DOTALL
)
_NOT_CONSTANT = re.compile(r"\$\d|InitPlan|SubPlan|statement_timestamp|[a-z_\"]\d*\.[a-z_\"]")


@dataclass(frozen=True, slots=True)
class Comparison:
    """A condition from a PostgreSQL plan, in the form `column operator ANY (array)`. `array` is a SQL expression."""

    column: str
    operator: str
    array: str


@dataclass(frozen=True, slots=True)
class PlannedScan:
    """One table scan in a PostgreSQL plan, with its index conditions.

    `is_repeated` is true if the scan is in a subquery that may run once for each outer row.
    """

    comparisons: tuple[Comparison, ...]
    is_repeated: bool


def find_scans(node: Mapping[str, Any], table: str, is_repeated: bool = False) -> Iterator[PlannedScan]:
    """Yield every scan of `table` in a plan from PostgreSQL's `EXPLAIN (FORMAT JSON)`."""
    is_repeated = is_repeated or node.get("Parent Relationship") == "SubPlan"
    if node.get("Relation Name") == table:
        yield PlannedScan(tuple(_parse_comparisons(node.get("Index Cond", ""))), is_repeated)
    for child in node.get("Plans", ()):
        yield from find_scans(child, table, is_repeated)


def _parse_comparisons(condition: str) -> Iterator[Comparison]:
    for conjunct in _split_conjunction(condition):
        match = _COMPARISON.fullmatch(conjunct)
        if not match or _NOT_CONSTANT.search(re.sub("'[^']*'", "", match["value"])):
            continue
        column = match["column"].removeprefix('"').removesuffix('"').replace('""', '"')
        if match["operator"] == "= ANY":
            yield Comparison(column, "=", match["value"])
        elif not match["value"].startswith("ANY "):
            yield Comparison(column, match["operator"], f"ARRAY[{match['value']}]")


def _split_conjunction(condition: str) -> list[str]:
    """Split a condition from EXPLAIN, such as `((a) AND (b))`, into `(a)` and `(b)`.

    This relies on PostgreSQL putting every operation in parentheses.
    """
    conjuncts = []
    depth = 0
    begin = 1
    for token in _TOKEN.finditer(condition):
        depth += {"(": 1, ")": -1}.get(token[0], 0)
        if token[0] == " AND " and depth == 1:
            conjuncts.append(condition[begin : token.start()])
            begin = token.end()
    return [*conjuncts, condition[begin:-1]] if conjuncts else [condition]


def narrow_bounds(bounds: Bounds, column: str, operator: str, values: tuple[Any, ...]) -> None:
    """Add the filter `column operator values` to `bounds`, unless `bounds` already has a stricter one."""
    earlier = bounds.get((column, operator), values)
    if operator == "=":
        bounds[column, operator] = min(earlier, values, key=len)
    elif operator == ">=":
        bounds[column, operator] = max(earlier, values)
    else:
        bounds[column, operator] = min(earlier, values)


def enclose_bounds(scans: Sequence[Bounds]) -> Bounds:
    """Merge the filters of several scans of one table, so that the result keeps every row that any scan needs."""
    enclosing: Bounds = {}
    for column, operator in scans[0]:
        if not all((column, operator) in bounds for bounds in scans):
            continue
        values = sorted({value for bounds in scans for value in bounds[column, operator]})
        if operator == "=":
            enclosing[column, operator] = tuple(values)
        elif operator == ">=":
            enclosing[column, operator] = (values[0],)
        else:
            enclosing[column, operator] = (values[-1],)
    return enclosing
