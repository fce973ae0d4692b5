"""Build, change and read the nodes of DuckDB's syntax tree, and resolve column names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache

from tiering.query.plan.syntax import Node
from tiering.query.plan.text_types import ComparisonFamily, TextType

_NUMBER = re.compile(r"(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d{1,3})?")
_NAMED_TYPES = ("UNBOUND", "USER", "INTERVAL", "LIST")


@dataclass(frozen=True, slots=True)
class TextOrigin:
    """Describes a SQL expression that DuckDB sees as text, but that has another type in PostgreSQL, such as an enum.

    Attributes:
        type: The PostgreSQL type.
        columns: The (dataset, column) pairs that the expression's values can come from.
        constants: The constants that the expression's values can come from.
    """

    type: TextType
    columns: frozenset[tuple[str, str]]
    constants: frozenset[str] = frozenset()

    @property
    def names(self) -> list[str]:
        """The sorted names of the columns that the values come from, without the dataset names."""
        return sorted({name for _, name in self.columns})


@dataclass(frozen=True, slots=True)
class ResultField:
    """A column of a table or of a SELECT's result, as tracked while a statement is rewritten.

    Attributes:
        node: An expression that refers to the column within its SELECT.
        is_merged: Whether `JOIN … USING` has merged the column with a column of the left table. Only its qualified name
            then refers to it.
    """

    name: str
    origin: TextOrigin | None = None
    table: str = ""
    node: Node = field(default_factory=dict)
    is_merged: bool = False


UNKNOWN = ResultField("")
"""A placeholder for result columns whose names and number are unknown, such as those of a table function."""


@dataclass(frozen=True, slots=True)
class NameScope:
    """The names that an expression can see: tables, columns, aliases of the select list, and the enclosing query."""

    tables: Mapping[str, Sequence[ResultField]]
    fields: Sequence[ResultField] = ()
    aliases: list[ResultField] = field(default_factory=list)
    outer: NameScope | None = None

    def find(self, path: Sequence[str]) -> ResultField | None:
        """Return the column that a name such as `["orders", "id"]` refers to in this or an enclosing query, or None."""
        name = path[-1].lower()
        table = path[-2].lower() if len(path) > 1 else None
        for candidate in (*self.fields, *self.aliases):
            if candidate.name.lower() == name and (candidate.table == table if table else not candidate.is_merged):
                return candidate
        return self.outer.find(path) if self.outer else None


def call(name: str, *children: Node) -> Node:
    """Build the syntax tree node for a call of the SQL function `name`."""
    order = {"type": "ORDER_MODIFIER", "orders": []}
    return _expression("FUNCTION", "FUNCTION", function_name=name, children=list(children), order_bys=order)


def cast(child: Node, kind: str) -> Node:
    """Build the syntax tree node that casts `child` to a SQL type without parameters, such as BIGINT."""
    return _expression("CAST", "OPERATOR_CAST", child=child, cast_type={"id": kind}, try_cast=False)


def text(value: str) -> Node:
    """Build the syntax tree node for a SQL string constant."""
    return _constant("VARCHAR", value)


def column(*path: str) -> Node:
    """Build the syntax tree node for a column reference, such as `orders.id`."""
    return _expression("COLUMN_REF", "COLUMN_REF", column_names=[part for part in path if part])


def integer(value: int) -> Node:
    """Build the syntax tree node for a SQL integer constant."""
    return _constant("INTEGER", value)


def _constant(kind: str, value: object) -> Node:
    return _expression("CONSTANT", "VALUE_CONSTANT", value={"type": {"id": kind}, "is_null": False, "value": value})


def positional_items(fields: Sequence[ResultField]) -> list[Node]:
    """Build a select list for `select_from` that returns each column of a subquery under its original name."""
    return [column(f"tiering_{index}") | {"alias": output.name} for index, output in enumerate(fields)]


def null_if(value: Node, left: Node, right: Node) -> Node:
    """Build `CASE WHEN left = right THEN NULL ELSE value END`."""
    null = _expression("CONSTANT", "VALUE_CONSTANT", value={"type": {"id": "NULL"}, "is_null": True})
    check = {"when_expr": _expression("COMPARISON", "COMPARE_EQUAL", left=left, right=right), "then_expr": null}
    return _expression("CASE", "CASE_EXPR", case_checks=[check], else_expr=value)


def _expression(category: str, kind: str, **members: object) -> Node:
    return {"class": category, "type": kind, "alias": "", **members}


def replace_node(node: Node, replacement: Node) -> None:
    """Replace an expression in place, keeping its alias."""
    members = replacement | {"alias": node["alias"]}
    node.clear()
    node.update(members)


def wrap_in_call(node: Node, function: str) -> None:
    """Replace an expression in place with `function(expression)`."""
    replace_node(node, call(function, node | {"alias": ""}))


def select_from(query: Node, items: Sequence[Node], modifiers: Sequence[Node] = ()) -> None:
    """Replace a query in place with `SELECT items FROM (query)`. The items come from `positional_items`."""
    names = [f"tiering_{index}" for index in range(len(items))]
    source = {
        "type": "SUBQUERY",
        "alias": "tiering_rows",
        "subquery": {"node": dict(query)},
        "column_name_alias": names,
    }
    query.clear()
    query.update(
        type="SELECT_NODE",
        modifiers=list(modifiers),
        cte_map={"map": []},
        select_list=list(items),
        from_table=source,
        aggregate_handling="STANDARD_HANDLING",
    )


def is_null(node: Node) -> bool:
    """Return whether an expression is the constant NULL."""
    return node.get("class") == "CONSTANT" and bool(node["value"]["is_null"])


def select_position(node: Node) -> int | None:
    """Return the position that an ORDER BY or GROUP BY item refers to, as in `ORDER BY 2`, or None."""
    if node["class"] == "CONSTANT" and node["value"]["type"]["id"] == "INTEGER":
        return int(node["value"]["value"])
    return int(node["index"]) if node["class"] == "POSITIONAL_REFERENCE" else None


def is_plain_numeric(node: Node, statement: str) -> bool:
    """Return whether an expression is a cast to NUMERIC without a precision, which DuckDB parses as DECIMAL(18,3)."""
    size = (node["cast_type"].get("type_info") or {}) if node.get("class") == "CAST" else {}
    return (size.get("width"), size.get("scale")) == (18, 3) and not _has_default_precision(statement)


@lru_cache(maxsize=1)
def _has_default_precision(statement: str) -> bool:
    return re.search(r"\(\s*18\s*,\s*3\s*\)", statement) is not None


@lru_cache(maxsize=1)
def _literals_by_double(statement: str) -> dict[float, set[Decimal]]:
    literals: dict[float, set[Decimal]] = {}
    for word in _NUMBER.findall(statement):
        literals.setdefault(float(word), set()).add(Decimal(word))
    return literals


def constant_text(node: Node, kind: TextType, statement: str) -> str | None:
    """Return a SQL constant as text that PostgreSQL can parse as the type `kind`, or None if it is no such constant."""
    is_numeric = kind.family is ComparisonFamily.NUMERIC
    if node.get("class") == "CAST":
        is_same_type = is_plain_numeric(node, statement) if is_numeric else node["cast_type"]["id"] in _NAMED_TYPES
        return constant_text(node["child"], kind, statement) if is_same_type else None
    if node.get("class") != "CONSTANT" or is_null(node):
        return None
    value_type = node["value"]["type"]
    value = node["value"]["value"]
    if value_type["id"] == "VARCHAR":
        is_number = is_numeric and _NUMBER.fullmatch(value.strip().removeprefix("-"))
        return f"{Decimal(value):f}" if is_number else str(value)
    if not is_numeric:
        return None
    if value_type["id"] == "DOUBLE":  # it has an exponent or over 38 digits, and the parser has rounded it
        literals = list(_literals_by_double(statement).get(abs(value), ()))
        return f"{literals.pop().copy_sign(Decimal(value)):f}" if len(literals) == 1 else None
    digits = (value["upper"] << 64) + value["lower"] if isinstance(value, dict) else value
    scale = (value_type.get("type_info") or {}).get("scale", 0)
    return f"{Decimal(f'{digits}e-{scale}'):f}" if type(digits) is int else None  # `true` is no number
