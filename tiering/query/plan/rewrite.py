"""Rewrite a SELECT so that the types that are stored as text compare and compute as in PostgreSQL.

Such a column stays text wherever it is only passed on, so a result has PostgreSQL's own spelling of each value. The
rewrite follows it through aliases, subqueries and CTEs, and converts it where it is used: `ORDER BY x` becomes
`ORDER BY order(x)`, `max(x)` becomes `arg_max(x, order(x))`, and `sum(x)` becomes `sum(value(x))`. These functions are
macros, which macros.py defines once the rows are fetched. See docs/decisions/0046-text-types-in-queries.md.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

from tiering.query.plan import nodes
from tiering.query.plan.nodes import UNKNOWN, NameScope, ResultField, TextOrigin
from tiering.query.plan.operands import MacroPurpose, OperandRewriter, refusal
from tiering.query.plan.syntax import Node, walk
from tiering.query.plan.text_types import JSON_PART, ComparisonFamily

_EQUALITIES = ("COMPARE_EQUAL", "COMPARE_NOTEQUAL", "COMPARE_DISTINCT_FROM", "COMPARE_NOT_DISTINCT_FROM")
_PICKING = ("first", "last", "any_value", "arbitrary", "lag", "lead", "first_value", "last_value", "nth_value")
_PICKING_BY = re.compile(r"arg_?(min|max)(_null)?|(min|max)_by")
_ORDERING = re.compile(r"min|max|greatest|least|median|list_sort|(approx_|reservoir_)?(quantile|percentile).*")
_COLLECTING = ("list", "array_agg", "list_value", "row", "struct_pack", "mode", "histogram")
_OF_TEXT = re.compile(
    r"!?~~.*|.*like_escape|regexp_.*|json.*|->>|to_json|concat(_ws)?|string_agg|md5|hash|typeof|count|replace|left|right"
    r"|substr(ing)?|[lr]?trim|split_part|string_split|starts_with|ends_with|strpos|position|approx_count_distinct"
)
"""Functions that get the text: PostgreSQL applies them to it as well, or does not have them for these types."""
_OF_TEXT_OR_LIST = ("||", "length", "len", "contains")
_IGNORING_CASE = re.compile(r"regexp_.*|(not_)?like_escape|replace|split_part|strpos|position|translate")
"""The functions that ignore case for citext. Source: https://www.postgresql.org/docs/current/citext.html"""

INTERVAL_PARTS = ("tiering_months", "tiering_days", "tiering_microseconds")
INTERVAL_OF_PARTS = "tiering_interval"


