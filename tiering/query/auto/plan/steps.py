"""Decide which steps of a statement DuckDB runs.

Many reports group millions of rows into a few, and then need something that only PostgreSQL does exactly: a quotient
of decimals, `to_char`, or the order of a collation. DuckDB then computes the groups, and PostgreSQL does the rest.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiering.query.auto.plan.catalog import ENUM, StatementCatalog
from tiering.query.auto.plan.constants import DUCKDB_TYPES, INTEGERS, write_for_postgres
from tiering.query.auto.plan.equivalents import Sql
from tiering.query.auto.plan.postgres_sql import write_expression
from tiering.query.auto.plan.select import SelectTranslator
from tiering.query.auto.plan.tree import TAG, PgNode, Unlisted, collation_of, require_understood, type_of

GROUPS_MAX = 100_000
"""With more groups than this, PostgreSQL runs the whole statement."""


@dataclass(frozen=True, slots=True)
class LastStep:
    """The part of a statement that PostgreSQL computes from DuckDB's groups.

    Attributes:
        select_list, clauses: The SQL before and after the FROM clause, whose columns are groups.c1 and so on.
        types: The PostgreSQL type of each of those columns.
        reason: What DuckDB could not compute.
    """

    select_list: tuple[str, ...]
    clauses: str
    types: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Translation:
    """The SQL that DuckDB runs, and what is then left for PostgreSQL."""

    text: str
    last_step: LastStep | None = None


def translate_statement(query: PgNode, catalog: StatementCatalog) -> Translation:
    """Translate a SELECT, or raise Unlisted if PostgreSQL must run all of it."""
    require_understood(query)
    select = SelectTranslator(query, catalog)
    try:
        return Translation(select.translate_result())
    except Unlisted as unlisted:
        is_grouped = query["hasAggs"] == "true" or query["groupClause"]
        if not is_grouped or query["distinctClause"] or query["windowClause"]:
            raise
        try:
            return _GroupSplitter(select).split(str(unlisted))
        except Unlisted:
            raise unlisted from None  # the splitter only finds a consequence of the first obstacle


class _GroupSplitter:
    """Splits each expression above GROUP BY into the largest parts that DuckDB can compute, and the rest."""

    def __init__(self, select: SelectTranslator) -> None:
        self._select = select
        self._catalog = select.catalog
        self._columns: dict[tuple[str, str], str] = {}

    def split(self, reason: str) -> Translation:
        select = self._select
        query = select.query
        select_list = tuple(self._write(node) for node in select.targets)
        clauses = [f"WHERE {self._write(query['havingQual'])}"] if query["havingQual"] else []
        keys = []
        for item in query["sortClause"] or ():
            nulls = "FIRST" if item["nulls_first"] == "true" else "LAST"
            keys.append(f"{self._write(select.find_key(item))} {select.read_direction(item)} NULLS {nulls}")
        if keys:
            clauses.append(f"ORDER BY {', '.join(keys)}")
        clauses.append(select.write_limit())
        # An aggregate keeps the statement grouped, even if the expressions above needed none.
        self._add_column(Sql("count(*)", "int8"), "bigint")
        text = f"{select.write_grouping([text for text, _ in self._columns])} LIMIT {GROUPS_MAX + 1}"
        types = tuple(pg_type for _, pg_type in self._columns)
        return Translation(text, LastStep(select_list, " ".join(clauses), types, reason))

    def _write(self, node: PgNode) -> str:
        try:
            value = self._select.expressions.translate(node)
        except Unlisted as unlisted:
            return self._write_unlisted(node, unlisted)
        if value.constant:
            text = write_for_postgres(value.constant)
        else:
            text = self._add_column(value, self._catalog.types[type_of(node)].sql)
        collation = self._catalog.collations.get(collation_of(node))
        return f"({text} COLLATE {collation.sql})" if collation else text

    def _write_unlisted(self, node: PgNode, unlisted: Unlisted) -> str:
        if node[TAG] == "AGGREF" and (average := self._write_average(node)):
            return average
        if node[TAG] in ("AGGREF", "VAR", "SUBLINK"):
            raise unlisted
        return write_expression(node, self._catalog, self._write)

    def _write_average(self, node: PgNode) -> str | None:
        """Write an average of integers or decimals as PostgreSQL computes it: the sum divided by the count."""
        function = self._catalog.functions[node["aggfnoid"]]
        if not function.is_built_in or function.name != "avg" or node["aggdistinct"]:
            return None
        translate = self._select.expressions.translate
        value = translate(node["args"][0]["expr"])
        if value.type not in (*INTEGERS, "numeric"):
            return None
        condition = f" FILTER (WHERE {translate(node['aggfilter']).text})" if node["aggfilter"] else ""
        total = self._add_column(
            Sql(f"sum({value.text}){condition}", "numeric", value.scale if value.type == "numeric" else 0), "numeric"
        )
        count = self._add_column(Sql(f"count({value.text}){condition}", "int8"), "numeric")
        return f"pg_catalog.numeric_div({total}, nullif({count}, 0))"

    def _add_column(self, value: Sql, pg_type: str) -> str:
        if value.type not in (*DUCKDB_TYPES, "numeric", ENUM):
            raise Unlisted(f"a result of the type {value.type}")
        # Qualified, because ORDER BY would otherwise prefer a result column that has inherited the name.
        return self._columns.setdefault((value.text, pg_type), f"groups.c{len(self._columns) + 1}")
