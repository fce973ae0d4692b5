"""Analyse a query's syntax tree to find the datasets and columns that it uses, and the filters to push down.

The tree comes from DuckDB's `json_serialize_sql`. This analysis only reduces how much is fetched, and DuckDB still
evaluates the whole query. If a construct is not recognised, it is therefore safe to fetch everything.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tiering.errors import PermanentError
from tiering.model import EXACT_COLUMN

Node = dict[str, Any]

_OPERATORS = {
    "COMPARE_EQUAL": "=",
    "COMPARE_GREATERTHAN": ">",
    "COMPARE_GREATERTHANOREQUALTO": ">=",
    "COMPARE_LESSTHAN": "<",
    "COMPARE_LESSTHANOREQUALTO": "<=",
}
_MIRRORED_OPERATORS = {"=": "=", ">": "<", ">=": "<=", "<": ">", "<=": ">="}
_JOINS = ("INNER", "LEFT", "RIGHT", "OUTER")
_NOW_FUNCTIONS = ("now", "get_current_timestamp", "current_timestamp", "transaction_timestamp", "current_date", "today")
_NOW_KEYWORDS = ("current_date", "current_timestamp", "localtimestamp")
"""Keywords for the current time, which DuckDB parses as column names. A real column of that name overrides them."""
_ARITHMETIC = ("+", "-")
_IMMUTABLE_FUNCTIONS = (
    "to_years", "to_months", "to_weeks", "to_days", "to_hours", "to_minutes", "to_seconds", "trunc", "date_trunc",
    "to_timestamp", "make_date", "make_timestamp", "make_timestamptz", "timezone", "*", "/",
)  # fmt: skip
_TRUNCATED_DAYS = {"minute": 1, "hour": 1, "day": 1, "week": 7, "month": 31, "quarter": 92, "year": 366}
"""For each `date_trunc` precision, the maximum number of calendar days that truncate to the same value."""
_TABLE_READERS = ("query_table", "histogram", "histogram_values")
"""The table functions that take a table's name."""

ZONE_YEARS = (1970, 2038)
"""The engines' time zones are compared from the first of these years until the second."""
ZONE_GUARD = "tiering_in_zone_years"
"""A DuckDB macro that returns a time unchanged, and fails if it is outside ZONE_YEARS."""
DECIMAL_OF_TEXT = "tiering_decimal"
"""A DuckDB macro that converts a `numeric` that is stored as text, and fails if the value does not fit a DECIMAL."""

VIEW_CATALOG = "temp"
VIEW_SCHEMA = "main"
"""The DuckDB schema that contains the views of the fetched rows."""

_DATA_FUNCTIONS = (
    "unnest", "range", "generate_series", "repeat", "repeat_row", "json_each", "json_tree", "summary", "histogram",
    "histogram_values", "query_table", "duckdb_columns", "duckdb_functions", "duckdb_keywords", "duckdb_tables",
    "duckdb_types", "duckdb_views", "pragma_table_info", "pg_timezone_names", "icu_calendar_names",
)  # fmt: skip
"""The allowed table functions: value generators, table metadata and DuckDB's own catalogs."""
ONLY_DATA = "A query can read only the datasets and your tables, not the ledger, files, other hosts or settings."
DIALECT = "Write the statement in DuckDB's SQL. See docs/reference/queries.md#duckdbs-sql."


class BadQuery(PermanentError):
    """The query is invalid or not allowed."""


def removed_dataset_error(name: str) -> BadQuery:
    """Build the error for a query of a dataset that is missing from the policy, whose moved rows it would lack."""
    cause = f"{name} has moved rows, but is no longer in the policy, so the result would lack them"
    return BadQuery("query", "SQL", cause, "Put the dataset back into the policy file.")


@dataclass(frozen=True, slots=True)
class ColumnFilter:
    """A condition of the form `column operator constant` that every result row satisfies.

    An IN list is represented by the operator `=` with several values.

    A nonzero `days_after` means that the condition is on a date derived from the column, such as `ts::date`. The
    column's value can then be up to `days_before` days before the start of that date, or up to `days_after` days after
    it.
    """

    column: str
    operator: str
    values: tuple[Node, ...] = field(compare=False)
    days_before: int = 0
    days_after: int = 0


