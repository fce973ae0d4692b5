"""Push `count`, `sum`, `min` and `max` down to PostgreSQL, by splitting a SELECT into partial aggregates.

PostgreSQL then sends one row per group, and DuckDB combines the partial results. If the statement uses any construct
that is not listed here, the individual rows are fetched instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace

from tiering.model import Column, Kind
from tiering.query.plan import nodes
from tiering.query.plan.syntax import Node, walk_tree

_SUM_DIGITS = 38
_SUMMED_DIGITS_MAX = 24
_INTEGERS = (Kind.INT2, Kind.INT4, Kind.INT8)
_ORDERED_KINDS = (*_INTEGERS, Kind.DECIMAL, Kind.FLOAT4, Kind.FLOAT8, Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)
_GROUPABLE_KINDS = (*_INTEGERS, Kind.TEXT, Kind.BOOL, Kind.UUID, Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)
_WITH_SPECIALS = (Kind.DECIMAL, Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)
_EXTREMES = ("min", "max")
_SCALAR_CLASSES = ("COLUMN_REF", "CONSTANT", "CAST", "COMPARISON", "CONJUNCTION", "OPERATOR", "CASE", "BETWEEN")
_SCALAR_FUNCTIONS = ("+", "-", "*", "/", "//", "%", "||", "round", "abs", "greatest", "least", "nullif")


@dataclass(frozen=True, slots=True)
class ColumnAggregate:
    """One aggregate call in a query, such as `sum(price)`. `column` is None for `count(*)`."""

    function: str
    column: Column | None

    @property
    def is_integer_sum(self) -> bool:
        """Whether this is a sum of integers, whose type is HUGEINT in DuckDB and `numeric` in PostgreSQL."""
        return self.function == "sum" and self.column is not None and self.column.kind in _INTEGERS


@dataclass(frozen=True, slots=True)
class AggregateSummary:
    """The GROUP BY columns (`groups`) and the aggregates (`measures`) that PostgreSQL can compute for a query."""

    groups: tuple[Column, ...]
    measures: tuple[ColumnAggregate, ...]

    def result_column(self, measure: ColumnAggregate) -> Column:
        """Describe the column in which PostgreSQL returns its partial result for the aggregate `measure`."""
        name = f"tiering measure {self.measures.index(measure)}"
        column = measure.column
        if column is None or measure.function == "count":
            return Column(name, "bigint", Kind.INT8)
        if measure.function == "sum":
            return Column(name, f"numeric({_SUM_DIGITS},{column.scale})", Kind.DECIMAL, _SUM_DIGITS, column.scale)
        return replace(column, name=name, nullable=True)

    @property
    def columns(self) -> tuple[Column, ...]:
        """The columns that PostgreSQL returns when it aggregates: the GROUP BY columns, then the aggregates."""
        return (*self.groups, *map(self.result_column, self.measures))


def find_summary(select: Node, columns: Sequence[Column], key: Sequence[str]) -> AggregateSummary | None:
    """Return the GROUP BY columns and aggregates of a SELECT if PostgreSQL can compute them, or else None.

    The SELECT must read a single dataset. This function does not check the WHERE clause.
    """
    if not _is_simple_select(select):
        return None
    by_name = {column.name.lower(): column for column in columns}
    aliases = {item["alias"].lower() for item in select["select_list"]}
    groups: dict[str, Column] = {}
    measures: list[ColumnAggregate] = []
    for node, measure in _iter_expressions(_clauses_after_where(select), by_name):
        if measure:
            measures.append(measure)
        elif node["class"] not in _SCALAR_CLASSES and node.get("function_name") not in _SCALAR_FUNCTIONS:
            return None
        elif column := _column_of(node, by_name):
            groups[column.name] = column
        elif node["class"] == "COLUMN_REF" and ".".join(node["column_names"]).lower() not in aliases:
            return None
    is_grouped = bool(select["group_expressions"]) or select["aggregate_handling"] != "STANDARD_HANDLING"
    if not measures or is_grouped != bool(groups) or groups.keys() >= set(key):
        return None
    if any(column.kind not in _GROUPABLE_KINDS for column in groups.values()):
        return None
    # NaN and the infinities are NULL in a query, in every tier. The extremes show whether a part has any.
    measures += [
        ColumnAggregate(edge, column) for column in columns if column.kind in _WITH_SPECIALS for edge in _EXTREMES
    ]
    return AggregateSummary(tuple(groups.values()), tuple(dict.fromkeys(measures)))


def combine_partial_aggregates(
    select: Node, summary: AggregateSummary, parts: Node, name_of: Callable[[Node], str]
) -> Node:
    """Return a copy of a SELECT that combines partial aggregates, for example by summing up partial counts.

    `parts` is a subquery that has already applied the WHERE clause, and returns the partial aggregates in
    `summary.columns`.
    """
    new_select = deepcopy(select)
    columns = (*summary.groups, *(measure.column for measure in summary.measures if measure.column))
    by_name = {column.name.lower(): column for column in columns}
    for item in new_select["select_list"]:
        if not item["alias"] and item["class"] != "COLUMN_REF":
            item["alias"] = name_of(item)
    for node, measure in list(_iter_expressions(_clauses_after_where(new_select), by_name)):
        if measure:
            is_count = measure.function == "count"
            total = nodes.call(
                "sum" if is_count else measure.function, nodes.column(summary.result_column(measure).name)
            )
            nodes.replace_node(node, nodes.cast(total, "BIGINT") if is_count else total)
    table = select["from_table"]
    return new_select | {"from_table": parts | {"alias": table["alias"] or table["table_name"]}, "where_clause": None}


def _is_simple_select(select: Node) -> bool:
    if select["type"] != "SELECT_NODE" or select["cte_map"]["map"] or select["sample"] or select["qualify"]:
        return False
    table = select["from_table"]
    is_table = table["type"] == "BASE_TABLE" and not table["sample"] and not table["column_name_alias"]
    return is_table and len(select["group_sets"]) <= 1


def _clauses_after_where(select: Node) -> list[object]:
    """List the clauses of a SELECT that are evaluated after WHERE.

    ORDER BY keys that are output aliases are omitted, because they do not refer to the table's column of that name.
    """
    aliases = {item["alias"].lower() for item in select["select_list"]}
    modifiers: list[object] = []
    for modifier in select["modifiers"]:
        keys = [order["expression"] for order in modifier.get("orders", ())]
        modifiers += [key for key in keys if ".".join(key.get("column_names", ["*"])).lower() not in aliases]
        modifiers += [] if keys else [modifier]
    return [select["select_list"], select["group_expressions"], select["having"], modifiers]


def _iter_expressions(part: object, by_name: Mapping[str, Column]) -> Iterator[tuple[Node, ColumnAggregate | None]]:
    """Yield each expression in part of a syntax tree, paired with its ColumnAggregate if it is an aggregate call.

    Other expressions are paired with None. The arguments of aggregates are skipped.
    """
    argument_ids: set[int] = set()
    for node in walk_tree(part):
        if "class" in node and id(node) not in argument_ids:
            if measure := _measure_of(node, by_name):
                argument_ids.update(map(id, node["children"]))
            yield node, measure


def _measure_of(node: Node, by_name: Mapping[str, Column]) -> ColumnAggregate | None:
    if node["class"] != "FUNCTION" or node["schema"] or node["export_state"]:
        return None
    if node["distinct"] or node["filter"] or node["order_bys"]["orders"]:
        return None
    function = node["function_name"]
    children = node["children"]
    if function == "count_star":
        return ColumnAggregate("count", None)
    if len(children) != 1 or (column := _column_of(children[0], by_name)) is None:
        return None
    # The sum of floats depends on their order, and the minimum of text on its collation.
    is_exact = column.kind in _INTEGERS or (column.kind is Kind.DECIMAL and column.precision <= _SUMMED_DIGITS_MAX)
    is_allowed = {
        "count": True,
        "sum": is_exact,
        "min": column.kind in _ORDERED_KINDS,
        "max": column.kind in _ORDERED_KINDS,
    }
    return ColumnAggregate(function, column) if is_allowed.get(function) else None


def _column_of(node: Node, by_name: Mapping[str, Column]) -> Column | None:
    path = node.get("column_names", ())
    return by_name.get(path[-1].lower()) if 1 <= len(path) <= 2 else None
