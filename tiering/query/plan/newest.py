"""Recognise SELECTs that need only a dataset's newest rows: `max(time)`, and `ORDER BY time DESC LIMIT n`.

If n rows after some time satisfy the WHERE clause, older rows need not be fetched. cutoffs.py counts those rows before
the statement runs, so the WHERE clause must be deterministic. For any SQL that this module does not recognise, all rows
are fetched.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.query.plan import nodes
from tiering.query.plan.references import find_table_references
from tiering.query.plan.syntax import Node, TableUse, is_constant, split_comparison, walk_tree

_SCALAR_CLASSES = ("CONSTANT", "CAST", "COMPARISON", "CONJUNCTION", "OPERATOR", "CASE", "BETWEEN")
_SCALAR_FUNCTIONS = (
    "+", "-", "*", "/", "//", "%", "||", "~~", "!~~", "~~*", "!~~*", "abs", "round", "lower", "upper", "length",
    "starts_with", "contains", "date_trunc", "date_part", "timezone", "strftime", "epoch", "to_timestamp",
)  # fmt: skip
UNNESTING_FUNCTIONS = ("unnest", "unlist", "generate_subscripts", "regexp_split_to_table")
"""DuckDB's set-returning functions. With one of these in the select list, an input row may produce no output row."""


@dataclass(frozen=True, slots=True)
class NewestRows:
    """Records that one SELECT in a query needs only its `count` newest matching rows.

    `times` is the syntax tree of a SELECT that returns the time of each matching row.
    """

    times: Node
    count: int


@dataclass(frozen=True, slots=True)
class NewestNeed:
    """Describes how many of a dataset's newest rows a statement needs, so that older rows need not be fetched.

    `parts` has an entry for each SELECT such as `ORDER BY time DESC LIMIT n`. If the statement also reads the dataset
    in other ways, it additionally needs all rows from the time `others_begin` onwards.
    """

    parts: tuple[NewestRows, ...]
    others_begin: datetime | None


def find_newest_need(
    statement: Node, uses: Sequence[TableUse], begins: Sequence[datetime], time: str, text_columns: Collection[str]
) -> NewestNeed | None:
    """Find the parts of a statement that need only a dataset's newest rows. Return None if there are none.

    Args:
        statement: The syntax tree of the whole SELECT.
        uses: Every reference to the dataset in the statement.
        begins: For each reference, the earliest time that its filters accept.
        time: The name of the time column.
        text_columns: The columns of non-text types whose values DuckDB receives as text.
    """
    counts = [_count_newest_rows(use, time, text_columns) for use in uses]
    if not any(counts):
        return None
    table_ids = set(map(id, find_table_references(statement)))
    if any(id(use.table) not in table_ids for use in uses):  # a CTE has the dataset's name
        return None
    parts = []
    maximum_ids = set()
    for use, count in zip(uses, counts, strict=True):
        if count and use.select:
            column = nodes.column(use.alias, use.names[use.columns.index(time)])
            times = use.select | {"select_list": [column], "modifiers": [], "cte_map": {"map": []}}
            parts.append(NewestRows(times, count))
            if _is_maximum(use.select["select_list"][0], use, time):
                maximum_ids.add(id(use.select))
    other_begins = [
        begin
        for use, count, begin in zip(uses, counts, begins, strict=True)
        if not count and not _follows_maximum(use, time, maximum_ids)
    ]
    return NewestNeed(tuple(parts), min(other_begins, default=None))


def _count_newest_rows(use: TableUse, time: str, text_columns: Collection[str]) -> int:
    """Return how many of the newest matching rows determine a SELECT's result, or 0 if it may need all rows."""
    select = use.select
    if select is None or select["from_table"] is not use.table or select["aggregate_handling"] != "STANDARD_HANDLING":
        return 0
    if any(select[clause] for clause in ("group_expressions", "group_sets", "having", "qualify")):
        return 0
    count = 1 if _selects_maximum(select, use, time) else _read_limit(select, use, time)
    return count if count and all(_is_repeatable(test, use, time, text_columns) for test in use.conditions) else 0


def _selects_maximum(select: Node, use: TableUse, time: str) -> bool:
    """Return whether the only use that a SELECT makes of the table's rows is to compute `max(time)`."""
    expressions = _list_expressions([select["select_list"], select["modifiers"]])
    maximums = [node for node in expressions if _is_maximum(node, use, time)]
    inner_ids = set(map(id, walk_tree(maximums)))
    return bool(maximums) and all(id(node) in inner_ids or _is_scalar(node, with_now=True) for node in expressions)


def _is_maximum(node: Node, use: TableUse, time: str) -> bool:
    if node["class"] != "FUNCTION" or node["function_name"] != "max" or len(node["children"]) != 1:
        return False
    has_clauses = node["schema"] or node["filter"] or node["export_state"] or node["order_bys"]["orders"]
    return not has_clauses and use.column_of(node["children"][0]) == time


