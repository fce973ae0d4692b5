"""Estimate whether a SQL expression can be text or a time, and which columns it is computed from.

times.py uses this to decide whether a statement depends on the time zone or date style. Name scopes are ignored, so a
name has the properties of every column and alias with that name. That can cause an unnecessary refusal, but never a
missing one.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Flag, auto

from tiering.model import Column, Kind
from tiering.query.plan.syntax import Node, walk_tree


class Trait(Flag):
    """Flags for the properties that a SQL expression's values may have, such as being text or a timestamp."""

    NONE = 0
    TEXT = auto()
    INSTANT = auto()
    """The value may be a PostgreSQL `timestamptz`."""
    WALL_CLOCK = auto()
    """The value may be a `date` or a `timestamp` without a time zone."""
    LITERAL = auto()
    """The value may be a quoted constant, whose SQL type depends on where it is used."""
    WITHOUT_OFFSET = auto()
    """The value may be a date or time literal without a UTC offset, such as '2024-03-01 08:00'."""
    YEAR_NOT_FIRST = auto()
    """The value may be a date literal that does not start with a four-digit year, such as '05/03/24'."""
    ABBREVIATED_ZONE = auto()
    """The value may be a time literal with an abbreviated time zone, such as '2024-03-01 08:00:00 CST'."""


DATED = Trait.INSTANT | Trait.WALL_CLOCK
YEAR_NOT_FIRST = r"^\s*\d{1,2}[-/\\ ]\d{1,2}[-/\\ ]\d"
_WITHOUT_OFFSET = re.compile(r"\s*\d+[-/]\d+[-/]\d+([ T][\d:.]+)?\s*")
_ABBREVIATED_ZONE = re.compile(r":[\d.]+ *(?!UTC|GMT)[A-Z]{3,5} *$", re.IGNORECASE)

_KIND_TRAITS = {
    Kind.TEXT: Trait.TEXT,
    Kind.TIMESTAMPTZ: Trait.INSTANT,
    Kind.TIMESTAMP: Trait.WALL_CLOCK,
    Kind.DATE: Trait.WALL_CLOCK,
}
CAST_TRAITS = {
    "VARCHAR": Trait.TEXT,
    "TIMESTAMP WITH TIME ZONE": Trait.INSTANT,
    "TIME WITH TIME ZONE": Trait.INSTANT,
    "TIMESTAMP": Trait.WALL_CLOCK,
    "DATE": Trait.WALL_CLOCK,
}
LOCAL_NOW = re.compile(r"today|current_(date|time|localtime(stamp)?)|get_current_time|localtime(stamp)?")
"""The functions and keywords that return the present date or time in the session's time zone."""
_FUNCTION_TRAITS = (
    (re.compile(r"now|(get_)?current_timestamp|transaction_timestamp|to_timestamp|make_timestamptz"), Trait.INSTANT),
    (re.compile(rf"make_(date|timestamp)|date|{LOCAL_NOW.pattern}"), Trait.WALL_CLOCK),
    (re.compile(r"timezone|(try_)?strptime"), DATED),
    (
        re.compile(
            r"\|\||->>|concat(_ws)?|lower|upper|left|right|substr(ing)?|[lr]?trim|[lr]pad|replace|reverse|repeat|format"
            r"|translate|split_part|string_(agg|split)|regexp_(replace|extract)|json_extract_string|strftime|\w+name"
        ),
        Trait.TEXT,
    ),
)
PICKING_FUNCTIONS = re.compile(
    r"(arg_?)?(min|max)|(min|max)_by|greatest|least|nullif|first|last|(first|last|nth|any)_value|lag|lead|mode"
    r"|row|list|list_value|array_agg|unnest|median|quantile_disc"
)
"""Matches the SQL functions that return one or more of their input values unchanged, such as `max` and `lag`."""
_DATE_ARITHMETIC = ("+", "-", "date_trunc", "time_bucket")


@dataclass(frozen=True, slots=True)
class Values:
    """The possible properties of a SQL expression's values, such as text or a time, and their source columns."""

    traits: Trait = Trait.NONE
    columns: frozenset[Column] = frozenset()

    def __or__(self, other: Values) -> Values:
        return Values(self.traits | other.traits, self.columns | other.columns)