@dataclass(frozen=True, slots=True)
class TableUse:
    """One reference to a dataset in a SQL statement, with the conditions that apply to that reference.

    Attributes:
        select: The SELECT whose FROM clause contains the reference, or None if no filter can be pushed down.
        conditions: The WHERE and ON conditions that a row must satisfy to affect that SELECT.
        merged_names: The column names that may refer to another table because of a `JOIN … USING`.
    """

    table: Node
    columns: Sequence[str]
    select: Node | None = None
    conditions: tuple[Node, ...] = ()
    merged_names: frozenset[str] = frozenset()
    filters: tuple[ColumnFilter, ...] = ()

    @property
    def alias(self) -> str:
        """The table's alias in the statement, or its name if it has no alias, in lower case."""
        return str(self.table["alias"] or self.table["table_name"]).lower()

    @property
    def names(self) -> list[str]:
        """The names of the table's columns in the statement, in lower case and with any aliases applied."""
        aliases = self.table["column_name_alias"]
        return [name.lower() for name in (*aliases, *self.columns[len(aliases) :])]

    def column_of(self, node: Node) -> str | None:
        """Return the name of the dataset's column that an expression refers to, or None if it is not such a column."""
        if node.get("class") != "COLUMN_REF":
            return None
        path = [str(part).lower() for part in node["column_names"]]
        # In WHERE a column wins over an alias, and a name that two tables have is an error unless a join merges them.
        is_own_column = path[:-1] == [self.alias] or (len(path) == 1 and path[0] not in self.merged_names)
        matches = [column for column, name in zip(self.columns, self.names, strict=False) if name == path[-1]]
        return matches[0] if is_own_column and len(matches) == 1 else None


@dataclass(frozen=True, slots=True)
class DatasetNeed:
    """The columns that a query uses from one dataset, and all of the query's references to that dataset."""

    dataset: str
    columns: tuple[str, ...]
    uses: tuple[TableUse, ...]
    wants_exact: bool


def require_select(tree: Node) -> Node:
    """Return the SELECT node from DuckDB's parse result for a SQL text.

    Raises:
        BadQuery: The text has a syntax error, or is not exactly one SELECT.
    """
    hint = f"Write exactly one SELECT statement; queries are read-only. {ONLY_DATA}"
    if tree.get("error"):
        cause = str(tree.get("error_message", "syntax error"))
        if tree.get("error_type") == "not implemented":
            cause = "only SELECT statements are supported"
        elif "syntax error" in cause:
            hint = DIALECT
        raise BadQuery("query", "SQL", cause, hint)
    statements = tree.get("statements", [])
    if len(statements) != 1:
        raise BadQuery("query", "SQL", f"the text contains {len(statements)} statements", hint)
    node: Node = statements[0]["node"]
    return node


def require_data_only(select: Node) -> None:
    """Raise BadQuery if a SELECT calls a table function that is not allowed, such as one that reads files or secrets.

    Disabling external access in DuckDB is not enough, because its temporary files and the names of its secrets stay
    readable.
    """
    for node in walk_tree(select):
        if node.get("type") == "TABLE_FUNCTION":
            name = str(node["function"].get("function_name", "")).lower()
            if name not in _DATA_FUNCTIONS:
                hint = f"{ONLY_DATA} The allowed table functions are {', '.join(_DATA_FUNCTIONS)}."
                raise BadQuery("query", "SQL", f"{name or 'this expression'} is not allowed in FROM", hint)