def _read_limit(select: Node, use: TableUse, time: str) -> int:
    """Return LIMIT plus OFFSET of a SELECT with `ORDER BY time DESC LIMIT n`, or 0 for any other SELECT.

    Each input row must produce exactly one result row.
    """
    if [modifier["type"] for modifier in select["modifiers"]] != ["ORDER_MODIFIER", "LIMIT_MODIFIER"]:
        return 0
    order, limit = select["modifiers"]
    key = order["orders"][0]
    if key["type"] != "DESCENDING" or key["null_order"].replace("_", " ") not in ("ORDER DEFAULT", "NULLS LAST"):
        return 0
    for node in _list_expressions([select["select_list"], order]):
        if node["class"] == "WINDOW" or node.get("function_name", "").lower() in UNNESTING_FUNCTIONS:
            return 0
        if node["class"] == "STAR" and not _is_plain_star(node, use):
            return 0
    if any(use.column_of(node) != time for node in _resolve_sort_key(key["expression"], select["select_list"])):
        return 0
    numbers = [limit["limit"], limit["offset"] or nodes.integer(0)]
    if not all(node and node["class"] == "CONSTANT" and node["value"]["type"]["id"] == "INTEGER" for node in numbers):
        return 0
    return sum(max(0, int(node["value"]["value"])) for node in numbers)


def _is_plain_star(star: Node, use: TableUse) -> bool:
    """Return whether a `*` in a select list returns the table's columns as they are, without REPLACE or RENAME."""
    has_clauses = any(star[clause] for clause in ("alias", "columns", "replace_list", "rename_list"))
    return not has_clauses and star["relation_name"].lower() in ("", use.alias)


def _resolve_sort_key(key: Node, items: Sequence[Node]) -> list[Node]:
    """List the expressions that an ORDER BY key may refer to. Select list positions and aliases take precedence."""
    position = nodes.select_position(key)
    if position and 0 < position <= len(items):
        has_star = any(node["class"] == "STAR" for node in _list_expressions(list(items[:position])))
        return [key if has_star else items[position - 1]]
    name = ".".join(key.get("column_names", ())).lower()
    namesakes = [item for item in items if (item["alias"] or item.get("column_names", [""])[-1]).lower() == name]
    if not name or not namesakes:
        return [key]
    has_star = any(node["class"] == "STAR" for node in _list_expressions(list(items)))
    return [key, *namesakes] if has_star else namesakes


def _is_repeatable(condition: Node, use: TableUse, time: str, text_columns: Collection[str]) -> bool:
    """Return whether a WHERE condition can be evaluated in advance, to count the rows that the query will match.

    For example, a condition that calls `random()` cannot.
    """
    comparisons = list(split_comparison(condition))
    if condition["type"] != "COMPARE_BETWEEN":
        for operand, operator, values in comparisons:
            column = use.column_of(operand)
            # As now() advances, an upper bound loses no row, and a lower bound loses the older rows first.
            if column == time and operator != "=" and _is_clock(values[0], use):
                return True
            # The statement compares these as values of their type, which are equal if their texts are.
            if column in text_columns and operator == "=" and all(map(_is_string, values)):
                return True
    for node in _list_expressions(condition):
        if node["class"] == "COLUMN_REF":
            if use.column_of(node) in (None, *text_columns):
                return False
        elif node["class"] == "CONSTANT" and node["value"]["type"]["id"] == "DOUBLE":
            return False  # DuckDB writes 1e-1 back as 0.1, which a `real` is compared with in another way
        elif not _is_scalar(node):
            return False
    return True


def _is_clock(value: Node, use: TableUse) -> bool:
    """Return whether an expression is a constant or is based on the current time, so that it never decreases.

    `current_date` could also be a column name, so it is accepted only if one of `use.filters` already uses it as a
    value.
    """
    if any(column_filter.values[0] is value for column_filter in use.filters):
        return True
    return is_constant(value, with_now=True) and all(node["class"] != "COLUMN_REF" for node in _list_expressions(value))


def _follows_maximum(use: TableUse, time: str, maximum_ids: Collection[int]) -> bool:
    """Return whether a table reference is filtered by a condition such as `time = (SELECT max(time) …)`.

    The subquery's `id()` must be in `maximum_ids`.
    """
    for condition in use.conditions:
        for operand, operator, values in split_comparison(condition):
            if use.column_of(operand) != time or operator not in ("=", ">", ">=") or len(values) > 1:
                continue
            if values[0].get("subquery_type") == "SCALAR" and id(values[0]["subquery"]["node"]) in maximum_ids:
                return True
    return False


def _is_scalar(node: Node, with_now: bool = False) -> bool:
    if node.get("schema", "") not in ("", "main"):  # `name.lower()` has a column there
        return False
    is_listed = node["class"] in _SCALAR_CLASSES or node.get("function_name") in _SCALAR_FUNCTIONS
    return is_listed or is_constant(node, with_now)


def _is_string(node: Node) -> bool:
    return bool(node["class"] == "CONSTANT" and node["value"]["type"]["id"] == "VARCHAR")


def _list_expressions(part: object) -> list[Node]:
    return [node for node in walk_tree(part) if "class" in node]
