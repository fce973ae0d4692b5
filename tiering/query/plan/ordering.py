"""Find the places in a query where DuckDB orders NULLs or compares text differently from PostgreSQL.

The findings are used to warn the user. Nearly every ORDER BY could differ in principle, so most findings cause a
warning only if the fetched rows contain values that would be affected.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tiering.query.plan import nodes
from tiering.query.plan.dialect import DialectDifference
from tiering.query.plan.syntax import Node, walk_tree
from tiering.query.plan.traits import (
    StatementValues,
    Trait,
    function_name,
    list_expressions,
    list_operands,
    list_select_lists,
    string_value,
)

NULL_ORDER = "DESC puts NULLs last in DuckDB, but first in PostgreSQL. Write `DESC NULLS FIRST` or `DESC NULLS LAST`."
TEXT_ORDER = "DuckDB compares text by code point, so 'Z' comes before 'a'. PostgreSQL uses the collation {}."
TEXT_EQUALITY = "DuckDB compares {} byte by byte, but its collation, {}, treats some different texts as equal."
ASCII_CASE = "DuckDB changes the case of letters such as É. With the collation {}, PostgreSQL leaves them unchanged."

DEFAULT_COLLATION = ""
"""The key for the database's default collation in a mapping from column names to collations."""

_EQUALITIES = re.compile(r"COMPARE_((NOT)?EQUAL|(NOT_)?IN|(NOT_)?DISTINCT_FROM)")
_ORDER_FUNCTIONS = re.compile(r"min|max|greatest|least|median|mode|quantile_disc|(list|array)_(sort|min|max)")
_ORDER_BY_SECOND = re.compile(r"arg_?(min|max)|(min|max)_by")
_CASE_FUNCTIONS = re.compile(r"upper|lower|!?~~\*")
_CASED_LETTERS = "[\u00c0-\u024f\u0370-\u058f\u1e00-\u1fff]"
"""The Latin, Greek, Cyrillic and Armenian letters outside ASCII."""


@dataclass(frozen=True, slots=True)
class Collation:
    """A PostgreSQL collation. `name` can be used in a COLLATE clause, and `locale` is shown in warnings."""

    name: str
    locale: str
    is_bytewise: bool
    is_deterministic: bool
    has_only_ascii_case: bool


def find_order_differences(
    select: Node, values: StatementValues, collations: Mapping[str, Sequence[Collation]]
) -> Iterator[DialectDifference]:
    """Yield the places where DuckDB may sort NULLs or compare text differently from PostgreSQL.

    `collations` maps the names of the tables' text columns to their collations.
    """
    for order, keys in _list_sort_keys(select):
        if order["type"] == "DESCENDING" and order["null_order"].replace("_", " ") == "ORDER DEFAULT":
            yield from _check_nulls(keys, values)
        yield from _check_text_order(keys, values, collations)
    for node in list_expressions(select):
        operands = list_operands(node)
        name = function_name(node)
        comparison = node["comparison_type"] if node.get("subquery_type") == "ANY" else node["type"]
        if (comparison.startswith("COMPARE_") and not _EQUALITIES.fullmatch(comparison)) or (
            _ORDER_FUNCTIONS.fullmatch(name)
        ):
            yield from _check_text_order(operands, values, collations)
        elif _ORDER_BY_SECOND.fullmatch(name):
            yield from _check_text_order(operands[1:2], values, collations)
        elif _CASE_FUNCTIONS.fullmatch(name):
            yield from _check_case(operands, values, collations)
        for column in values.of(node).columns if node["class"] == "COLUMN_REF" else ():
            for collation in collations.get(column.name, ()):
                if not collation.is_deterministic:
                    yield DialectDifference(TEXT_EQUALITY.format(column.name, collation.name))


def _list_sort_keys(select: Node) -> Iterator[tuple[Node, list[Node]]]:
    """Yield each ORDER BY item of a statement, together with the expressions that the item refers to.

    This includes the ORDER BY clauses of window functions and aggregates.
    """
    for node in walk_tree(select):
        for order in (*node.get("arg_orders", ()), *node.get("order_bys", {}).get("orders", ())):
            yield order, [order["expression"]]
        for order in node["orders"] if node.get("class") == "WINDOW" else ():
            yield order, [order["expression"]]
        for modifier in node.get("modifiers", ()):
            for order in modifier.get("orders", ()):
                for keys in _resolve_sort_key(order["expression"], node):
                    yield order, keys


def _resolve_sort_key(key: Node, query: Node) -> list[list[Node]]:
    """Return the select list expressions that an ORDER BY key refers to by alias, by position or with ALL.

    The result has one list for each sorted column. For a UNION, that list has the column's expression from each branch.
    """
    position = nodes.select_position(key)
    if not position and key["class"] != "STAR":
        name = ".".join(key.get("column_names", ())).lower()
        return [[item for item in query.get("select_list", ()) if name and item["alias"].lower() == name] or [key]]
    select_lists = list_select_lists(query)
    if stars := [item for items in select_lists for item in items[:position] if item["class"] == "STAR"]:
        return [stars, *([item] for items in select_lists for item in items[:position])]
    columns = [list(column) for column in zip(*select_lists, strict=False)]
    return columns[position - 1 : position] if position else columns


def _check_nulls(keys: Sequence[Node], values: StatementValues) -> Iterator[DialectDifference]:
    sorted_values = values.unite(keys)
    if Trait.NEW_NULL in sorted_values.traits:
        yield DialectDifference(NULL_ORDER)
    elif names := frozenset(column.name for column in sorted_values.columns if column.nullable):
        yield DialectDifference(NULL_ORDER, columns=names, needs_null=True)


def _check_text_order(
    operands: Sequence[Node], values: StatementValues, collations: Mapping[str, Sequence[Collation]]
) -> Iterator[DialectDifference]:
    if not operands or any(operand["class"] == "COLLATE" for operand in operands):
        return
    compared = values.unite(operands)
    has_only_literals = all(Trait.LITERAL in values.of(operand).traits for operand in operands)
    if Trait.TEXT not in compared.traits and not has_only_literals:
        return
    others = values.unite(operand for operand in operands if operand["class"] != "CONSTANT")
    names = frozenset(column.name for column in compared.columns if column.name in collations)
    are_stored = bool(names) and not others.traits & (Trait.COMPUTED | Trait.LITERAL)
    constants = tuple(filter(None, map(string_value, operands)))
    for collation in _list_collations(names, collations):
        if not collation.is_bytewise:
            warning = TEXT_ORDER.format(collation.locale)
            if are_stored:
                yield DialectDifference(warning, columns=names, collation=collation.name, constants=constants)
            else:
                yield DialectDifference(warning)


def _check_case(
    operands: Sequence[Node], values: StatementValues, collations: Mapping[str, Sequence[Collation]]
) -> Iterator[DialectDifference]:
    names = frozenset(column.name for column in values.unite(operands).columns if column.name in collations)
    for collation in _list_collations(names, collations):
        if collation.has_only_ascii_case:
            warning = ASCII_CASE.format(collation.locale)
            if any(re.search(_CASED_LETTERS, string_value(operand)) for operand in operands):
                yield DialectDifference(warning)
            elif names:
                yield DialectDifference(warning, _CASED_LETTERS, names)


def _list_collations(names: frozenset[str], collations: Mapping[str, Sequence[Collation]]) -> list[Collation]:
    """List the collations of the columns `names`, or the database's default collation if `names` is empty."""
    return [collation for name in sorted(names) or [DEFAULT_COLLATION] for collation in collations[name]]
