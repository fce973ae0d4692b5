"""Translate an expression of PostgreSQL's parse tree to DuckDB's SQL, or raise Unlisted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from tiering.query.auto.plan import postgres_sql
from tiering.query.auto.plan.catalog import StatementCatalog
from tiering.query.auto.plan.constants import DUCKDB_TYPES, INTEGERS, Constant, decode_constant, write_for_duckdb
from tiering.query.auto.plan.equivalents import (
    AGGREGATES,
    COMPARISONS,
    FUNCTIONS,
    ORDERED_TYPES,
    WINDOW_FUNCTIONS,
    Equivalent,
    Sql,
)
from tiering.query.auto.plan.tree import TAG, PgNode, Unlisted, describe_node, is_scalar_subquery, type_of

TEXT_LENGTH_MAX = 200_000
"""Some entries repeat their arguments, so the translation of a deeply nested expression grows exponentially."""

_BOOLEAN_TESTS = ("TRUE", "NOT TRUE", "FALSE", "NOT FALSE", "NULL", "NOT NULL")
_EXISTS = "0"
_ANY = "2"
_TEXT = "25"
_VARCHAR = "1043"


class QueryScope(Protocol):
    """The SELECT that contains an expression."""

    def column(self, var: PgNode) -> Sql:
        """Translate a reference to a column of this SELECT or of an enclosing one."""

    def subquery(self, query: PgNode) -> tuple[str, list[Sql]]:
        """Translate a subquery, and describe its result columns."""

    def window(self, reference: str) -> str:
        """Translate the definition of a window."""


@dataclass(frozen=True, slots=True)
class ExpressionTranslator:
    """Translates the expressions of one SELECT.

    Attributes:
        placeholder: The value that `CASE value WHEN …` compares.
    """

    catalog: StatementCatalog
    scope: QueryScope
    placeholder: Sql | None = None

    def translate(self, node: PgNode) -> Sql:
        """Translate an expression. If it is constant, PostgreSQL computes its value instead."""
        kind = self.catalog.types[type_of(node)]
        if node[TAG] == "CONST":
            return _constant_sql(decode_constant(node, kind))
        if postgres_sql.is_constant(node, self.catalog):
            return _constant_sql(postgres_sql.evaluate_constant(node, self.catalog))
        result = self._translate_construct(node, kind.name)
        if len(result.text) > TEXT_LENGTH_MAX and node[TAG] in ("OPEXPR", "FUNCEXPR"):
            raise Unlisted("an expression that is nested this deeply")
        return result

    def _translate_construct(self, node: PgNode, result_type: str) -> Sql:
        match node[TAG]:
            case "VAR":
                return self.scope.column(node)
            case "CASETESTEXPR" if self.placeholder:
                return self.placeholder
            case "OPEXPR":
                return self._operate(node, self._translate_all(node["args"]), result_type)
            case "FUNCEXPR":
                return self._call(node, result_type)
            case "AGGREF" | "WINDOWFUNC":
                return self._aggregate(node, result_type)
            case "RELABELTYPE":
                return self._relabel(node, result_type)
            case "CASEEXPR":
                return self._case(node, result_type)
            case "COALESCEEXPR" | "MINMAXEXPR" | "NULLIFEXPR":
                return self._choose(node, result_type)
            case "SUBLINK" if is_scalar_subquery(node):
                text, (column,) = self.scope.subquery(node["subselect"])
                return column.read_as(f"({text})")
        return Sql(self._condition(node), "bool")

    def _translate_all(self, nodes: Sequence[PgNode] | None) -> list[Sql]:
        return [self.translate(node) for node in nodes or ()]

    def _condition(self, node: PgNode) -> str:
        match node[TAG]:
            case "BOOLEXPR":
                texts = [argument.text for argument in self._translate_all(node["args"])]
                return f"(NOT {texts[0]})" if node["boolop"] == "not" else "(" + f" {node['boolop']} ".join(texts) + ")"
            case "NULLTEST":
                return (
                    f"({self.translate(node['arg']).text} IS {'NULL' if node['nulltesttype'] == '0' else 'NOT NULL'})"
                )
            case "BOOLEANTEST":
                return f"({self.translate(node['arg']).text} IS {_BOOLEAN_TESTS[int(node['booltesttype'])]})"
            case "DISTINCTEXPR":
                left, right = self._require_equality(node, self._translate_all(node["args"]))
                return f"({left.text} IS DISTINCT FROM {right.text})"
            case "SCALARARRAYOPEXPR" if _without_relabeling(node["args"][1])[TAG] == "ARRAYEXPR":
                return self._in_list(node)
            case "SCALARARRAYOPEXPR":
                raise Unlisted("a comparison with an array")
            case "SUBLINK" if node["subLinkType"] == _EXISTS:
                return f"EXISTS ({self.scope.subquery(_without_columns(node['subselect']))[0]})"
            case "SUBLINK" if node["subLinkType"] == _ANY:
                return self._in_subquery(node)
        raise Unlisted(describe_node(node))

    def _in_list(self, node: PgNode) -> str:
        value = self.translate(node["args"][0])
        elements = self._translate_all(_without_relabeling(node["args"][1])["elements"])
        is_in = node["useOr"] == "true"
        if not elements:
            raise Unlisted("an empty array")
        for element in elements:
            self._require_equality(node, [value, element], "=" if is_in else "<>")
        return f"({value.text} {'IN' if is_in else 'NOT IN'} ({', '.join(element.text for element in elements)}))"

    def _in_subquery(self, node: PgNode) -> str:
        test = node["testexpr"]
        if test[TAG] != "OPEXPR":
            raise Unlisted("a comparison of rows")
        parameter = test["args"][1]
        if parameter[TAG] == "RELABELTYPE":
            parameter = parameter["arg"]
        if parameter[TAG] != "PARAM":
            raise Unlisted("a subquery whose result needs a cast")
        text, columns = self.scope.subquery(node["subselect"])
        value, _ = self._require_equality(test, [self.translate(test["args"][0]), columns[0]])
        if value.type != "numeric":
            return f"({value.text} IN ({text}))"
        # Unlike for `=`, DuckDB would drop decimal places if the common type had more than 38 digits.
        (left, right), _ = unify([value, replace(columns[0], text="s.c1")], "numeric")
        return f"({left} IN (SELECT {right} FROM ({text}) AS s))"

    def _require_equality(self, node: PgNode, operands: list[Sql], name: str = "=") -> list[Sql]:
        """Check that a node's operator is listed, and that it is the plain comparison that DuckDB would use."""
        left, right = operands
        text = self._operate(node, operands, "bool").text
        if text != f"({left.text} {name} {right.text})":
            raise Unlisted(f"a comparison of {left.type} with {right.type} in this construct")
        return operands

    def _operate(self, node: PgNode, operands: list[Sql], result_type: str) -> Sql:
        operator = self.catalog.operators[node["opno"]]
        types = [operand.type for operand in operands]
        if operator.is_built_in and operator.name in COMPARISONS and "timestamptz" in types:
            operands = [self._as_instant(operand) for operand in operands]
            types = [operand.type for operand in operands]
        key = " ".join([*types[:-1], operator.name, types[-1]])
        entry = FUNCTIONS.get(key) if operator.is_built_in else None
        return self._apply(entry, f"the operator {key}", node, operands, result_type)

    def _as_instant(self, time: Sql) -> Sql:
        if time.type == "timestamptz":
            return time
        if time.constant:
            return _constant_sql(postgres_sql.evaluate_as_instant(time.constant, self.catalog))
        key = f"timestamptz({time.type})"
        return self._apply(FUNCTIONS.get(key), f"the function {key}", {}, [time], "timestamptz")

    def _call(self, node: PgNode, result_type: str) -> Sql:
        function = self.catalog.functions[node["funcid"]]
        arguments = self._translate_all(node["args"])
        key = f"{function.name}({', '.join(argument.type for argument in arguments)})"
        entry = FUNCTIONS.get(key) if function.is_built_in else None
        if entry and function.name == "timezone" and arguments[0].constant:
            zone = arguments[0].constant.text or ""
            if zone != "UTC" and not self.catalog.has_same_offsets(zone):
                raise Unlisted(f"the time zone {zone}")
        result = self._apply(entry, f"the function {key}", node, arguments, result_type)
        if arguments[0].constant and arguments[0].type in INTEGERS and function.name in INTEGERS:
            return replace(result, constant=arguments[0].constant)
        return result

    def _apply(self, entry: Equivalent | None, name: str, node: PgNode, arguments: list[Sql], result_type: str) -> Sql:
        entry = self._require_listed(entry, name, node, arguments)
        text = entry.write(arguments, self.catalog.time_zone)
        if text is None:
            raise Unlisted(f"{name} with these arguments")
        return Sql(text, result_type, entry.scale(arguments) if result_type == "numeric" else None)

    def _require_listed(self, entry: Equivalent | None, name: str, node: PgNode, arguments: list[Sql]) -> Equivalent:
        if entry is None:
            raise Unlisted(name)
        if not entry.takes_any_numeric and any(a.type == "numeric" and a.scale is None for a in arguments):
            raise Unlisted(f"{name} on a numeric without a declared scale")
        if any(argument.type == "text" for argument in arguments):
            self.require_collation(node.get("inputcollid", "0"), entry.collation)
        zone = self.catalog.time_zone
        if entry.uses_zone and zone != "UTC" and not self.catalog.has_same_offsets(None):
            raise Unlisted(f"the time zone {zone}")
        return entry

    def require_collation(self, oid: str, purpose: str) -> None:
        """Raise Unlisted unless a collation is like DuckDB's for a purpose: "equal", "order" or "case"."""
        collation = self.catalog.collations.get(oid)
        if collation is None:
            raise Unlisted("text without a definite collation")
        is_suitable = {"equal": True, "order": collation.sorts_by_code_point, "case": collation.has_plain_case}
        if not (collation.is_deterministic and is_suitable[purpose]):
            raise Unlisted(f"the collation {collation.locale}")

    def require_comparable(self, value: Sql, collation: str, purpose: str) -> None:
        """Raise Unlisted unless both engines group (for the purpose "equal") or sort ("order") values alike."""
        if value.type not in ORDERED_TYPES:
            raise Unlisted(f"grouping or sorting by the type {value.type}")
        if value.type == "text":
            self.require_collation(collation, purpose)

    def _aggregate(self, node: PgNode, result_type: str) -> Sql:
        is_window = node[TAG] == "WINDOWFUNC"
        function = self.catalog.functions[node["winfnoid" if is_window else "aggfnoid"]]
        arguments = self._translate_all(node["args"] if is_window else [item["expr"] for item in node["args"] or ()])
        types = ["any" if function.name == "count" else argument.type for argument in arguments]
        key = f"{function.name}({', '.join(types)})"
        listed: Mapping[str, Equivalent] = AGGREGATES | WINDOW_FUNCTIONS if is_window else AGGREGATES
        entry = self._require_listed(
            listed.get(key) if function.is_built_in else None, f"the function {key}", node, arguments
        )
        values = ", ".join(entry.argument.format(argument.text) for argument in arguments) or (
            "*" if function.name == "count" else ""
        )
        if node.get("aggdistinct"):
            self.require_comparable(arguments[0], node["inputcollid"], "equal")
            values = f"DISTINCT {values}"
        clauses = f" FILTER (WHERE {self.translate(node['aggfilter']).text})" if node["aggfilter"] else ""
        if is_window:
            clauses += f" OVER ({self.scope.window(node['winref'])})"
        text = entry.write([Sql(f"{function.name}({values}){clauses}", result_type)], self.catalog.time_zone)
        assert text is not None, "aggregates have templates"
        if function.name in ("min", "max") and not is_window and arguments[0].stored_text:
            stored_text = f"arg_{function.name}({arguments[0].stored_text}, {arguments[0].text}){clauses}"
            return Sql(text, result_type, stored_text=stored_text)
        return Sql(text, result_type, entry.scale(arguments) if result_type == "numeric" else None)

    def _relabel(self, node: PgNode, result_type: str) -> Sql:
        value = self.translate(node["arg"])
        if value.type != result_type:
            raise Unlisted(f"a cast from {value.type} to {result_type}")
        return value

    def _case(self, node: PgNode, result_type: str) -> Sql:
        inner = replace(self, placeholder=self.translate(node["arg"])) if node["arg"] else self
        conditions = [inner.translate(branch["expr"]).text for branch in node["args"]]
        results = self._translate_all([*(branch["result"] for branch in node["args"]), node["defresult"]])
        texts, scale = unify(results, result_type)
        branches = " ".join(f"WHEN {when} THEN {then}" for when, then in zip(conditions, texts, strict=False))
        return Sql(f"(CASE {branches} ELSE {texts[-1]} END)", result_type, scale)

    def _choose(self, node: PgNode, result_type: str) -> Sql:
        arguments = self._translate_all(node["args"])
        function = "coalesce"
        if node[TAG] == "NULLIFEXPR":
            function = "nullif"
            self._require_equality(node, arguments)
            if result_type == "numeric":  # the result is the first value, with its own decimal places
                return Sql(
                    f"nullif({arguments[0].text}, {arguments[1].text})",
                    result_type,
                    unify(arguments[:1], result_type)[1],
                )
        elif node[TAG] == "MINMAXEXPR":
            function = "greatest" if node["op"] == "0" else "least"
            self.require_comparable(arguments[0], node["inputcollid"], "order")
        texts, scale = unify(arguments, result_type)
        return Sql(f"{function}({', '.join(texts)})", result_type, scale)


