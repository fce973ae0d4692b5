"""Rewrite a SELECT so that it uses the value of a number in an `_id` or a `json` field, instead of its stored text.

The columns are tracked through aliases, subqueries and CTEs by plan/rewrite.py. `->` keeps the stored text of a
member, so a path may still end in `$numberInt`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import override

from tiering.query.numbers.constants import IdConstants, classify_constants, is_number_text, stored_text
from tiering.query.plan import nodes
from tiering.query.plan.nodes import NameScope, TextOrigin
from tiering.query.plan.rewrite import MacroPurpose, OperandRewriter, StatementRewriter, common_origin
from tiering.query.plan.syntax import BadQuery, Node, walk_tree
from tiering.query.plan.traits import string_value

ID = "_id"
JSON = "json"
_MEMBER_TEXT = "text"
"""The result of `->>`. It compares as text, but may be an object from which more is extracted."""

_EXTRACT_JSON = ("json_extract", "json_extract_path")
_EXTRACT_TEXT = ("->>", "json_extract_string", "json_extract_path_text")
_JSON_FUNCTIONS = re.compile(r"->>|json_(extract.*|each|tree|value|contains|transform.*)|from_json.*")
_ORDERING_FUNCTIONS = re.compile(r"greatest|least|median|min|max|(approx_|reservoir_)?quantile.*|percentile.*")
_RANGES = re.compile(r"COMPARE_((LESS|GREATER)THAN.*|BETWEEN)")
_WRAPPER = re.compile(r"number(Int|Long|Double|Decimal)")


@dataclass(slots=True)
class NumberOperands(OperandRewriter):
    """Wraps the operands of comparisons in the macros of macros.py, and collects what those must know and check.

    The attributes that end in `columns` are sets of (dataset, column).

    Attributes:
        lists: The name of the macro for each comparison of `_id` columns with a list of constants.
        joined_columns: The `_id`s that are compared with other columns or with expressions.
        ranged_columns: The `_id`s that are compared with a number, other than by a list.
        cast_columns: The `_id`s that are cast to a number.
        quoted_columns: The `_id`s that are compared with a number in quotes, other than by a list.
        textual_columns: The `_id`s whose stored texts are compared, each with the clause or function that does so.
    """

    statement: str
    lists: dict[tuple[frozenset[tuple[str, str]], IdConstants], str] = field(default_factory=dict)
    joined_columns: set[tuple[str, str]] = field(default_factory=set)
    ranged_columns: set[tuple[str, str]] = field(default_factory=set)
    cast_columns: set[tuple[str, str]] = field(default_factory=set)
    quoted_columns: set[tuple[str, str]] = field(default_factory=set)
    textual_columns: dict[tuple[str, str], str] = field(default_factory=dict)

    def read_constant(self, node: Node) -> str | Decimal | None:
        """Return the value of a string or a number, or None for any other expression."""
        if node["class"] != "CONSTANT" or nodes.is_null(node):
            return None
        if node["value"]["type"]["id"] == "VARCHAR":
            return str(node["value"]["value"])
        digits = nodes.number_text(node, self.statement)
        return Decimal(digits) if digits else None

    @override
    def note_text_comparison(self, clause: str, origins: Sequence[TextOrigin | None]) -> None:
        for origin in filter(None, origins):
            if origin.type == JSON:
                raise text_comparison_error(clause, min(origin.columns)[1])
            if origin.type == ID:
                self.textual_columns |= dict.fromkeys(origin.columns, clause)

    @override
    def make_comparable(
        self, operands: Sequence[Node], origins: Sequence[TextOrigin | None], purpose: MacroPurpose
    ) -> None:
        origin = common_origin([part for part in origins if part and part.type != _MEMBER_TEXT])
        if origin is None or (len(operands) == 1 and purpose is MacroPurpose.EQUALITY):
            return
        others = [node for node, part in zip(operands, origins, strict=True) if not (part or nodes.is_null(node))]
        values = [self.read_constant(node) for node in others]
        if origin.type == JSON:
            self._compare_json(operands, origins, values)
            return
        if any(isinstance(value, str) and is_number_text(value) for value in values):
            self.quoted_columns |= origin.columns
        if any(isinstance(value, Decimal) for value in values):
            self.ranged_columns |= origin.columns
        for node, value in zip(others, values, strict=True):
            if isinstance(value, str):
                nodes.replace_node(node, nodes.text(stored_text(value)))
        is_equality = purpose is MacroPurpose.EQUALITY
        if is_equality and None in values:
            self.joined_columns |= origin.columns
            _wrap_all(operands, "tiering_join_key")
        elif not (is_equality and len(values) == len(operands) - 1 and all(isinstance(v, str) for v in values)):
            _wrap_all(operands, "tiering_id_key")

    def _compare_json(
        self, operands: Sequence[Node], origins: Sequence[TextOrigin | None], values: Sequence[str | Decimal | None]
    ) -> None:
        if None in values:  # DuckDB casts the JSON to the other operand's type
            _wrap_all([node for node, origin in zip(operands, origins, strict=True) if origin], "tiering_json_scalar")
        elif not values or any(isinstance(value, Decimal) or is_number_text(str(value)) for value in values):
            _wrap_all(operands, "tiering_json_key")


def text_comparison_error(clause: str, name: str) -> BadQuery:
    """Return the error for a clause or function that would compare the numbers in a column by their stored text."""
    hint = f"Cast the column first, as in `{name}::bigint`, or compare it with an operator, such as `=` after ON."
    return BadQuery("query", "SQL", f"{clause} would compare the numbers in {name} as text", hint)


def _wrap_all(operands: Sequence[Node], macro: str) -> None:
    for operand in operands:
        nodes.wrap_in_call(operand, macro)


@dataclass(slots=True)
class NumberRewriter(StatementRewriter):
    """Rewrites a SELECT in place, so that it uses the values of the numbers in documents.

    Attributes:
        has_wrapper_path: Whether the statement has a JSON path that ends in `$numberInt` or the like. The functions
            that take a document apart, such as `json_each`, then get the stored text.
    """

    operands: NumberOperands
    has_wrapper_path: bool = False
    _expects_wrapper: bool = False

    @override
    def _visit_expression(self, node: Node, scope: NameScope) -> TextOrigin | None:
        expected_before = self._expects_wrapper
        neighbours = [*node.get("children", ()), *(node[key] for key in ("left", "right", "expr") if node.get(key))]
        self._expects_wrapper |= any(_WRAPPER.search(string_value(part)) for part in neighbours)
        origin = self._visit_by_kind(node, scope)
        self._expects_wrapper = expected_before
        return origin

    def _visit_by_kind(self, node: Node, scope: NameScope) -> TextOrigin | None:
        kind = node["type"]
        if kind == "LAMBDA" and node["expr"]["class"] == "CONSTANT":  # the operator `->`
            return self._visit_extraction(node, node["lhs"], node["expr"], scope)
        if kind in ("ARRAY_EXTRACT", "STRUCT_EXTRACT") or node.get("function_name") in (*_EXTRACT_JSON, *_EXTRACT_TEXT):
            if len(node["children"]) == 2:
                return self._visit_extraction(node, node["children"][0], node["children"][1], scope)
        elif kind in ("COMPARE_IN", "COMPARE_NOT_IN"):
            return self._visit_equality(node, node["children"], scope)
        elif kind in ("COMPARE_EQUAL", "COMPARE_NOTEQUAL"):
            return self._visit_equality(node, [node["left"], node["right"]], scope)
        elif _RANGES.fullmatch(kind):
            operands = [node[key] for key in ("left", "right", "input", "lower", "upper") if key in node]
            return self._visit_range(node, operands, scope)
        return StatementRewriter._visit_expression(self, node, scope)

    def _visit_equality(self, node: Node, operands: Sequence[Node], scope: NameScope) -> TextOrigin | None:
        if len(operands) == 2 and operands[0]["class"] == "CONSTANT":
            operands = operands[::-1]
        constants = [part for part in operands[1:] if not nodes.is_null(part)]
        values = [self.operands.read_constant(part) for part in constants]
        if None in values:
            self._visit_comparison(operands, MacroPurpose.EQUALITY, scope)
            return None
        origin = self._visit_expression(operands[0], scope)
        if origin is None or origin.type != ID:
            self.operands.make_comparable(operands, [origin] + [None] * len(operands[1:]), MacroPurpose.EQUALITY)
        elif (listed := classify_constants(values)).texts != tuple(values):
            lists = self.operands.lists
            test = nodes.call(lists.setdefault((origin.columns, listed), f"tiering_among_{len(lists)}"), operands[0])
            if len(constants) < len(operands) - 1:
                test = nodes.call("tiering_or_null", test)
            nodes.replace_node(node, nodes.call("tiering_not", test) if "NOT" in node["type"] else test)
        return None

    def _visit_range(self, node: Node, operands: Sequence[Node], scope: NameScope) -> TextOrigin | None:
        """Let `<`, `>` and BETWEEN match only values of the same kind, as MongoDB does, such as only numbers.

        Different kinds give NULL instead of false, because DuckDB's parser turns `NOT a > b` into `a <= b`.
        """
        if all(operand.get("function_name") == "row" for operand in operands):
            self._visit_comparison(operands, MacroPurpose.ORDER, scope)
            return None
        origins = [self._visit_expression(operand, scope) for operand in operands]
        self.operands.make_comparable(operands, origins, MacroPurpose.ORDER)
        if operands[0].get("function_name") in ("tiering_id_key", "tiering_json_key"):
            kinds = deepcopy([operands[0], operands[1], operands[-1]])
            nodes.replace_node(node, nodes.call("tiering_if_same_kind", node | {"alias": ""}, *kinds))
        return None

    def _visit_extraction(self, node: Node, document: Node, path: Node, scope: NameScope) -> TextOrigin | None:
        origin = self._visit_expression(document, scope)
        self._visit_expression(path, scope)
        if origin is None or origin.type == ID:
            return None
        if (
            "*" in string_value(path)
            or path.get("function_name") == "list_value"
            or path["type"] == "ARRAY_CONSTRUCTOR"
        ):
            self._unwrap_members(document)  # the result is a list
            return None
        if node.get("function_name") not in _EXTRACT_TEXT:
            return replace(origin, type=JSON)
        if not self._expects_wrapper:
            nodes.replace_node(node, nodes.call("tiering_member_text", document, path))
        return replace(origin, type=_MEMBER_TEXT)

    def _unwrap_members(self, document: Node) -> None:
        if not self.has_wrapper_path and not self._expects_wrapper:
            nodes.wrap_in_call(document, "tiering_plain_json")

    @override
    def _visit_cast(self, node: Node, scope: NameScope) -> TextOrigin | None:
        origin = self._visit_expression(node["child"], scope)
        target = self.name_of(node | {"child": nodes.integer(0), "alias": ""}).upper() if origin else ""
        target = target.partition(" AS ")[2].removesuffix(")").strip('"')
        if origin is None or target == "VARCHAR":
            return None
        if target == "JSON":
            return None if origin.type == ID else replace(origin, type=JSON)
        if origin.type == ID:
            self.operands.cast_columns |= origin.columns
            nodes.wrap_in_call(node["child"], "tiering_id_scalar")
        elif origin.type == JSON:
            nodes.wrap_in_call(node["child"], "tiering_json_scalar")
        return None

    @override
    def _visit_clauses(self, node: Node, name: str, scope: NameScope) -> None:
        if not node["distinct"]:  # with DISTINCT, DuckDB can sort only by an argument
            StatementRewriter._visit_clauses(self, node, name, scope)
        else:
            self._visit_subtree([node.get("filter"), node.get("filter_expr")], scope)

    @override
    def _visit_function(self, node: Node, scope: NameScope) -> TextOrigin | None:
        children = node["children"]
        if node["function_name"] != "list_sort" or not children or children[0].get("function_name") != "list":
            return StatementRewriter._visit_function(self, node, scope)
        # The parser has made this of `list(x ORDER BY x)`.
        items = children[0]["children"]
        self._visit_clauses(children[0], "list", scope)
        if len(items) == 1 and (origin := self._visit_expression(items[0], scope)):
            key = deepcopy(items[0])
            self.operands.make_comparable([key], [origin], MacroPurpose.ORDER)
            items[0] = nodes.call("tiering_keyed", key, items[0])
            nodes.wrap_in_call(node, "tiering_without_keys")
        return None

    @override
    def _visit_arguments(self, function: str, arguments: Sequence[Node], scope: NameScope) -> None:
        for argument in arguments:
            origin = self._visit_expression(argument, scope)
            if _ORDERING_FUNCTIONS.fullmatch(function):
                self.operands.note_text_comparison(function, [origin])
            elif origin and origin.type != ID and _JSON_FUNCTIONS.fullmatch(function):
                self._unwrap_members(argument)


def has_wrapper_path(select: Node) -> bool:
    """Return whether a statement mentions `$numberInt` or the like, other than in the stored text of a value."""
    texts = (string_value(node) for node in walk_tree(select) if node.get("class") == "CONSTANT")
    return any(_WRAPPER.search(text) and not text.startswith("{") for text in texts)
