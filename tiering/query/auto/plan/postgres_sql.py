"""Write parts of a parse tree as SQL for PostgreSQL, which computes the constants and the last step of a query."""

from __future__ import annotations

from collections.abc import Callable

from tiering.query.auto.plan.catalog import ENUM, StatementCatalog, TypeInfo
from tiering.query.auto.plan.constants import DUCKDB_TYPES, INTEGERS, Constant, decode_constant, write_for_postgres
from tiering.query.auto.plan.tree import TAG, PgNode, Unlisted, describe_node, type_of

_CLOCK_VALUES = {"0": "current_date", "3": "current_timestamp", "7": "localtimestamp"}
_CALLS = {"FUNCEXPR": "funcid", "OPEXPR": "opfuncid"}
_INSTANT = TypeInfo("timestamptz", "timestamptz", False, {})


def is_current_time(node: PgNode, catalog: StatementCatalog) -> bool:
    """Return whether an expression is `now()`, `current_date` or the like."""
    if node[TAG] == "FUNCEXPR":
        function = catalog.functions[node["funcid"]]
        return function.is_built_in and function.name == "now"
    return node[TAG] == "SQLVALUEFUNCTION" and node["op"] in _CLOCK_VALUES


def is_constant(node: PgNode, catalog: StatementCatalog) -> bool:
    """Return whether an expression consists of constants, the current time, and plain functions of these."""
    if node[TAG] in _CALLS:
        is_plain = catalog.functions[node[_CALLS[node[TAG]]]].is_plain
        return is_plain and all(is_constant(argument, catalog) for argument in node["args"] or ())
    if node[TAG] == "RELABELTYPE":
        return is_constant(node["arg"], catalog)
    return node[TAG] == "CONST" or is_current_time(node, catalog)


def evaluate_constant(node: PgNode, catalog: StatementCatalog) -> Constant:
    """Let PostgreSQL compute a constant expression, or raise Unlisted if DuckDB could not use its value."""
    kind = catalog.types[type_of(node)]
    if kind.name not in (*DUCKDB_TYPES, "numeric", ENUM):
        raise Unlisted(f"a computed value of the type {kind.sql}")
    if widened := _widen_integer(node, kind, catalog):
        return widened
    return _evaluate(_write_constant(node, catalog), kind, catalog)


def _widen_integer(node: PgNode, kind: TypeInfo, catalog: StatementCatalog) -> Constant | None:
    """Cast an integer constant without asking PostgreSQL, because an IN list may have thousands."""
    if node[TAG] != "FUNCEXPR" or kind.name not in ("int8", "numeric"):
        return None
    function = catalog.functions[node["funcid"]]
    if not function.is_built_in or function.name != kind.name or node["args"][0][TAG] != "CONST":
        return None
    source = catalog.types[type_of(node["args"][0])]
    return Constant(kind, decode_constant(node["args"][0], source).text) if source.name in INTEGERS else None


def evaluate_as_instant(time: Constant, catalog: StatementCatalog) -> Constant:
    """Let PostgreSQL convert a date or a local time to an instant, in the session's time zone."""
    return _evaluate(f"CAST({write_for_postgres(time)} AS timestamptz)", _INSTANT, catalog)


def _evaluate(expression: str, kind: TypeInfo, catalog: StatementCatalog) -> Constant:
    if kind.name != "timestamptz":
        return Constant(kind, catalog.evaluate(expression))
    text = catalog.evaluate(f"pg_catalog.timezone('UTC', {expression})")
    return Constant(kind, text and f"{text}+00:00")


def _write_constant(node: PgNode, catalog: StatementCatalog) -> str:
    return write_expression(node, catalog, lambda child: _write_constant(child, catalog))


def write_expression(node: PgNode, catalog: StatementCatalog, write_child: Callable[[PgNode], str]) -> str:
    """Write one node for PostgreSQL, or raise Unlisted. `write_child` writes its operands, each with its exact type."""
    kind = catalog.types[type_of(node)]
    tag = node[TAG]
    if tag == "CONST":
        return write_for_postgres(decode_constant(node, kind))
    if tag == "SQLVALUEFUNCTION" and node["op"] in _CLOCK_VALUES:
        return _CLOCK_VALUES[node["op"]]
    if tag == "RELABELTYPE":
        return f"CAST({write_child(node['arg'])} AS {kind.sql})"
    if tag in _CALLS and (function := catalog.functions[node[_CALLS[tag]]]).is_plain:
        # An operator is called by its function, whose qualified name no search path can change.
        return f"{function.sql}({', '.join(map(write_child, node['args'] or ()))})"
    if tag == "BOOLEXPR":
        operands = list(map(write_child, node["args"]))
        return f"(NOT {operands[0]})" if node["boolop"] == "not" else "(" + f" {node['boolop']} ".join(operands) + ")"
    if tag == "COALESCEEXPR":
        return f"coalesce({', '.join(map(write_child, node['args']))})"
    if tag == "NULLIFEXPR" and catalog.operators[node["opno"]].is_built_in:
        return f"nullif({', '.join(map(write_child, node['args']))})"
    if tag == "CASEEXPR" and not node["arg"]:
        branches = [f"WHEN {write_child(case['expr'])} THEN {write_child(case['result'])}" for case in node["args"]]
        return f"(CASE {' '.join(branches)} ELSE {write_child(node['defresult'])} END)"
    raise Unlisted(describe_node(node))