@dataclass(slots=True)
class StatementRewriter:
    """Rewrites one statement in place. Its methods return the origin of whatever remains stored text.

    Attributes:
        name_of: returns the name that DuckDB gives an expression in the select list.
        unconverted: the columns that one of DuckDB's own constructs, such as SUMMARIZE, uses as text.
    """

    operands: OperandRewriter
    name_of: Callable[[Node], str]
    unconverted: set[str] = field(default_factory=set)

    def statement(self, select: Node, datasets: Mapping[str, Sequence[ResultField]]) -> list[ResultField]:
        """Rewrite a statement and return its result's columns. Raises BadQuery if an operation cannot be exact."""
        return self._query(select, NameScope(datasets))

    # -- queries ------------------------------------------------------------------------------------------------

    def _query(self, node: Node, outer: NameScope) -> list[ResultField]:
        for entry in node["cte_map"]["map"]:
            fields = _renamed(self._query(entry["value"]["query"]["node"], outer), entry["value"]["aliases"])
            outer = replace(outer, tables={**outer.tables, entry["key"].lower(): fields})
        return self._select(node, outer) if node["type"] == "SELECT_NODE" else self._set_operation(node, outer)

    def _select(self, node: Node, outer: NameScope) -> list[ResultField]:
        scope = NameScope(outer.tables, self._source(node["from_table"], outer), [], outer)
        outputs = [output for item in node["select_list"] for output in self._outputs(item, scope)]
        self._convert([node["where_clause"], node["having"], node["qualify"]], scope)
        for item in node["group_expressions"]:
            number = nodes.number_of(item)
            self.operands.group(_at(outputs, number).origin if number else self._expression(item, scope))
        is_distinct = any(m["type"] == "DISTINCT_MODIFIER" and not m["distinct_on_targets"] for m in node["modifiers"])
        if is_distinct or node["aggregate_handling"] == "FORCE_AGGREGATES":
            for output in outputs:
                self.operands.group(output.origin)
        self._modifiers(node["modifiers"], outputs, scope)
        if node["aggregate_handling"] == "FORCE_AGGREGATES":
            self._aggregate_keys(node["modifiers"])
        return outputs

    def _aggregate_keys(self, modifiers: Sequence[Node]) -> None:
        """After GROUP BY ALL, DuckDB sorts only by outputs and aggregates, so make each key an aggregate."""
        macros = {macro.name for macro in self.operands.macros.values()}
        for key in (order["expression"] for modifier in modifiers for order in modifier.get("orders", ())):
            names = [part.get("function_name", "") for part in walk(key)]
            if names[0] in macros and not any(name in _PICKING or _PICKING_BY.fullmatch(name) for name in names):
                nodes.wrap(key, "any_value")

    def _outputs(self, item: Node, scope: NameScope) -> list[ResultField]:
        if item["class"] == "STAR":
            return list(self._star(item, scope))
        before = deepcopy(item)
        origin = self._expression(item, scope)
        if _has_star(before):
            return [UNKNOWN]
        name = item["alias"] or before.get("column_names", [""])[-1] or self.name_of(before)
        if item != before and before["class"] != "POSITIONAL_REFERENCE":
            item["alias"] = name
        output = ResultField(name, origin, node=item)
        if item["alias"]:
            scope.aliases.append(output)
        return [output]

    def _star(self, star: Node, scope: NameScope) -> Iterator[ResultField]:
        table = star["relation_name"].lower()
        excluded = {("", name.lower()) for name in star["exclude_list"]}
        excluded |= {(one["table"].lower(), one["column"].lower()) for one in star.get("qualified_exclude_list", ())}
        replaced = {entry["key"].lower(): entry["value"] for entry in star["replace_list"]}
        renamed = {entry["key"]["column"].lower(): entry["value"] for entry in star.get("rename_list", ())}
        if star["expr"] or (table and all(one.table != table for one in scope.fields)):
            yield UNKNOWN
        for one in scope.fields:
            name = one.name.lower()
            if (one.table != table if table else one.is_merged) or {("", name), (one.table, name)} & excluded:
                continue
            if name in replaced:
                yield ResultField(one.name, self._expression(replaced[name], scope), node=replaced[name])
            else:
                yield replace(one, name=renamed[name]) if name in renamed else one

    def _modifiers(self, modifiers: Sequence[Node], outputs: Sequence[ResultField], scope: NameScope) -> None:
        """Rewrite ORDER BY and DISTINCT ON, whose items may name an output or give its position."""
        for modifier in modifiers:
            orders = modifier.get("orders", [])
            if orders and orders[0]["expression"]["class"] == "STAR" and any(one.origin for one in outputs):
                numbers = range(1, len(outputs) + 1)
                orders[:] = [orders[0] | {"expression": nodes.integer(number)} for number in numbers]
            items = [(order["expression"], MacroPurpose.ORDER) for order in orders]
            for item, purpose in items + [
                (one, MacroPurpose.EQUALITY) for one in modifier.get("distinct_on_targets", ())
            ]:
                number, path = nodes.number_of(item), item.get("column_names", ())
                output = _at(outputs, number) if number else _named(outputs, path[0]) if len(path) == 1 else None
                if output is None:
                    self._compare([item], purpose, scope)
                elif output.origin:
                    nodes.become(item, deepcopy(output.node))
                    self.operands.compare([item], [output.origin], purpose)

    def _set_operation(self, node: Node, outer: NameScope) -> list[ResultField]:
        left = self._query(node["left"], outer)
        if node["type"] == "RECURSIVE_CTE_NODE":
            left = self._converted(node["left"], left)  # the recursive part may compute with the values
            outer = replace(outer, tables={**outer.tables, node["cte_name"].lower(): _renamed(left, node["aliases"])})
        right = self._query(node["right"], outer)
        outputs = self._united(node, left, right) if any(one.origin for one in (*left, *right)) else left
        if not (node.get("setop_all") or node.get("union_all")) or node.get("setop_type") in ("EXCEPT", "INTERSECT"):
            for output in outputs:
                self.operands.group(output.origin)
        if node["modifiers"] and any(one.origin for one in outputs):  # only a SELECT can sort by an expression
            items, modifiers, node["modifiers"] = nodes.positions(outputs), node["modifiers"], []
            outputs = [replace(one, node=item) for one, item in zip(outputs, items, strict=True)]
            nodes.select_from(node, items, modifiers)
            self._modifiers(modifiers, outputs, NameScope(outer.tables, outputs, [], outer))
        return [one if one is UNKNOWN else ResultField(one.name, one.origin) for one in outputs]

    def _united(self, node: Node, left: Sequence[ResultField], right: Sequence[ResultField]) -> list[ResultField]:
        """Give the columns of both sides of a set operation the same types."""
        _require_known([*left, *right], [*left, *right])
        sides = [(left, nodes.positions(left)), (right, nodes.positions(right))]
        partners: list[list[tuple[ResultField, Node]]] = []
        for fields, items in sides:
            for index, (one, item) in enumerate(zip(fields, items, strict=True)):
                if node.get("setop_type") == "UNION_BY_NAME":
                    names = [pairs[0][0].name.lower() for pairs in partners]
                    index = names.index(one.name.lower()) if one.name.lower() in names else len(names)
                partners += [[]] if index == len(partners) else []
                if one.node.get("class") == "CONSTANT":
                    nodes.become(item, one.node)
                partners[index].append((one, item))
        outputs = [
            ResultField(
                pairs[0][0].name, self.operands.choose([item for _, item in pairs], [one.origin for one, _ in pairs])
            )
            for pairs in partners
        ]
        for side, (fields, items) in zip(("left", "right"), sides, strict=True):
            self._project(node[side], fields, items)
        return outputs

    def _converted(self, query: Node, fields: Sequence[ResultField]) -> list[ResultField]:
        """Make a query return values instead of text where it can."""
        items = nodes.positions(fields)
        for one, item in zip(fields, items, strict=True):
            self.operands.convert(item, one.origin)
        self._project(query, fields, items)
        return [replace(one, origin=None) if one.origin and one.origin.type.has_value else one for one in fields]

    def _project(self, query: Node, fields: Sequence[ResultField], items: Sequence[Node]) -> None:
        if items != nodes.positions(fields):
            _require_known(fields, fields)
            nodes.select_from(query, items)

    def _source(self, node: Node, outer: NameScope) -> list[ResultField]:
        """Return the columns of a FROM clause."""
        fields: Sequence[ResultField] = [UNKNOWN]
        match node["type"]:
            case "EMPTY":
                return []
            case "JOIN":
                return self._join(node, outer)
            case "BASE_TABLE" if not node["schema_name"]:
                fields = outer.tables.get(node["table_name"].lower(), fields)
            case "SUBQUERY":
                fields = self._query(node["subquery"]["node"], outer)
            case "EXPRESSION_LIST":
                self._convert(node["values"], outer)
                fields = [ResultField(f"col{index}") for index in range(len(node["values"][0]))]
            case "TABLE_FUNCTION":
                self._expression(node["function"], outer)
            case "PIVOT":
                fields = [UNKNOWN, *self._source(node["source"], outer)]
                self._convert(node["aggregates"], NameScope(outer.tables, fields, [], outer))
            case "SHOW_REF" if node["query"]:
                described = self._query(node["query"], outer)
                self._use_as_text(described if node["show_type"] == "SUMMARY" else ())
        table = (node["alias"] or node.get("table_name", "")).lower()
        return [
            one if one is UNKNOWN else ResultField(one.name, one.origin, table, nodes.column(table, one.name))
            for one in _renamed(fields, node.get("column_name_alias", ()))
        ]

    def _join(self, node: Node, outer: NameScope) -> list[ResultField]:
        left = self._source(node["left"], outer)
        right = self._source(node["right"], NameScope(outer.tables, left, [], outer))
        self._convert(node["condition"], NameScope(outer.tables, [*left, *right], [], outer))
        is_natural = node["ref_type"] == "NATURAL"
        for name in [one.name for one in right if one.name] if is_natural else node["using_columns"]:
            first, second = _named(left, name), _named(right, name)
            if first and second:
                right = [replace(one, is_merged=True) if one is second else one for one in right]
                if origin := first.origin or second.origin:
                    common = self.operands.common([nodes.column(name)] * 2, [first.origin, second.origin])
                    if not common and origin.type.family not in (ComparisonFamily.ENUM, ComparisonFamily.NATIVE):
                        raise refusal(origin, "is joined with a column of another type", "Join with ON instead.")
                    self.operands.group(common)
                    merged = replace(first, origin=common or first.origin, node=nodes.column(name))
                    left = [merged if one is first else one for one in left]
        return left if node["join_type"] in ("SEMI", "ANTI") else [*left, *right]

    def _use_as_text(self, fields: Sequence[ResultField]) -> None:
        self.unconverted.update(name for one in fields if one.origin for name in one.origin.names)

    # -- expressions --------------------------------------------------------------------------------------------

    def _expression(self, node: Node, scope: NameScope) -> TextOrigin | None:
        match node["class"], node["type"]:
            case "COLUMN_REF", _:
                found = scope.find(node["column_names"])
                return found.origin if found else None
            case "POSITIONAL_REFERENCE", _:
                if (numbered := _at(scope.fields, node["index"])).origin:
                    nodes.become(node, numbered.node)  # a macro cannot take a position
                return numbered.origin
            case "FUNCTION" | "WINDOW", _:
                return self._function(node, scope)
            case "SUBQUERY", _:
                return self._subquery(node, scope)
            case "CAST", _:
                return self._cast(node, scope)
            case "CASE", _:
                self._convert([check["when_expr"] for check in node["case_checks"]], scope)
                return self._choose([*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]], scope)
            case _, "OPERATOR_COALESCE":
                return self._choose(node["children"], scope)
            case "LAMBDA", _ if node["expr"]["class"] == "CONSTANT":  # the operator `->` of JSON
                origin = self._expression(node["lhs"], scope)
                return TextOrigin(JSON_PART, origin.columns) if origin else None
            case "LAMBDA", _:
                parameters = [
                    ResultField(one["column_names"][-1]) for one in walk(node["lhs"]) if "column_names" in one
                ]
                self._convert(node["expr"], NameScope(scope.tables, parameters, [], scope))
            case "COMPARISON", kind:
                self._compare([node["left"], node["right"]], _purpose(kind), scope)
            case "BETWEEN", _:
                self._compare([node["input"], node["lower"], node["upper"]], MacroPurpose.ORDER, scope)
            case _, "COMPARE_IN" | "COMPARE_NOT_IN":
                self._compare(node["children"], MacroPurpose.EQUALITY, scope)
            case _, "OPERATOR_IS_NULL" | "OPERATOR_IS_NOT_NULL":
                self._expression(node["children"][0], scope)
            case _, "ARRAY_EXTRACT" | "ARRAY_SLICE":
                self._arguments("[]", node["children"], scope)
            case "STAR", _:
                self._use_as_text(scope.fields if node["columns"] else ())
            case _:
                self._convert(list(node.values()), scope)
        return None

    def _convert(self, part: Any, scope: NameScope) -> None:
        """Rewrite the expressions in a part of the tree, and give each its DuckDB type."""
        if isinstance(part, dict) and "class" in part:
            self.operands.convert(part, self._expression(part, scope))
        elif isinstance(part, list):
            for one in part:
                self._convert(one, scope)

    def _compare(self, operands: Sequence[Node], purpose: MacroPurpose, scope: NameScope) -> None:
        rows = [one["children"] for one in operands if one.get("function_name") == "row"]
        if len(rows) == len(operands) and len(set(map(len, rows))) == 1:
            for members in zip(*rows, strict=True):
                self._compare(members, purpose, scope)
        else:
            self.operands.compare(operands, [self._expression(one, scope) for one in operands], purpose)

    def _choose(self, operands: Sequence[Node], scope: NameScope) -> TextOrigin | None:
        return self.operands.choose(operands, [self._expression(one, scope) for one in operands])

    def _cast(self, node: Node, scope: NameScope) -> TextOrigin | None:
        origin = self._expression(node["child"], scope)
        if origin and origin.type.family is ComparisonFamily.NUMERIC:  # DuckDB casts its text correctly
            if nodes.is_plain_numeric(node, self.operands.statement):
                nodes.become(node, node["child"])
                return origin
        elif node["cast_type"]["id"] != "VARCHAR":
            self.operands.convert(node["child"], origin)
        return None

    def _subquery(self, node: Node, scope: NameScope) -> TextOrigin | None:
        query = node["subquery"]["node"]
        outputs = self._query(query, scope)
        if node["subquery_type"] == "ANY":
            is_row = node["child"].get("function_name") == "row" and len(outputs) > 1
            items = nodes.positions(outputs)
            members = node["child"]["children"] if is_row else [node["child"]]
            for member, output, item in zip(members, outputs, items, strict=False):  # DuckDB reports a mismatch
                origins = [self._expression(member, scope), output.origin]
                self.operands.compare([member, item], origins, _purpose(node["comparison_type"]))
            if items != nodes.positions(outputs):
                nodes.select_from(query, items)
        return outputs[0].origin if node["subquery_type"] == "SCALAR" and outputs else None

    def _function(self, node: Node, scope: NameScope) -> TextOrigin | None:
        name, children = node["function_name"].lower(), node["children"]
        self._clauses(node, name, scope)
        if name in ("min", "max") and len(children) == 1:
            if origin := self._expression(children[0], scope):
                node["function_name"] = f"arg_{name}"
                children.append(deepcopy(children[0]))
                self.operands.compare(children[1:], [origin], MacroPurpose.ORDER)
            return origin
        if _PICKING_BY.fullmatch(name) and len(children) > 1:
            self._compare(children[1:2], MacroPurpose.ORDER, scope)
            if len(children) == 2:
                return self._expression(children[0], scope)
            self._convert(children[0], scope)
            return None
        if name in _PICKING and children:
            return self._choose([children[0], *filter(None, [node.get("default_expr")])], scope)
        if name == "nullif" and len(children) == 2:
            compared = deepcopy(children)
            self._compare(compared, MacroPurpose.EQUALITY, scope)
            if compared != children:
                nodes.become(node, nodes.null_if(children[0], *compared))
            return self._expression(children[0], scope)
        if name == "count" and node["distinct"]:
            self._compare(children, MacroPurpose.EQUALITY, scope)
            return None
        if name == "list_sort" and children and children[0].get("function_name") == "list":  # `list(x ORDER BY x)`
            self._arguments(name, deepcopy(children[0]["children"]), scope)
        origins = self._arguments(name, children, scope)
        families = [origin.type.family for origin in origins]
        for origin in origins if node["distinct"] else ():
            self.operands.group(None if origin.type.has_value else origin)
        if name in ("~~", "!~~") and ComparisonFamily.CITEXT in families:
            node["function_name"] += "*"
        if name == "sum" and families == [ComparisonFamily.INTERVAL]:  # DuckDB cannot sum intervals
            sums = [node | {"alias": "", "children": [nodes.call(part, *children)]} for part in INTERVAL_PARTS]
            nodes.become(node, nodes.call(INTERVAL_OF_PARTS, *sums))
        return None

    def _clauses(self, node: Node, name: str, scope: NameScope) -> None:
        """Rewrite FILTER, ORDER BY and OVER of a function."""
        self._convert(
            [node.get(key) for key in ("filter", "filter_expr", "start_expr", "end_expr", "offset_expr")], scope
        )
        for item in node.get("partitions", ()):
            self._compare([item], MacroPurpose.EQUALITY, scope)
        has_distances = any(re.fullmatch("EXPR_.*_RANGE", node.get(bound, "")) for bound in ("start", "end"))
        for order in (
            *node.get("orders", ()),
            *node.get("arg_orders", ()),
            *node.get("order_bys", {}).get("orders", ()),
        ):
            if has_distances:
                self._convert(order["expression"], scope)
            elif name == "mode" or name.startswith(("quantile", "percentile")):
                self._arguments(name, [order["expression"]], scope)  # WITHIN GROUP gives them their argument
            else:
                self._compare([order["expression"]], MacroPurpose.ORDER, scope)

    def _arguments(self, function: str, arguments: Sequence[Node], scope: NameScope) -> list[TextOrigin]:
        """Give a function each argument as a value or as text. Return the origins of those that are stored as text."""
        origins = []
        for argument in arguments:
            if origin := self._expression(argument, scope):
                origins.append(origin)
                if not _takes_text(function, origin):
                    if not origin.type.has_value:
                        raise refusal(origin, f"is stored as text, on which {function} gives another result")
                    self.operands.convert(argument, origin)
        return origins