def find_dataset_needs(select: Node, columns_of: Mapping[str, Sequence[str]]) -> list[DatasetNeed]:
    """List what a query needs from each dataset that it names. `select` is the result of `require_select`."""
    if not columns_of:
        return []
    tables = [node for node in walk_tree(select) if node.get("type") == "BASE_TABLE"]
    words = set(_iter_strings(select))
    has_table_reader = any(
        node.get("function", {}).get("function_name") in _TABLE_READERS for node in walk_tree(select)
    )
    hidden_keywords = _defined_names(select, columns_of).intersection(_NOW_KEYWORDS)
    selects = [node for node in walk_tree(select) if node.get("type") == "SELECT_NODE" and not has_table_reader]
    paths = [node["column_names"] for node in walk_tree(select) if node.get("class") == "COLUMN_REF"]
    wants_exact = any(EXACT_COLUMN in map(str.lower, path) for path in paths)
    needs = []
    for dataset, columns in columns_of.items():
        references = [node for node in tables if node["table_name"].lower() == dataset and is_view_reference(node)]
        if references:
            used_columns = columns
            if not _needs_all_columns(select, references, columns):
                renamed_count = max(len(node["column_name_alias"]) for node in references)
                used_columns = [*columns[:renamed_count], *(c for c in columns[renamed_count:] if c.lower() in words)]
            uses = tuple(_describe_use(selects, table, columns, hidden_keywords) for table in references)
            needs.append(DatasetNeed(dataset, tuple(used_columns), uses, wants_exact))
    return needs


def count_filters(select: Node) -> int:
    """Count the AND-ed conditions in a SELECT's WHERE clause, with BETWEEN counting as two.

    This is the number of filters that result if the whole clause can be pushed down.
    """
    conditions = _conjuncts(select["where_clause"]) if select["where_clause"] else ()
    return sum(2 if condition["type"] == "COMPARE_BETWEEN" else 1 for condition in conditions)


def is_view_reference(table: Node) -> bool:
    """Return whether a table reference has no schema, or has the DuckDB schema that holds the views of fetched rows."""
    return {table["catalog_name"].lower(), table["schema_name"].lower()} <= {"", VIEW_CATALOG, VIEW_SCHEMA}


