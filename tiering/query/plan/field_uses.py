"""Find the fields of documents for which a statement relies on SQL's meaning, where MongoDB's can differ."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from typing import Any

from tiering.model import EXACT_COLUMN
from tiering.query.plan import nodes
from tiering.query.plan.syntax import Node, walk_tree
from tiering.query.plan.traits import string_value

_ANY_COLUMN = "*"
_EXTRACTIONS = re.compile(r"->>?|json_(extract.*|exists|type|value)")
_NULL_TESTS = ("OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL")
_READS_ALL_COLUMNS = ("STAR", "POSITIONAL_REFERENCE", "NATURAL", "PIVOT")


def list_typed_fields(select: Node, names: Collection[str]) -> frozenset[str]:
    """Return those of a statement's fields `names` whose values it takes only from their typed columns.

    A statement that tests `_exact` for NULL, or reads a field from it, has decided what to do with the values in there.
    One that uses `_exact` in another way has decided that for the fields which it only shows.
    """
    if any(map(_tests_exact, walk_tree(select))):
        return frozenset()
    unshown = _without_shown_columns(select)
    if EXACT_COLUMN in _iter_used_names(select, lambda node: bool(_extracted_name(node))):
        names = _select_used(unshown, names, lambda _: False)
    return frozenset(names) - set(map(_extracted_name, walk_tree(select)))


def _tests_exact(node: Node) -> bool:
    if node.get("type") not in _NULL_TESTS:
        return False
    return bool(node["children"][0].get("column_names", [""])[-1].lower() == EXACT_COLUMN)


def list_compared_texts(select: Node, names: Collection[str]) -> frozenset[str]:
    """Return those of a statement's text fields `names` that it may compare, sort or group without a COLLATE."""
    return _select_used(_without_shown_columns(select), names, _needs_no_collation)


def _select_used(select: Node, names: Collection[str], is_skipped: Callable[[Node], bool]) -> frozenset[str]:
    used_names = set(_iter_used_names(select, is_skipped))
    return frozenset(name for name in names if used_names & {name.lower(), _ANY_COLUMN})


def _iter_used_names(select: Node, is_skipped: Callable[[Node], bool]) -> Iterator[str]:
    """Yield the column names in a statement, in lower case, and _ANY_COLUMN where it can use one without naming it."""
    pending: list[Any] = [select]
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += part
        elif isinstance(part, dict) and part.get("class") != "CONSTANT" and not is_skipped(part):
            yield from map(str.lower, (*part.get("column_names", ()), *part.get("using_columns", ())))
            is_renamed = part.get("type") == "BASE_TABLE" and part["column_name_alias"]
            if is_renamed or part.get("type") in _READS_ALL_COLUMNS or part.get("ref_type") in _READS_ALL_COLUMNS:
                yield _ANY_COLUMN
            pending += part.values()


def _without_shown_columns(select: Node) -> Node:
    """Return a statement without the plain columns of its result that nothing else in it refers to."""
    if select["type"] != "SELECT_NODE" or select["group_expressions"]:
        return select
    modifiers = select["modifiers"]
    orders = [order["expression"] for modifier in modifiers for order in modifier.get("orders", ())]
    is_distinct = any(modifier["type"] == "DISTINCT_MODIFIER" for modifier in modifiers)
    if is_distinct or select["aggregate_handling"] != "STANDARD_HANDLING":
        return select
    positions = set(filter(None, map(nodes.select_position, orders)))
    used_names = set(_iter_used_names(select, lambda _: False))
    items = []
    for position, item in enumerate(select["select_list"], start=1):
        if item["class"] == "STAR":
            is_shown = not (item["replace_list"] or item.get("rename_list") or item["expr"])
            if max(positions, default=0) >= position:
                return select
        else:
            is_shown = item["class"] == "COLUMN_REF" and item["alias"].lower() not in used_names
        if position in positions or not is_shown:
            items.append(item)
    return select | {"select_list": items}


def _extracted_name(node: Node) -> str:
    """Return the field in an expression such as `_exact ->> 'total'`, or "" for any other node."""
    operands = []
    if node.get("class") == "LAMBDA":  # the operator `->`
        operands = [node["lhs"], node["expr"]]
    elif _EXTRACTIONS.fullmatch(node.get("function_name", "")):
        operands = node["children"]
    if len(operands) != 2 or operands[0].get("column_names", [""])[-1].lower() != EXACT_COLUMN:
        return ""
    return string_value(operands[1]).lstrip("$./").strip('"')


def _needs_no_collation(node: Node) -> bool:
    """Return whether an expression says how it compares texts, or compares none."""
    if node.get("class") == "COLLATE" or node.get("show_type") == "DESCRIBE":
        return True
    if node.get("class") == "CAST":
        return node["cast_type"]["id"] in ("INTEGER", "BIGINT", "DOUBLE", "DECIMAL") and _is_field(node["child"])
    if node.get("type") in _NULL_TESTS or (node.get("function_name") == "count" and not node["distinct"]):
        return not node.get("filter") and all(map(_is_field, node["children"]))
    if node.get("class") == "COMPARISON":
        operands = (node["left"], node["right"])
        return any(map(_is_field, operands)) and any(map(_decides_comparison, operands))
    return False


def _is_field(node: Node) -> bool:
    """Return whether an expression is a column, or a member of a JSON column."""
    if node["class"] == "LAMBDA":
        return _is_field(node["lhs"])
    if _EXTRACTIONS.fullmatch(node.get("function_name", "")):
        return all(map(_is_field, node["children"][:1]))
    return bool(node["class"] == "COLUMN_REF")


def _decides_comparison(operand: Node) -> bool:
    is_text = operand["class"] != "CONSTANT" or operand["value"]["type"]["id"] == "VARCHAR"
    return not is_text or operand["class"] == "COLLATE"
