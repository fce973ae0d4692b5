"""Track the columns of a collection that hold stored text through a SELECT, and find where they are compared.

A column is followed through aliases, subqueries, CTEs and set operations. One that is only selected stays as it is.
numbers/rewrite.py decides what becomes of it in a comparison, a cast or a call.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from tiering.query.plan import nodes
from tiering.query.plan.nodes import UNKNOWN, NameScope, ResultField, TextOrigin
from tiering.query.plan.syntax import VIEW_SCHEMA, Node, walk_tree

_EQUALITIES = ("COMPARE_EQUAL", "COMPARE_NOTEQUAL", "COMPARE_DISTINCT_FROM", "COMPARE_NOT_DISTINCT_FROM")
_PICK_FUNCTIONS = ("first", "last", "any_value", "arbitrary", "lag", "lead", "first_value", "last_value", "nth_value")
_PICK_BY_FUNCTIONS = re.compile(r"arg_?(min|max)(_null)?|(min|max)_by")


class UnknownPosition(Exception):
    """A statement refers to columns by a position that cannot be determined, and one of them is tracked."""


class MacroPurpose(StrEnum):
    """The kind of key that a comparison needs."""

    ORDER = "order"
    EQUALITY = "equality"


class OperandRewriter(ABC):
    """Changes the operands of comparisons in place."""

    @abstractmethod
    def make_comparable(
        self, operands: Sequence[Node], origins: Sequence[TextOrigin | None], purpose: MacroPurpose
    ) -> None:
        """Rewrite the operands of a comparison, so that DuckDB compares their values instead of their texts."""

    @abstractmethod
    def note_text_comparison(self, clause: str, origins: Sequence[TextOrigin | None]) -> None:
        """Record that a clause or function compares the stored texts, because it has no operands to rewrite."""


def common_origin(origins: Sequence[TextOrigin | None]) -> TextOrigin | None:
    """Combine the origins of the alternatives of a CASE or a UNION, or of the operands of a comparison."""
    known = [origin for origin in origins if origin]
    if not known:
        return None
    columns = [origin.columns for origin in known if origin.type == known[0].type]
    return TextOrigin(known[0].type, frozenset().union(*columns))


@dataclass(slots=True)
class StatementRewriter(ABC):
    """Visits a SELECT, and changes its syntax tree in place.

    Each method that visits an expression returns a TextOrigin if the expression's value is still stored text, and
    otherwise None.

    Attributes:
        name_of: Returns the column name that DuckDB gives to an expression in the select list.
    """

    operands: OperandRewriter
    name_of: Callable[[Node], str]

    def rewrite(self, select: Node, datasets: Mapping[str, Sequence[ResultField]]) -> None:
        """Rewrite a SELECT in place. Raises UnknownPosition."""
        qualified_names = {f"{VIEW_SCHEMA}.{name}": fields for name, fields in datasets.items()}
        self._visit_query(select, NameScope({**datasets, **qualified_names}))

    @abstractmethod
    def _visit_cast(self, node: Node, scope: NameScope) -> TextOrigin | None:
        """Visit a cast."""

    @abstractmethod
    def _visit_arguments(self, function: str, arguments: Sequence[Node], scope: NameScope) -> None:
        """Visit the arguments of a function that does not compare them."""

    # -- queries ------------------------------------------------------------------------------------------------

    def _visit_query(self, node: Node, outer: NameScope) -> list[ResultField]:
        for entry in node["cte_map"]["map"]:
            fields = _rename_fields(
                self._visit_query(entry["value"]["query"]["node"], outer), entry["value"]["aliases"]
            )
            outer = replace(outer, tables={**outer.tables, entry["key"].lower(): fields})
        return (
            self._visit_select(node, outer) if node["type"] == "SELECT_NODE" else self._visit_set_operation(node, outer)
        )

    def _visit_select(self, node: Node, outer: NameScope) -> list[ResultField]:
        scope = NameScope(outer.tables, self._visit_from(node["from_table"], outer), [], outer)
        outputs = [output for item in node["select_list"] for output in self._visit_select_item(item, scope)]
        self._visit_subtree([node["where_clause"], node["having"], node["qualify"]], scope)
        self._visit_subtree(node["group_expressions"], scope)
        self._visit_modifiers(node["modifiers"], outputs, scope)
        return outputs

    def _visit_select_item(self, item: Node, scope: NameScope) -> list[ResultField]:
        if item["class"] == "STAR":
            return list(self._expand_star(item, scope))
        original = deepcopy(item)
        origin = self._visit_expression(item, scope)
        if _has_star(original):
            return [UNKNOWN]
        name = item["alias"] or original.get("column_names", [""])[-1] or self.name_of(original)
        if item != original and original["class"] != "POSITIONAL_REFERENCE":
            item["alias"] = name
        output = ResultField(name, origin, node=item)
        if item["alias"]:
            scope.aliases.append(output)
        return [output]

    def _expand_star(self, star: Node, scope: NameScope) -> Iterator[ResultField]:
        table = star["relation_name"].lower()
        exclusions = {("", name.lower()) for name in star["exclude_list"]}
        exclusions |= {
            (column["table"].lower(), column["column"].lower()) for column in star.get("qualified_exclude_list", ())
        }
        replacements = {entry["key"].lower(): entry["value"] for entry in star["replace_list"]}
        new_names = {entry["key"]["column"].lower(): entry["value"] for entry in star.get("rename_list", ())}
        if star["expr"] or (table and all(column.table != table for column in scope.fields)):
            yield UNKNOWN
        for column in scope.fields:
            name = column.name.lower()
            if (column.table != table if table else column.is_merged) or {
                ("", name),
                (column.table, name),
            } & exclusions:
                continue
            if name in replacements:
                yield ResultField(
                    column.name, self._visit_expression(replacements[name], scope), node=replacements[name]
                )
            else:
                yield replace(column, name=new_names[name]) if name in new_names else column

    def _visit_modifiers(self, modifiers: Sequence[Node], outputs: Sequence[ResultField], scope: NameScope) -> None:
        """Rewrite the ORDER BY and DISTINCT ON clauses of a SELECT, so that they compare values.

        An item may be an expression, or the name or position of a result column.
        """
        for modifier in modifiers:
            orders = modifier.get("orders", [])
            if orders and orders[0]["expression"]["class"] == "STAR" and any(output.origin for output in outputs):
                numbers = range(1, len(outputs) + 1)
                orders[:] = [orders[0] | {"expression": nodes.integer(number)} for number in numbers]
            items = [(order["expression"], MacroPurpose.ORDER) for order in orders]
            for item, purpose in items + [
                (target, MacroPurpose.EQUALITY) for target in modifier.get("distinct_on_targets", ())
            ]:
                number = nodes.select_position(item)
                path = item.get("column_names", ())
                output: ResultField | None
                if number:
                    output = _field_at(outputs, number)
                elif len(path) == 1:
                    output = _find_field(outputs, path[0])
                else:
                    output = None
                if output is None:
                    self._visit_comparison([item], purpose, scope)
                elif output.origin:
                    nodes.replace_node(item, deepcopy(output.node))
                    self.operands.make_comparable([item], [output.origin], purpose)

    def _visit_set_operation(self, node: Node, outer: NameScope) -> list[ResultField]:
        left = self._visit_query(node["left"], outer)
        if node["type"] == "RECURSIVE_CTE_NODE":
            outer = replace(
                outer, tables={**outer.tables, node["cte_name"].lower(): _rename_fields(left, node["aliases"])}
            )
        right = self._visit_query(node["right"], outer)
        outputs = self._unify_sides(node, left, right) if any(column.origin for column in (*left, *right)) else left
        if node["modifiers"] and any(column.origin for column in outputs):  # only a SELECT can sort by an expression
            items = nodes.positional_items(outputs)
            modifiers = node["modifiers"]
            node["modifiers"] = []
            outputs = [replace(column, node=item) for column, item in zip(outputs, items, strict=True)]
            nodes.select_from(node, items, modifiers)
            self._visit_modifiers(modifiers, outputs, NameScope(outer.tables, outputs, [], outer))
        return [column if column is UNKNOWN else ResultField(column.name, column.origin) for column in outputs]

    def _unify_sides(self, node: Node, left: Sequence[ResultField], right: Sequence[ResultField]) -> list[ResultField]:
        """Return the result columns of a UNION, INTERSECT or EXCEPT."""
        _require_known_positions([*left, *right], [*left, *right])
        partners = [[column] for column in left]
        for index, column in enumerate(right):
            if node.get("setop_type") == "UNION_BY_NAME":
                names = [columns[0].name.lower() for columns in partners]
                index = names.index(column.name.lower()) if column.name.lower() in names else len(names)
            if index == len(partners):
                partners.append([])
            partners[index].append(column)
        for origins in ([column.origin for column in columns] for columns in partners):
            if len(set(origins)) > 1 and not (node.get("setop_all") and node["setop_type"].startswith("UNION")):
                self.operands.note_text_comparison(node.get("setop_type", "UNION"), origins)
        return [ResultField(columns[0].name, common_origin([c.origin for c in columns])) for columns in partners]

    def _visit_from(self, node: Node, outer: NameScope) -> list[ResultField]:
        """Rewrite the subqueries and joins of a FROM clause, and return the columns that the clause provides."""
        fields: Sequence[ResultField] = [UNKNOWN]
        match node["type"]:
            case "EMPTY":
                return []
            case "JOIN":
                return self._visit_join(node, outer)
            case "BASE_TABLE" if not node["schema_name"]:
                fields = outer.tables.get(node["table_name"].lower(), fields)
            case "BASE_TABLE" if node["schema_name"] == VIEW_SCHEMA:
                fields = outer.tables.get(f"{VIEW_SCHEMA}.{node['table_name']}", fields)
            case "SUBQUERY":
                fields = self._visit_query(node["subquery"]["node"], outer)
            case "EXPRESSION_LIST":
                self._visit_subtree(node["values"], outer)
                fields = [ResultField(f"col{index}") for index in range(len(node["values"][0]))]
            case "TABLE_FUNCTION":
                self._visit_expression(node["function"], outer)
            case "PIVOT":
                fields = [UNKNOWN, *self._visit_from(node["source"], outer)]
                self._visit_subtree(node["aggregates"], NameScope(outer.tables, fields, [], outer))
            case "SHOW_REF" if node["query"]:
                self._visit_query(node["query"], outer)
        table = (node["alias"] or node.get("table_name", "")).lower()
        return [
            column
            if column is UNKNOWN
            else ResultField(column.name, column.origin, table, nodes.column(table, column.name))
            for column in _rename_fields(fields, node.get("column_name_alias", ()))
        ]

    def _visit_join(self, node: Node, outer: NameScope) -> list[ResultField]:
        left = self._visit_from(node["left"], outer)
        right = self._visit_from(node["right"], NameScope(outer.tables, left, [], outer))
        self._visit_subtree(node["condition"], NameScope(outer.tables, [*left, *right], [], outer))
        is_natural = node["ref_type"] == "NATURAL"
        for name in [column.name for column in right if column.name] if is_natural else node["using_columns"]:
            first = _find_field(left, name)
            second = _find_field(right, name)
            if first and second:
                right = [replace(column, is_merged=True) if column is second else column for column in right]
                if first.origin and second.origin and first.origin != second.origin:  # 1 in one, and 1.0 in the other
                    self.operands.note_text_comparison("USING", [first.origin, second.origin])
                if origin := common_origin([first.origin, second.origin]):
                    merged_field = replace(first, origin=origin, node=nodes.column(name))
                    left = [merged_field if column is first else column for column in left]
        return left if node["join_type"] in ("SEMI", "ANTI") else [*left, *right]

    # -- expressions --------------------------------------------------------------------------------------------

    def _visit_expression(self, node: Node, scope: NameScope) -> TextOrigin | None:
        match node["class"], node["type"]:
            case "COLUMN_REF", _:
                named_field = scope.find(node["column_names"])
                return named_field.origin if named_field else None
            case "POSITIONAL_REFERENCE", _:
                if (numbered_field := _field_at(scope.fields, node["index"])).origin:
                    nodes.replace_node(node, numbered_field.node)  # a macro cannot take a position
                return numbered_field.origin
            case "FUNCTION" | "WINDOW", _:
                return self._visit_function(node, scope)
            case "SUBQUERY", _:
                return self._visit_subquery(node, scope)
            case "CAST", _:
                return self._visit_cast(node, scope)
            case "CASE", _:
                self._visit_subtree([check["when_expr"] for check in node["case_checks"]], scope)
                return self._visit_alternatives(
                    [*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]], scope
                )
            case _, "OPERATOR_COALESCE":
                return self._visit_alternatives(node["children"], scope)
            case "LAMBDA", _:
                parameters = [
                    ResultField(child["column_names"][-1])
                    for child in walk_tree(node["lhs"])
                    if "column_names" in child
                ]
                self._visit_subtree(node["expr"], NameScope(scope.tables, parameters, [], scope))
            case "COMPARISON", kind:
                self._visit_comparison([node["left"], node["right"]], _macro_purpose(kind), scope)
            case "BETWEEN", _:
                self._visit_comparison([node["input"], node["lower"], node["upper"]], MacroPurpose.ORDER, scope)
            case _, "COMPARE_IN" | "COMPARE_NOT_IN":
                self._visit_comparison(node["children"], MacroPurpose.EQUALITY, scope)
            case _, "OPERATOR_IS_NULL" | "OPERATOR_IS_NOT_NULL":
                self._visit_expression(node["children"][0], scope)
            case _, "ARRAY_EXTRACT" | "ARRAY_SLICE":
                self._visit_arguments("[]", node["children"], scope)
            case "STAR", _:
                pass
            case _:
                self._visit_subtree(list(node.values()), scope)
        return None

    def _visit_subtree(self, part: Any, scope: NameScope) -> None:
        """Visit the expressions in part of a syntax tree."""
        if isinstance(part, dict) and "class" in part:
            self._visit_expression(part, scope)
        elif isinstance(part, list):
            for child in part:
                self._visit_subtree(child, scope)

    def _visit_comparison(self, operands: Sequence[Node], purpose: MacroPurpose, scope: NameScope) -> None:
        rows = [operand["children"] for operand in operands if operand.get("function_name") == "row"]
        if len(rows) == len(operands) and len(set(map(len, rows))) == 1:
            for members in zip(*rows, strict=True):
                self._visit_comparison(members, purpose, scope)
        else:
            self.operands.make_comparable(
                operands, [self._visit_expression(operand, scope) for operand in operands], purpose
            )

    def _visit_alternatives(self, operands: Sequence[Node], scope: NameScope) -> TextOrigin | None:
        return common_origin([self._visit_expression(operand, scope) for operand in operands])

    def _visit_subquery(self, node: Node, scope: NameScope) -> TextOrigin | None:
        query = node["subquery"]["node"]
        outputs = self._visit_query(query, scope)
        if node["subquery_type"] == "ANY":
            is_row = node["child"].get("function_name") == "row" and len(outputs) > 1
            items = nodes.positional_items(outputs)
            members = node["child"]["children"] if is_row else [node["child"]]
            for member, output, item in zip(members, outputs, items, strict=False):  # DuckDB reports a mismatch
                origins = [self._visit_expression(member, scope), output.origin]
                self.operands.make_comparable([member, item], origins, _macro_purpose(node["comparison_type"]))
            if items != nodes.positional_items(outputs):
                nodes.select_from(query, items)
        return outputs[0].origin if node["subquery_type"] == "SCALAR" and outputs else None

    def _visit_function(self, node: Node, scope: NameScope) -> TextOrigin | None:
        name = node["function_name"].lower()
        children = node["children"]
        self._visit_clauses(node, name, scope)
        if name in ("min", "max") and len(children) == 1:
            if origin := self._visit_expression(children[0], scope):
                node["function_name"] = f"arg_{name}"
                children.append(deepcopy(children[0]))
                self.operands.make_comparable(children[1:], [origin], MacroPurpose.ORDER)
            return origin
        if _PICK_BY_FUNCTIONS.fullmatch(name) and len(children) > 1:
            self._visit_comparison(children[1:2], MacroPurpose.ORDER, scope)
            if len(children) == 2:
                return self._visit_expression(children[0], scope)
            self._visit_subtree(children[0], scope)
            return None
        if name in _PICK_FUNCTIONS and children:
            return self._visit_alternatives([children[0], *filter(None, [node.get("default_expr")])], scope)
        if name == "nullif" and len(children) == 2:
            operands = deepcopy(children)
            self._visit_comparison(operands, MacroPurpose.EQUALITY, scope)
            if operands != children:
                nodes.replace_node(node, nodes.null_if(children[0], *operands))
            return self._visit_expression(children[0], scope)
        if name == "count" and node["distinct"]:
            self._visit_comparison(children, MacroPurpose.EQUALITY, scope)
            return None
        self._visit_arguments(name, children, scope)
        return None

    def _visit_clauses(self, node: Node, name: str, scope: NameScope) -> None:
        """Rewrite the FILTER, ORDER BY and OVER clauses of a function call."""
        self._visit_subtree(
            [node.get(key) for key in ("filter", "filter_expr", "start_expr", "end_expr", "offset_expr")], scope
        )
        for item in node.get("partitions", ()):
            self._visit_comparison([item], MacroPurpose.EQUALITY, scope)
        has_distances = any(re.fullmatch("EXPR_.*_RANGE", node.get(bound, "")) for bound in ("start", "end"))
        for order in (
            *node.get("orders", ()),
            *node.get("arg_orders", ()),
            *node.get("order_bys", {}).get("orders", ()),
        ):
            if has_distances:
                self._visit_subtree(order["expression"], scope)
            elif name == "mode" or name.startswith(("quantile", "percentile")):
                self._visit_arguments(name, [order["expression"]], scope)  # WITHIN GROUP gives them their argument
            else:
                self._visit_comparison([order["expression"]], MacroPurpose.ORDER, scope)


def _macro_purpose(comparison: str) -> MacroPurpose:
    return MacroPurpose.EQUALITY if comparison in _EQUALITIES else MacroPurpose.ORDER


def _field_at(fields: Sequence[ResultField], number: int) -> ResultField:
    """Return the column at the 1-based position `number`, as in `ORDER BY 2`.

    Raises UnknownPosition.
    """
    _require_known_positions(fields[:number], fields)
    return fields[number - 1] if 0 < number <= len(fields) else UNKNOWN


def _require_known_positions(leading_fields: Sequence[ResultField], fields: Sequence[ResultField]) -> None:
    if any(column.origin for column in fields) and any(column is UNKNOWN for column in leading_fields):
        raise UnknownPosition


def _find_field(fields: Sequence[ResultField], name: str) -> ResultField | None:
    """Return the column called `name`, ignoring case, or None. A column with that alias is preferred."""
    matches = [column for column in fields if column.name.lower() == name.lower() and not column.is_merged]
    return next((column for column in matches if column.node.get("alias")), matches[0] if matches else None)


def _rename_fields(fields: Sequence[ResultField], names: Sequence[str]) -> list[ResultField]:
    _require_known_positions(fields[: len(names)], fields)
    if any(column is UNKNOWN for column in fields[: len(names)]):
        return [*map(ResultField, names), UNKNOWN]
    return [*(replace(column, name=name) for column, name in zip(fields, names, strict=False)), *fields[len(names) :]]


def _has_star(item: Node) -> bool:
    """Return whether an item of the select list expands to several columns, like `max(COLUMNS(*))`."""
    return item["class"] == "STAR" and item["columns"] or any(map(_has_star, item.get("children", ())))