def _defined_names(select: Node, columns_of: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the names of all dataset columns and of all aliases in a statement, in lower case."""
    aliases = [node.get(key) for node in walk_tree(select) for key in ("alias", "aliases", "column_name_alias")]
    return set(_iter_strings([aliases, *map(list, columns_of.values())]))


def _needs_all_columns(select: Node, references: Sequence[Node], columns: Sequence[str]) -> bool:
    """Return whether the query can use columns without naming them: `*`, `#1`, a whole-row reference, NATURAL JOIN."""
    rows = {str(node["alias"] or node["table_name"]).lower() for node in references}
    names = {column.lower() for column in columns}
    unused_ids: set[int] = set()
    for node in walk_tree(select):
        if node.get("subquery_type") == "EXISTS":
            unused_ids.update(map(id, _list_unused_stars(node["subquery"]["node"])))
        if node.get("class") in ("STAR", "POSITIONAL_REFERENCE") and id(node) not in unused_ids:
            return True
        if node.get("type") in ("PIVOT", "SHOW_REF", "COLUMN_DATA", "TABLE_FUNCTION"):
            return True
        if node.get("ref_type") in ("NATURAL", "POSITIONAL"):
            return True
        if node.get("class") == "COLUMN_REF":
            first_name = str(node["column_names"][0]).lower()
            if first_name in rows and (len(node["column_names"]) == 1 and first_name not in names):
                return True
    return False


def _list_unused_stars(select: Node) -> list[Node]:
    """List the `*` items of an `EXISTS (SELECT * …)` subquery, for which no columns need to be fetched.

    Return an empty list if a clause such as DISTINCT or EXCEPT could make the columns matter.
    """
    if select["type"] != "SELECT_NODE" or select["modifiers"] or select["group_expressions"]:
        return []
    if select["aggregate_handling"] != "STANDARD_HANDLING":
        return []
    clauses = ("columns", "exclude_list", "qualified_exclude_list")
    return [item for item in select["select_list"] if item["class"] == "STAR" and not any(map(item.get, clauses))]


def _describe_use(selects: Sequence[Node], table: Node, columns: Sequence[str], hidden_keywords: set[str]) -> TableUse:
    """Build the TableUse for a table reference: find its SELECT, and the filters in the WHERE and ON clauses."""
    use = TableUse(table, columns)
    select = next((node for node in selects if _find_joins(node["from_table"], table) is not None), None)
    if select is None or table["sample"] or select["sample"]:
        return use
    joins = _find_joins(select["from_table"], table) or []
    clauses = [select["where_clause"]]
    for join, side in joins:
        # An outer join keeps the rows of its own side that fail its condition.
        if join["join_type"] == "INNER" or (join["join_type"], side) in (("LEFT", "right"), ("RIGHT", "left")):
            clauses.append(join["condition"])
    # A merged column has the value of the left side, unless the join keeps unmatched rows of the right one.
    own_joins = {id(join) for join, side in joins if side == "left" and join["join_type"] in ("INNER", "LEFT")}
    merged_names: set[str] = set()
    for join in walk_tree(select["from_table"]):
        if join.get("ref_type") == "NATURAL":
            merged_names.update(use.names)
        elif id(join) not in own_joins:
            merged_names.update(name.lower() for name in join.get("using_columns", ()))
    conditions = tuple(condition for clause in filter(None, clauses) for condition in _conjuncts(clause))
    use = replace(use, select=select, conditions=conditions, merged_names=frozenset(merged_names))
    filters = [column_filter for condition in conditions for column_filter in _filters_of(condition, use.column_of)]
    return replace(use, filters=tuple(f for f in filters if hidden_keywords.isdisjoint(_iter_strings(list(f.values)))))


def _find_joins(source: Node, table: Node) -> list[tuple[Node, str]] | None:
    """Return the joins that enclose a table in a FROM clause, each with the table's side, "left" or "right".

    Return None if the table is not found, or is inside anything but inner, outer and cross joins.
    """
    if source is table:
        return []
    is_join = source.get("type") == "JOIN" and source.get("join_type") in _JOINS
    if is_join and source.get("ref_type") in ("REGULAR", "CROSS"):
        for side in ("left", "right"):
            if (joins := _find_joins(source[side], table)) is not None:
                return [*joins, (source, side)]
    return None


def _conjuncts(condition: Node) -> Iterator[Node]:
    if condition.get("type") == "CONJUNCTION_AND":
        for child in condition["children"]:
            yield from _conjuncts(child)
    else:
        yield condition


def split_comparison(condition: Node) -> Iterator[tuple[Node, str, tuple[Node, ...]]]:
    """Yield the (operand, operator, values) conditions that a comparison, BETWEEN or IN expression implies.

    For example, `a BETWEEN 1 AND 2` yields `a >= 1` and `a <= 2`, and `a < b` yields `a < b` and `b > a`.
    """
    kind = condition.get("type")
    if kind in _OPERATORS:
        yield condition["left"], _OPERATORS[kind], (condition["right"],)
        yield condition["right"], _MIRRORED_OPERATORS[_OPERATORS[kind]], (condition["left"],)
    elif kind == "COMPARE_BETWEEN":
        yield condition["input"], ">=", (condition["lower"],)
        yield condition["input"], "<=", (condition["upper"],)
    elif kind == "COMPARE_IN" and condition["children"][1:]:
        yield condition["children"][0], "=", tuple(condition["children"][1:])


def _filters_of(condition: Node, column_of: Callable[[Node], str | None]) -> Iterator[ColumnFilter]:
    for operand, operator, values in split_comparison(condition):
        time, days_before, days_after = _unwrap_date(operand)
        if (column := column_of(time)) is None:
            continue
        # The pushdown evaluates now() slightly before the query does, which is safe only for a lower bound.
        if all(is_constant(value, with_now=operator in (">", ">=")) for value in values):
            yield ColumnFilter(column, operator, values, days_before, days_after)
        elif operator == "=" and all(is_constant(value, with_now=True) for value in values):
            yield ColumnFilter(column, ">=", values, days_before, days_after or 1)


def _unwrap_date(node: Node) -> tuple[Node, int, int]:
    """Strip date casts, `date_trunc` and AT TIME ZONE from an expression, to find the time that it is based on.

    Return the inner expression, and the margins `days_before` and `days_after` (see `ColumnFilter`). A filter on the
    inner expression must be widened by these numbers of days. Any other expression is returned unchanged, with margins
    of zero.
    """
    if node.get("class") == "CAST" and node["cast_type"]["id"] == "DATE":
        time, days_before, days_after = _unwrap_date(node["child"])
        return time, days_before, max(days_after, 1)
    children = node.get("children", ())
    if len(children) == 2 and children[0]["class"] == "CONSTANT":
        text = str(children[0]["value"].get("value")).lower()
        if node.get("function_name") == "date_trunc" and text in _TRUNCATED_DAYS:
            time, days_before, days_after = _unwrap_date(children[1])
            return time, days_before, max(days_after, 1) + _TRUNCATED_DAYS[text] - 1
        if node.get("function_name") == "timezone" and children[0]["value"]["type"]["id"] == "VARCHAR":
            time, days_before, days_after = _unwrap_date(children[1])
            return time, days_before + 1, max(days_after, 1) + 1  # AT TIME ZONE shifts a time by less than a day
    if node.get("function_name") == ZONE_GUARD:
        return _unwrap_date(children[0])
    return node, 0, 0


def is_constant(node: Node, with_now: bool = False) -> bool:
    """Return whether an expression is constant. A subquery never is.

    With `with_now`, also accept expressions of the current time that never decrease, such as `now()`.
    """
    kind = node.get("class")
    if kind == "CONSTANT":
        return True
    clauses = [part for key, part in node.items() if key not in ("child", "children")]  # those are checked below
    if any(part.get("class") == "SUBQUERY" for part in walk_tree(clauses)):
        return False
    if kind == "COLUMN_REF":
        return with_now and ".".join(node["column_names"]).lower() in _NOW_KEYWORDS
    if kind == "CAST":
        return is_constant(node["child"], with_now)
    if kind != "FUNCTION":
        return False
    name = node["function_name"]
    children = node["children"]
    if name in _NOW_FUNCTIONS:
        return with_now and not children
    if name in _ARITHMETIC and len(children) == 2:
        return is_constant(children[0], with_now) and is_constant(children[1], with_now and name == "+")
    return name in _IMMUTABLE_FUNCTIONS and all(
        is_constant(child, with_now and name == "date_trunc") for child in children
    )


def walk_tree(value: Any) -> Iterator[Node]:
    """Yield every node of a syntax tree, parents before children, without descending into constants."""
    pending = [value]
    while pending:
        part = pending.pop()
        if isinstance(part, dict):
            yield part
            if part.get("class") != "CONSTANT":
                pending += reversed(part.values())
        elif isinstance(part, list):
            pending += reversed(part)


def measure_depth(tree: Node) -> int:
    """Return how deeply expressions, queries and joins are nested."""
    pending: list[tuple[Any, int]] = [(tree, 0)]
    depth_max = 0
    while pending:
        part, depth = pending.pop()
        if isinstance(part, dict):
            if "class" in part or "cte_map" in part or "join_type" in part:
                depth += 1
            depth_max = max(depth_max, depth)
            part = () if part.get("class") == "CONSTANT" else part.values()
        pending += [(child, depth) for child in part if isinstance(child, (dict, list))]
    return depth_max


def measure_constant_depth(tree: Node) -> int:
    """Return the maximum nesting depth of the expressions that consist only of constants."""
    depths: dict[int, int] = {}
    for node in reversed(list(walk_tree(tree))):
        if node.get("class") in ("CONSTANT", "CAST", "FUNCTION"):
            operands = [node["child"]] if "child" in node else node.get("children", [])
            if all(id(operand) in depths for operand in operands):
                depths[id(node)] = 1 + max((depths[id(operand)] for operand in operands), default=0)
    return max(depths.values(), default=0)


def _iter_strings(value: Any) -> Iterator[str]:
    """Yield every string in the tree in lower case, which includes every column name that the query uses."""
    pending = [value]
    while pending:
        part = pending.pop()
        if isinstance(part, str):
            yield part.lower()
        elif isinstance(part, dict):
            pending += (part["alias"], part["value"].get("value")) if part.get("class") == "CONSTANT" else part.values()
        elif isinstance(part, list):
            pending += part
