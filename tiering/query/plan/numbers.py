"""Estimate which numeric types a SQL expression can have in PostgreSQL, to warn about integer division and the like.

Name scopes are ignored, so a name may have the type of any column or alias with that name. An unrecognised expression
may have any type. An imprecise estimate therefore causes an unnecessary warning, never a missing one.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import IntEnum

from tiering.model import Column, Kind
from tiering.query.plan.syntax import Node, walk_tree


class NumberType(IntEnum):
    """The PostgreSQL number types, ordered so that arithmetic on two types yields the greater one."""

    INTEGER = 1
    BIGINT = 2
    NUMERIC = 3
    REAL = 4
    DOUBLE = 5
    DATE = 6
    OTHER = 7


INTEGERS = {NumberType.INTEGER, NumberType.BIGINT}
EXACT_NUMBERS = {*INTEGERS, NumberType.NUMERIC}
_UNKNOWN = {*EXACT_NUMBERS, NumberType.DOUBLE}
_TYPE_NAMES = {
    NumberType.INTEGER: "smallint|integer|null",
    NumberType.BIGINT: "bigint",
    NumberType.NUMERIC: "numeric.*|decimal|hugeint",
    NumberType.REAL: "real",
    NumberType.DOUBLE: "double.*|float",
    NumberType.DATE: "date",
    NumberType.OTHER: "interval.*|time.*",
}
_FUNCTION_RESULTS = {
    NumberType.INTEGER: r"\w*length|len|strpos|position|ntile",
    NumberType.BIGINT: "count(_star)?|row_number|(dense_)?rank",
    NumberType.NUMERIC: "date_part",
    NumberType.DOUBLE: r"corr|covar_\w+|regr_\w+|quantile_cont|median|random|pi|epoch|percent_rank|cume_dist",
    NumberType.OTHER: r"now|age|date_trunc|timezone|to_\w+",
}
_LIKE_ALL_ARGUMENTS = ("+", "-", "*", "/", "//", "%", "mod", "greatest", "least")
_LIKE_FIRST_ARGUMENT = re.compile("abs|(arg_)?(min|max)|nullif|lag|lead|first|last|(first|last|nth|any)_value")
_FRACTIONAL = re.compile(r"round|trunc|floor|ceil(ing)?|sqrt|ln|log(10)?|exp|pow(er)?|\^")
AVERAGES = re.compile(r"avg|stddev\w*|variance|var_\w+")
_SUMS = {NumberType.INTEGER: NumberType.BIGINT, NumberType.BIGINT: NumberType.NUMERIC}


class StatementTypes:
    """Infers the possible PostgreSQL number types of a statement's expressions from its columns and aliases.

    Names are compared in lower case.
    """

    def __init__(self, select: Node, columns: Iterable[Column]) -> None:
        self._columns: dict[str, list[Column]] = defaultdict(list)
        self._aliases: dict[str, list[Node]] = defaultdict(list)
        self._types_by_name: dict[str, set[NumberType]] = {}
        self._types_by_node: dict[int, set[NumberType]] = {}
        self._open_names = 0
        for column in columns:
            self._columns[column.name.lower()].append(column)
        for node in walk_tree(select):
            if "class" in node and node["alias"]:
                self._aliases[node["alias"].lower()].append(node)

    def columns_of(self, node: Node) -> Sequence[Column]:
        """Return the table columns that an expression may refer to. The result is empty for aliases and non-columns."""
        name = node.get("column_names", [""])[-1].lower()
        return () if self._aliases[name] else self._columns[name]

    def of(self, node: Node) -> set[NumberType]:
        """Return the PostgreSQL number types that a SQL expression may have."""
        if id(node) in self._types_by_node:
            return self._types_by_node[id(node)]
        types = self._of_expression(node)
        if not self._open_names:  # otherwise an alias has only some of its types yet
            self._types_by_node[id(node)] = types
        return types

    def _of_expression(self, node: Node) -> set[NumberType]:
        match node["class"]:
            case "COLUMN_REF":
                return self._of_name(node["column_names"][-1].lower())
            case "CONSTANT" if node["value"]["type"]["id"] == "VARCHAR":
                return {NumberType.INTEGER}  # it takes the type of the other operand
            case "CONSTANT" if node["value"]["type"]["id"] == "INTEGER":
                return {NumberType.INTEGER}
            case "CONSTANT":
                return _match_types(_TYPE_NAMES, node["value"]["type"]["id"]) or _UNKNOWN
            case "CAST":
                return _match_types(_TYPE_NAMES, node["cast_type"]["id"]) or {NumberType.OTHER}
            case "CASE":
                return self._common_types([*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]])
            case "OPERATOR" if node["type"] == "OPERATOR_COALESCE":
                return self._common_types(node["children"])
            case "SUBQUERY" if "select_list" in node["subquery"]["node"]:
                return self.of(node["subquery"]["node"]["select_list"][0])
            case "FUNCTION" | "WINDOW":
                return self._of_call(node["function_name"].lower(), node["children"])
        return _UNKNOWN

    def _of_name(self, name: str) -> set[NumberType]:
        if name not in self._types_by_name:
            types = {number_type for column in self._columns[name] for number_type in _column_types(column)}
            self._types_by_name[name] = types  # for `sum(x) AS x`
            self._open_names += 1
            for node in self._aliases[name]:
                if node.get("column_names", [""])[-1].lower() != name:
                    types.update(self.of(node))
            self._open_names -= 1
        return set(self._types_by_name[name] or _UNKNOWN)

    def _of_call(self, name: str, arguments: Sequence[Node]) -> set[NumberType]:
        if name in _LIKE_ALL_ARGUMENTS:
            types = self._common_types(arguments)
            return types | {NumberType.INTEGER} if name == "-" and NumberType.DATE in types else types
        types = self._common_types(arguments[:1])
        if name == "sum":
            return {_SUMS.get(number_type, number_type) for number_type in types}
        if AVERAGES.fullmatch(name) or _FRACTIONAL.fullmatch(name):
            return {NumberType.DOUBLE if kind is NumberType.REAL else max(kind, NumberType.NUMERIC) for kind in types}
        if _LIKE_FIRST_ARGUMENT.fullmatch(name):
            return types
        return _match_types(_FUNCTION_RESULTS, name) or _UNKNOWN

    def _common_types(self, operands: Sequence[Node]) -> set[NumberType]:
        types = {NumberType.INTEGER}
        for operand in operands:
            types = {max(left, right) for right in self.of(operand) for left in types}
        return types


def _column_types(column: Column) -> set[NumberType]:
    may_be_domain = column.kind is Kind.EXACT_TEXT
    return _match_types(_TYPE_NAMES, column.pg_type) or (_UNKNOWN if may_be_domain else {NumberType.OTHER})


def _match_types(patterns: dict[NumberType, str], name: str) -> set[NumberType]:
    return {number_type for number_type, pattern in patterns.items() if re.fullmatch(pattern, name.lower())}
