"""Find the table names in a SQL statement, and replace them with the DuckDB views that hold the fetched rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from tiering.query.plan.syntax import VIEW_CATALOG, VIEW_SCHEMA, BadQuery, Node, walk_tree

_CATALOG_SCHEMAS = ("information_schema", "pg_catalog")
_CATALOG_NAMES = (
    "duckdb_columns", "duckdb_views", "pragma_table_info", "sqlite_master", "sqlite_schema", "pg_attribute", "pg_class",
    "pg_views",
)  # fmt: skip


def reads_catalog(select: Node) -> bool:
    """Return whether a statement lists tables or columns, as SHOW TABLES and `information_schema` do."""
    for node in walk_tree(select):
        kind = node.get("type")
        if kind == "SHOW_REF" and not node.get("query"):
            return True
        if kind == "TABLE_FUNCTION" and node["function"].get("function_name", "").lower() in _CATALOG_NAMES:
            return True
        if kind == "BASE_TABLE" and (
            node["schema_name"].lower() in _CATALOG_SCHEMAS or node["table_name"].lower() in _CATALOG_NAMES
        ):
            return True
    return False


def is_describe(select: Node) -> bool:
    """Return whether the whole statement is a DESCRIBE, which needs no rows."""
    return bool(select.get("from_table", {}).get("show_type") == "DESCRIBE")


def find_table_references(part: Any, cte_names: frozenset[str] = frozenset()) -> Iterator[Node]:
    """Yield the table references in a syntax tree, except for names that refer to a CTE."""
    if isinstance(part, list):
        for child in part:
            yield from find_table_references(child, cte_names)
    elif isinstance(part, dict) and part.get("class") != "CONSTANT":
        if part.get("type") == "BASE_TABLE" and (part["schema_name"] or part["table_name"].lower() not in cte_names):
            yield part
        for entry in part.get("cte_map", {}).get("map", ()):
            yield from find_table_references(entry["value"], cte_names)
            cte_names |= {entry["key"].lower()}
        for key, child in part.items():
            if key == "right" and part.get("type") == "RECURSIVE_CTE_NODE":
                yield from find_table_references(child, cte_names | {part["cte_name"].lower()})
            elif key != "cte_map":
                yield from find_table_references(child, cte_names)


def redirect_references(select: Node, targets: Sequence[tuple[Node, str]]) -> None:
    """Rewrite each table reference in a SELECT to read a DuckDB view, keeping the original name as an alias.

    `targets` pairs each reference with its view's name. A CTE with the same name does not shadow the view.

    Raises:
        BadQuery: Two tables have the same name in different schemas, and need aliases to be told apart.
    """
    for reference, view in targets:
        schema = reference["schema_name"].lower()
        name = reference["table_name"].lower()
        if not schema and name == view:
            continue
        if not reference["alias"]:
            _unqualify_columns(select, schema, name, [node for node, target in targets if target == view])
        alias = reference["alias"] or reference["table_name"]
        reference.update(catalog_name=VIEW_CATALOG, schema_name=VIEW_SCHEMA, table_name=view, alias=alias)


def _unqualify_columns(select: Node, schema: str, table: str, references: Sequence[Node]) -> None:
    """Turn `schema.table.column` into `table.column`."""
    paths = [node["column_names"] for node in walk_tree(select) if node.get("class") == "COLUMN_REF"]
    qualified_paths = [path for path in paths if list(map(str.lower, path[-3:-1])) == [schema, table]]
    for node in walk_tree(select) if qualified_paths else ():
        is_namesake = "class" not in node and (node.get("alias") or node.get("table_name", "")).lower() == table
        if is_namesake and node not in references:
            raise BadQuery("query", "SQL", f"several tables are called {table}", "Give each of them an alias.")
    for path in qualified_paths:
        del path[:-2]