def _without_relabeling(array: PgNode) -> PgNode:
    """Remove the cast from `varchar[]` to `text[]` that PostgreSQL adds to a list after IN."""
    if array[TAG] != "ARRAYCOERCEEXPR":
        return array
    element = array["elemexpr"]
    is_relabeled = element[TAG] == "RELABELTYPE" and element["arg"][TAG] == "CASETESTEXPR"
    is_text = is_relabeled and (type_of(element["arg"]), type_of(element)) == (_VARCHAR, _TEXT)
    return dict(array["arg"]) if is_text else array


def _without_columns(query: PgNode) -> PgNode:
    """Hide the columns of `EXISTS (SELECT * …)`, so that they are not fetched, unless they decide its rows."""
    if query["hasAggs"] == "true" or query["havingQual"] or query["distinctClause"] or query["setOperations"]:
        return query
    return query | {"targetList": [entry | {"resjunk": "true"} for entry in query["targetList"] or ()]}


def unify(values: Sequence[Sql], result_type: str) -> tuple[list[str], int | None]:
    """Cast the alternatives of a CASE or a UNION to one type, so that DuckDB does not choose. Also return its scale."""
    if any(value.type != result_type for value in values):
        raise Unlisted("a CASE or UNION with different types")
    if result_type in DUCKDB_TYPES:
        return [f"CAST({value.text} AS {DUCKDB_TYPES[result_type]})" for value in values], None
    scales = [value.scale for value in values if value.scale is not None]
    if result_type != "numeric" or len(scales) < len(values):
        raise Unlisted(f"a choice between values of the type {result_type}")
    return [f"CAST({value.text} AS DECIMAL(38, {max(scales)}))" for value in values], max(scales)


def _constant_sql(constant: Constant) -> Sql:
    name = constant.type.name
    scale = len((constant.text or "").partition(".")[2]) if name == "numeric" else None
    return Sql(write_for_duckdb(constant), name, scale, constant, labels=tuple(constant.type.labels.values()))
