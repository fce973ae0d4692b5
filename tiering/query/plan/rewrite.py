"""Rewrite a SELECT so that DuckDB handles types such as enums, intervals and arrays as PostgreSQL does.

DuckDB receives these types as text. A column that is only selected stays text, so the result shows each value as
PostgreSQL prints it. The rewrite tracks such columns through aliases, subqueries and CTEs, and converts them where they
are compared or computed with. For example, `ORDER BY x` becomes `ORDER BY order(x)`, and `sum(x)` becomes
`sum(value(x))`.

`order` and `value` stand for macros, which macros.py defines once the rows are fetched. See
docs/decisions/0046-text-types-in-queries.md.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

from tiering.query.plan import nodes
from tiering.query.plan.nodes import UNKNOWN, NameScope, ResultField, TextOrigin
from tiering.query.plan.operands import MacroPurpose, OperandRewriter, column_error
from tiering.query.plan.syntax import VIEW_SCHEMA, Node, walk_tree
from tiering.query.plan.text_types import JSON_PART, ComparisonFamily

_EQUALITIES = ("COMPARE_EQUAL", "COMPARE_NOTEQUAL", "COMPARE_DISTINCT_FROM", "COMPARE_NOT_DISTINCT_FROM")
_PICK_FUNCTIONS = ("first", "last", "any_value", "arbitrary", "lag", "lead", "first_value", "last_value", "nth_value")
_PICK_BY_FUNCTIONS = re.compile(r"arg_?(min|max)(_null)?|(min|max)_by")
_ORDER_FUNCTIONS = re.compile(r"min|max|greatest|least|median|list_sort|(approx_|reservoir_)?(quantile|percentile).*")
_COLLECT_FUNCTIONS = ("list", "array_agg", "list_value", "row", "struct_pack", "mode", "histogram")
_TEXT_FUNCTIONS = re.compile(
    r"!?~~.*|.*like_escape|regexp_.*|json.*|->>|to_json|concat(_ws)?|string_agg|md5|hash|typeof|count|replace|left|right"
    r"|substr(ing)?|[lr]?trim|split_part|string_split|starts_with|ends_with|strpos|position|approx_count_distinct"
)
"""Matches the SQL functions whose arguments can stay text, even if they have another type in PostgreSQL.

PostgreSQL either applies these functions to the value's text too, or does not define them for such types.
"""
_TEXT_OR_LIST_FUNCTIONS = ("||", "length", "len", "contains")
_CASELESS_FUNCTIONS = re.compile(r"regexp_.*|(not_)?like_escape|replace|split_part|strpos|position|translate")
"""The functions that ignore case for citext. Source: https://www.postgresql.org/docs/current/citext.html"""

INTERVAL_PARTS = ("tiering_months", "tiering_days", "tiering_microseconds")
INTERVAL_OF_PARTS = "tiering_interval"