def _takes_text(function: str, origin: TextOrigin) -> bool:
    family = origin.type.family
    if family is ComparisonFamily.CITEXT and _IGNORING_CASE.fullmatch(function):
        return False
    if family is ComparisonFamily.JSONB and function == "||":
        return False
    if _OF_TEXT.fullmatch(function) or (function in _OF_TEXT_OR_LIST and family is not ComparisonFamily.ARRAY):
        return True
    if origin.type.has_value or _ORDERING.fullmatch(function):
        return False
    return function in _COLLECTING or family not in (ComparisonFamily.ARRAY, ComparisonFamily.OTHER)


def _purpose(comparison: str) -> MacroPurpose:
    return MacroPurpose.EQUALITY if comparison in _EQUALITIES else MacroPurpose.ORDER


def _at(fields: Sequence[ResultField], number: int) -> ResultField:
    """Return a column by its position, from 1. Raises BadQuery if it may be stored text but cannot be identified."""
    _require_known(fields[:number], fields)
    return fields[number - 1] if 0 < number <= len(fields) else UNKNOWN


def _require_known(counted: Sequence[ResultField], fields: Sequence[ResultField]) -> None:
    origin = next((one.origin for one in fields if one.origin), None)
    if origin and any(one is UNKNOWN for one in counted):
        raise refusal(origin, "is stored as text, and its position is not known", "Select the columns by name.")


def _named(fields: Sequence[ResultField], name: str) -> ResultField | None:
    """Return a column by its name. An alias takes precedence."""
    found = [one for one in fields if one.name.lower() == name.lower() and not one.is_merged]
    return next((one for one in found if one.node.get("alias")), found[0] if found else None)


def _renamed(fields: Sequence[ResultField], names: Sequence[str]) -> list[ResultField]:
    _require_known(fields[: len(names)], fields)
    if any(one is UNKNOWN for one in fields[: len(names)]):
        return [*map(ResultField, names), UNKNOWN]
    return [*(replace(one, name=name) for one, name in zip(fields, names, strict=False)), *fields[len(names) :]]


def _has_star(item: Node) -> bool:
    """Return whether an item of the select list expands to several columns, like `max(COLUMNS(*))`."""
    return item["class"] == "STAR" and item["columns"] or any(map(_has_star, item.get("children", ())))