class StatementValues:
    """Infers whether each expression in a statement can be text or a time, and which columns it uses."""

    def __init__(self, select: Node, columns: Iterable[Column]) -> None:
        self._by_name: dict[str, Values] = defaultdict(Values)
        self._aliases: dict[str, list[Node]] = defaultdict(list)
        self._by_node: dict[int, Values] = {}
        for column in columns:
            traits = _KIND_TRAITS.get(column.kind, Trait.NONE)
            self._by_name[column.name.lower()] |= Values(traits, frozenset({column}))
        self._all_columns = Values()
        for values in self._by_name.values():
            self._all_columns |= values
        for node in walk_tree(select):
            self._note_names(node)

    def _note_names(self, node: Node) -> None:
        if "class" in node and node["alias"]:
            self._aliases[node["alias"].lower()].append(node)
        names = node.get("column_name_alias") or node.get("aliases") or []
        query = (node.get("subquery") or node.get("query") or {}).get("node")
        if "setop_type" in node:  # the left side names the columns of the right side
            query = node["right"]
            names = [item["alias"] or item.get("column_names", [""])[-1] for item in _first_items(node)]
        for items in list_select_lists(query) if query and names else ():
            for name, item in zip(names, items, strict=False):
                self._aliases[name.lower()].append(item)

    def unite(self, nodes: Iterable[Node]) -> Values:
        """Return the combined properties (such as text or a time) and source columns of several SQL expressions."""
        values = Values()
        for node in nodes:
            values |= self.of(node)
        return values

    def of(self, node: Node) -> Values:
        """Return a SQL expression's possible properties, such as text or a time, and its source columns."""
        if id(node) not in self._by_node:
            self._by_node[id(node)] = self._of_expression(node)
        return self._by_node[id(node)]

    def _of_expression(self, node: Node) -> Values:
        match node["class"]:
            case "CONSTANT":
                return Values(_constant_traits(node))
            case "COLUMN_REF":
                return self._of_name(node["column_names"][-1].lower())
            case "STAR" | "POSITIONAL_REFERENCE":
                return self._all_columns
            case "CAST":
                return Values(CAST_TRAITS.get(node["cast_type"]["id"], Trait.NONE), self.of(node["child"]).columns)
            case "SUBQUERY" if node["subquery_type"] == "SCALAR":
                return self.unite(_first_outputs(node))
            case "FUNCTION" | "WINDOW":
                return self._of_call(node)
        operands = self.unite(list_operands(node))
        is_choice = node["class"] == "CASE" or node["type"] in ("OPERATOR_COALESCE", "ARRAY_EXTRACT")
        return operands if is_choice else Values(columns=operands.columns)

    def _of_name(self, name: str) -> Values:
        if name not in self._by_name and name not in self._aliases:
            return Values(_function_traits(name))  # a keyword such as CURRENT_DATE, or from VALUES
        # The aliases are taken out first, because one may refer to its own name, as in `sum(x) AS x`.
        for node in self._aliases.pop(name, ()):
            self._by_name[name] = self._by_name[name] | self._of_expression(node)
        return self._by_name[name]

    def _of_call(self, node: Node) -> Values:
        name = function_name(node)
        arguments = self.unite(list_operands(node))
        if PICKING_FUNCTIONS.fullmatch(name):
            return arguments
        kept_traits = arguments.traits & DATED if name in _DATE_ARITHMETIC else Trait.NONE
        return Values(kept_traits | _function_traits(name), arguments.columns)


def list_expressions(select: Node) -> list[Node]:
    """List every expression of a statement that is not a constant."""
    return [node for node in walk_tree(select) if node.get("class") not in (None, "CONSTANT")]


def list_operands(node: Node) -> list[Node]:
    """List the operands of a SQL expression, such as a function's arguments or the result branches of a CASE."""
    if node["class"] == "CASE":
        return [*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]]
    if node["class"] == "SUBQUERY":
        return [node["child"], *_first_outputs(node)] if node["subquery_type"] == "ANY" else []
    keys = ("child", "left", "right", "input", "lower", "upper")
    operands = [*node.get("children", ()), *(node[key] for key in keys if key in node)]
    if function_name(node) in ("mode", "quantile_disc"):  # WITHIN GROUP gives them their argument
        operands += [order["expression"] for order in node.get("order_bys", {}).get("orders", ())]
    return operands


def list_select_lists(query: Node) -> list[Sequence[Node]]:
    """Return the select lists of a query: one for a plain SELECT, or one per branch of a UNION, INTERSECT or EXCEPT."""
    select_lists = []
    pending = [query]
    while pending:
        part = pending.pop()
        if "select_list" in part:
            select_lists.append(part["select_list"])
        else:
            pending += [part[side] for side in ("right", "left") if side in part]
    return select_lists


def _first_items(query: Node) -> Sequence[Node]:
    while "left" in query:
        query = query["left"]
    items: Sequence[Node] = query.get("select_list", ())
    return items


def _first_outputs(subquery: Node) -> list[Node]:
    return [items[0] for items in list_select_lists(subquery["subquery"]["node"])]


def function_name(node: Node) -> str:
    """Return the lower-case function name of a syntax tree node, or "" if the node is not a function call."""
    return str(node.get("function_name", "")).lower()


def string_value(node: Node) -> str:
    """Return the value of a syntax tree node that is a string constant, or "" for any other node."""
    is_string = node.get("class") == "CONSTANT" and node["value"]["type"]["id"] == "VARCHAR"
    return str(node["value"]["value"]) if is_string else ""


def _function_traits(name: str) -> Trait:
    return next((traits for pattern, traits in _FUNCTION_TRAITS if pattern.fullmatch(name)), Trait.NONE)


def _constant_traits(node: Node) -> Trait:
    if node["value"]["is_null"] or node["value"]["type"]["id"] != "VARCHAR":
        return Trait.NONE
    traits = Trait.LITERAL
    if _WITHOUT_OFFSET.fullmatch(string_value(node)):
        traits |= Trait.WITHOUT_OFFSET
    if re.search(YEAR_NOT_FIRST, string_value(node)):
        traits |= Trait.YEAR_NOT_FIRST
    if _ABBREVIATED_ZONE.search(string_value(node)):
        traits |= Trait.ABBREVIATED_ZONE
    return traits