@dataclass(slots=True)
class StatementRewriter:
    """Rewrites a SELECT so that columns that DuckDB receives as text, such as enums, behave as in PostgreSQL.

    The syntax tree is changed in place. Each method that visits an expression returns a TextOrigin if the expression's
    value is still such text, and otherwise None.

    Attributes:
        name_of: Returns the column name that DuckDB gives to an expression in the select list.
        unconverted: The columns that remain text because a DuckDB construct such as SUMMARIZE cannot be rewritten.
    """

    operands: OperandRewriter
    name_of: Callable[[Node], str]
    unconverted: set[str] = field(default_factory=set)

    def rewrite(self, select: Node, datasets: Mapping[str, Sequence[ResultField]]) -> list[ResultField]:
        """Rewrite a SELECT in place so that it follows PostgreSQL's type rules, and return its result columns.

        Raises BadQuery if DuckDB cannot reproduce PostgreSQL's result for an operation.
        """
        qualified_names = {f"{VIEW_SCHEMA}.{name}": fields for name, fields in datasets.items()}
        return self._visit_query(select, NameScope({**datasets, **qualified_names}))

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
        self._convert_subtree([node["where_clause"], node["having"], node["qualify"]], scope)
        for item in node["group_expressions"]:
            number = nodes.select_position(item)
            self.operands.note_grouping(
                _field_at(outputs, number).origin if number else self._visit_expression(item, scope)
            )
        is_distinct = any(m["type"] == "DISTINCT_MODIFIER" and not m["distinct_on_targets"] for m in node["modifiers"])
        if is_distinct or node["aggregate_handling"] == "FORCE_AGGREGATES":
            for output in outputs:
                self.operands.note_grouping(output.origin)
        self._visit_modifiers(node["modifiers"], outputs, scope)
        if node["aggregate_handling"] == "FORCE_AGGREGATES":
            self._aggregate_keys(node["modifiers"])
        return outputs

    def _aggregate_keys(self, modifiers: Sequence[Node]) -> None:
        """Wrap the ORDER BY keys that were rewritten to macro calls in `any_value(…)`.

        This is needed with GROUP BY ALL, after which DuckDB can sort only by result columns and aggregates.
        """
        macros = {macro.name for macro in self.operands.macros.values()}
        for key in (order["expression"] for modifier in modifiers for order in modifier.get("orders", ())):
            names = [part.get("function_name", "") for part in walk_tree(key)]
            if names[0] in macros and not any(
                name in _PICK_FUNCTIONS or _PICK_BY_FUNCTIONS.fullmatch(name) for name in names
            ):
                nodes.wrap_in_call(key, "any_value")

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
        """Rewrite the ORDER BY and DISTINCT ON clauses of a SELECT, so that they compare values as PostgreSQL does.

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
            left = self._convert_outputs(node["left"], left)  # the recursive part may compute with the values
            outer = replace(
                outer, tables={**outer.tables, node["cte_name"].lower(): _rename_fields(left, node["aliases"])}
            )
        right = self._visit_query(node["right"], outer)
        outputs = self._unify_sides(node, left, right) if any(column.origin for column in (*left, *right)) else left
        if not (node.get("setop_all") or node.get("union_all")) or node.get("setop_type") in ("EXCEPT", "INTERSECT"):
            for output in outputs:
                self.operands.note_grouping(output.origin)
        if node["modifiers"] and any(column.origin for column in outputs):  # only a SELECT can sort by an expression
            items = nodes.positional_items(outputs)
            modifiers = node["modifiers"]
            node["modifiers"] = []
            outputs = [replace(column, node=item) for column, item in zip(outputs, items, strict=True)]
            nodes.select_from(node, items, modifiers)
            self._visit_modifiers(modifiers, outputs, NameScope(outer.tables, outputs, [], outer))
        return [column if column is UNKNOWN else ResultField(column.name, column.origin) for column in outputs]

    def _unify_sides(self, node: Node, left: Sequence[ResultField], right: Sequence[ResultField]) -> list[ResultField]:
        """Give the columns on both sides of a UNION, INTERSECT or EXCEPT matching types, and return the columns."""
        _require_known_positions([*left, *right], [*left, *right])
        sides = [(left, nodes.positional_items(left)), (right, nodes.positional_items(right))]
        partners: list[list[tuple[ResultField, Node]]] = []
        for fields, items in sides:
            for index, (column, item) in enumerate(zip(fields, items, strict=True)):
                if node.get("setop_type") == "UNION_BY_NAME":
                    names = [pairs[0][0].name.lower() for pairs in partners]
                    index = names.index(column.name.lower()) if column.name.lower() in names else len(names)
                if index == len(partners):
                    partners.append([])
                if column.node.get("class") == "CONSTANT":
                    nodes.replace_node(item, column.node)
                partners[index].append((column, item))
        outputs = []
        for pairs in partners:
            alternatives = [item for _, item in pairs]
            origins = [column.origin for column, _ in pairs]
            outputs.append(ResultField(pairs[0][0].name, self.operands.unify_alternatives(alternatives, origins)))
        for side, (fields, items) in zip(("left", "right"), sides, strict=True):
            self._project(node[side], fields, items)
        return outputs

    def _convert_outputs(self, query: Node, fields: Sequence[ResultField]) -> list[ResultField]:
        """Convert a subquery's result columns from text to DuckDB types where possible, and return them."""
        items = nodes.positional_items(fields)
        for column, item in zip(fields, items, strict=True):
            self.operands.convert(item, column.origin)
        self._project(query, fields, items)
        return [
            replace(column, origin=None) if column.origin and column.origin.type.has_value else column
            for column in fields
        ]

    def _project(self, query: Node, fields: Sequence[ResultField], items: Sequence[Node]) -> None:
        if items != nodes.positional_items(fields):
            _require_known_positions(fields, fields)
            nodes.select_from(query, items)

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
                self._convert_subtree(node["values"], outer)
                fields = [ResultField(f"col{index}") for index in range(len(node["values"][0]))]
            case "TABLE_FUNCTION":
                self._visit_expression(node["function"], outer)
            case "PIVOT":
                fields = [UNKNOWN, *self._visit_from(node["source"], outer)]
                self._convert_subtree(node["aggregates"], NameScope(outer.tables, fields, [], outer))
            case "SHOW_REF" if node["query"]:
                outputs = self._visit_query(node["query"], outer)
                self._use_as_text(outputs if node["show_type"] == "SUMMARY" else ())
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
        self._convert_subtree(node["condition"], NameScope(outer.tables, [*left, *right], [], outer))
        is_natural = node["ref_type"] == "NATURAL"
        for name in [column.name for column in right if column.name] if is_natural else node["using_columns"]:
            first = _find_field(left, name)
            second = _find_field(right, name)
            if first and second:
                right = [replace(column, is_merged=True) if column is second else column for column in right]
                if origin := first.origin or second.origin:
                    common = self.operands.common_origin([nodes.column(name)] * 2, [first.origin, second.origin])
                    if not common and origin.type.family not in (ComparisonFamily.ENUM, ComparisonFamily.NATIVE):
                        raise column_error(origin, "is joined with a column of another type", "Join with ON instead.")
                    self.operands.note_grouping(common)
                    merged_field = replace(first, origin=common or first.origin, node=nodes.column(name))
                    left = [merged_field if column is first else column for column in left]
        return left if node["join_type"] in ("SEMI", "ANTI") else [*left, *right]

    def _use_as_text(self, fields: Sequence[ResultField]) -> None:
        self.unconverted.update(name for column in fields if column.origin for name in column.origin.names)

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
                self._convert_subtree([check["when_expr"] for check in node["case_checks"]], scope)
                return self._visit_alternatives(
                    [*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]], scope
                )
            case _, "OPERATOR_COALESCE":
                return self._visit_alternatives(node["children"], scope)
            case "LAMBDA", _ if node["expr"]["class"] == "CONSTANT":  # the operator `->` of JSON
                origin = self._visit_expression(node["lhs"], scope)
                return TextOrigin(JSON_PART, origin.columns) if origin else None
            case "LAMBDA", _:
                parameters = [
                    ResultField(child["column_names"][-1])
                    for child in walk_tree(node["lhs"])
                    if "column_names" in child
                ]
                self._convert_subtree(node["expr"], NameScope(scope.tables, parameters, [], scope))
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
                self._use_as_text(scope.fields if node["columns"] else ())
            case _:
                self._convert_subtree(list(node.values()), scope)
        return None

    def _convert_subtree(self, part: Any, scope: NameScope) -> None:
        """Rewrite the expressions in part of a syntax tree to convert values stored as text to DuckDB types."""
        if isinstance(part, dict) and "class" in part:
            self.operands.convert(part, self._visit_expression(part, scope))
        elif isinstance(part, list):
            for child in part:
                self._convert_subtree(child, scope)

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
        return self.operands.unify_alternatives(
            operands, [self._visit_expression(operand, scope) for operand in operands]
        )

    def _visit_cast(self, node: Node, scope: NameScope) -> TextOrigin | None:
        origin = self._visit_expression(node["child"], scope)
        if origin and origin.type.family is ComparisonFamily.NUMERIC:  # DuckDB casts its text correctly
            if nodes.is_plain_numeric(node, self.operands.statement):
                nodes.replace_node(node, node["child"])
                return origin
        elif node["cast_type"]["id"] != "VARCHAR":
            self.operands.convert(node["child"], origin)
        return None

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
            self._convert_subtree(children[0], scope)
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
        if name == "list_sort" and children and children[0].get("function_name") == "list":  # `list(x ORDER BY x)`
            self._visit_arguments(name, deepcopy(children[0]["children"]), scope)
        origins = self._visit_arguments(name, children, scope)
        families = [origin.type.family for origin in origins]
        for origin in origins if node["distinct"] else ():
            self.operands.note_grouping(None if origin.type.has_value else origin)
        if name in ("~~", "!~~") and ComparisonFamily.CITEXT in families:
            node["function_name"] += "*"
        if name == "sum" and families == [ComparisonFamily.INTERVAL]:  # DuckDB cannot sum intervals
            sums = [node | {"alias": "", "children": [nodes.call(part, *children)]} for part in INTERVAL_PARTS]
            nodes.replace_node(node, nodes.call(INTERVAL_OF_PARTS, *sums))
        return None

    def _visit_clauses(self, node: Node, name: str, scope: NameScope) -> None:
        """Rewrite the FILTER, ORDER BY and OVER clauses of a function call to follow PostgreSQL's type rules."""
        self._convert_subtree(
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
                self._convert_subtree(order["expression"], scope)
            elif name == "mode" or name.startswith(("quantile", "percentile")):
                self._visit_arguments(name, [order["expression"]], scope)  # WITHIN GROUP gives them their argument
            else:
                self._visit_comparison([order["expression"]], MacroPurpose.ORDER, scope)

    def _visit_arguments(self, function: str, arguments: Sequence[Node], scope: NameScope) -> list[TextOrigin]:
        """Convert a function's arguments that are stored as text to DuckDB types, unless the function expects text.

        Return a TextOrigin for each argument that is stored as text.
        """
        origins = []
        for argument in arguments:
            if origin := self._visit_expression(argument, scope):
                origins.append(origin)
                if not _takes_text(function, origin):
                    if not origin.type.has_value:
                        raise column_error(origin, f"is stored as text, on which {function} gives another result")
                    self.operands.convert(argument, origin)
        return origins


def _takes_text(function: str, origin: TextOrigin) -> bool:
    family = origin.type.family
    if family is ComparisonFamily.CITEXT and _CASELESS_FUNCTIONS.fullmatch(function):
        return False
    if family is ComparisonFamily.JSONB and function == "||":
        return False
    if _TEXT_FUNCTIONS.fullmatch(function) or (
        function in _TEXT_OR_LIST_FUNCTIONS and family is not ComparisonFamily.ARRAY
    ):
        return True
    if origin.type.has_value or _ORDER_FUNCTIONS.fullmatch(function):
        return False
    return function in _COLLECT_FUNCTIONS or family not in (ComparisonFamily.ARRAY, ComparisonFamily.OTHER)


def _macro_purpose(comparison: str) -> MacroPurpose:
    return MacroPurpose.EQUALITY if comparison in _EQUALITIES else MacroPurpose.ORDER


def _field_at(fields: Sequence[ResultField], number: int) -> ResultField:
    """Return the column at the 1-based position `number`, as in `ORDER BY 2`.

    Raises BadQuery if the positions are unknown and one of the columns may need a conversion from text.
    """
    _require_known_positions(fields[:number], fields)
    return fields[number - 1] if 0 < number <= len(fields) else UNKNOWN


def _require_known_positions(leading_fields: Sequence[ResultField], fields: Sequence[ResultField]) -> None:
    origin = next((column.origin for column in fields if column.origin), None)
    if origin and any(column is UNKNOWN for column in leading_fields):
        raise column_error(origin, "is stored as text, and its position is not known", "Select the columns by name.")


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
