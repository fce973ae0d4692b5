"""Build, change and read the nodes of DuckDB's syntax tree, and resolve column names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache

from tiering.query.plan.syntax import Node

_NUMBER = re.compile(r"(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d{1,3})?")


@dataclass(frozen=True, slots=True)
class TextOrigin:
    """Describes a SQL expression whose value is the stored text of part of a document, such as an `_id`.

    Attributes:
        type: The kind of text, as numbers/rewrite.py names it.
        columns: The (dataset, column) pairs that the expression's values can come from.
    """

    type: str
    columns: frozenset[tuple[str, str]]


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


@lru_cache(maxsize=1)
def _literals_by_double(statement: str) -> dict[float, set[Decimal]]:
    literals: dict[float, set[Decimal]] = {}
    for word in _NUMBER.findall(statement):
        literals.setdefault(float(word), set()).add(Decimal(word))
    return literals


def number_text(node: Node, statement: str) -> str | None:
    """Return the digits of a constant that is neither NULL nor a string, or None if it is no number."""
    value_type = node["value"]["type"]
    value = node["value"]["value"]
    if value_type["id"] == "DOUBLE":  # it has an exponent or over 38 digits, and the parser has rounded it
        literals = list(_literals_by_double(statement).get(abs(value), ()))
        return f"{literals.pop().copy_sign(Decimal(value)):f}" if len(literals) == 1 else None
    digits = (value["upper"] << 64) + value["lower"] if isinstance(value, dict) else value
    scale = (value_type.get("type_info") or {}).get("scale", 0)
    return f"{Decimal(f'{digits}e-{scale}'):f}" if type(digits) is int else None  # `true` is no number
