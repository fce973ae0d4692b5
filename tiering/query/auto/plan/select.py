"""Translate PostgreSQL's parse tree of a SELECT to DuckDB's SQL, or raise Unlisted.

Every table and result column gets a generated name, and every column reference is qualified. DuckDB's own rules for
names, such as ignoring their case, therefore never apply.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count

from tiering.lifecycle.plan import DECIMAL_DIGITS_MAX
from tiering.query.auto.plan.catalog import ENUM, StatementCatalog
from tiering.query.auto.plan.constants import DUCKDB_TYPES
from tiering.query.auto.plan.equivalents import Sql, sort_key
from tiering.query.auto.plan.expressions import ExpressionTranslator, unify
from tiering.query.auto.plan.tree import TAG, PgNode, Unlisted, collation_of, type_of
from tiering.query.plan.syntax import DECIMAL_OF_TEXT

_TABLE = "0"
_SUBQUERY = "1"
_JOIN = "2"
_CTE = "6"
_JOIN_TYPES = {"0": "INNER", "1": "LEFT", "2": "FULL", "3": "RIGHT"}
_UNION = "1"

# The bits of a window's `frameOptions`. Source: PostgreSQL's parsenodes.h.
_DEFAULT_FRAME = 0x422
_FRAME_SPELLING = 0x11
_ROWS = 0x4
_FRAME_STARTS = {0x20: "UNBOUNDED PRECEDING", 0x200: "CURRENT ROW", 0x800: "{} PRECEDING", 0x2000: "{} FOLLOWING"}
_FRAME_ENDS = {0x100: "UNBOUNDED FOLLOWING", 0x400: "CURRENT ROW", 0x1000: "{} PRECEDING", 0x4000: "{} FOLLOWING"}


def quote_name(name: str) -> str:
    """Quote an identifier for DuckDB."""
    return '"' + name.replace('"', '""') + '"'


class SelectTranslator:
    """Translates one SELECT. WITH and FROM are translated at once, so that expressions can refer to their columns."""

    def __init__(self, query: PgNode, catalog: StatementCatalog, outer: SelectTranslator | None = None) -> None:
        self.query = query
        self.catalog = catalog
        self.expressions = ExpressionTranslator(catalog, self)
        self._outer = outer
        self._numbers: Iterator[int] = outer._numbers if outer else count(1)
        self._ctes: dict[str, tuple[str, list[Sql]]] = {}
        self._aliases: dict[str, str] = {}
        self._subquery_columns: dict[str, list[Sql]] = {}
        self._set_columns: list[Sql] = []
        self.with_clause = self._translate_ctes()
        self._sources = [self._translate_source(item) for item in query["jointree"]["fromlist"] or ()]
        if query["setOperations"]:
            text, self._set_columns = self._translate_union(query["setOperations"])
            self._sources = [f"({text}) AS u"]

    # -- the whole statement ------------------------------------------------------------------------------------

    @property
    def targets(self) -> list[PgNode]:
        """The expressions of the result columns."""
        return [entry["expr"] for entry in self.query["targetList"] or () if entry["resjunk"] == "false"]

    def write(self, outputs: Sequence[str]) -> str:
        """Write the SELECT with the given SQL for its result columns, which are named c1, c2 and so on."""
        query = self.query
        if query["distinctClause"]:
            self._translate_keys(query["distinctClause"])
        clauses = [self.write_grouping(outputs, is_distinct=bool(query["distinctClause"]))]
        if query["havingQual"]:
            clauses.append(f"HAVING {self.expressions.translate(query['havingQual']).text}")
        if order := self._translate_order(query["sortClause"]):
            clauses.append(f"ORDER BY {order}")
        return " ".join([*clauses, self.write_limit()])

    def write_grouping(self, outputs: Sequence[str], *, is_distinct: bool = False) -> str:
        """Write the SELECT up to its GROUP BY clause."""
        query = self.query
        if not outputs:
            raise Unlisted("a SELECT without columns")
        items = ", ".join(f"{text} AS c{number}" for number, text in enumerate(outputs, 1))
        clauses = [self.with_clause, "SELECT DISTINCT" if is_distinct else "SELECT", items]
        if self._sources:
            clauses.append(f"FROM {', '.join(self._sources)}")
        if query["jointree"]["quals"]:
            clauses.append(f"WHERE {self.expressions.translate(query['jointree']['quals']).text}")
        if query["groupClause"]:
            keys = self._translate_keys(query["groupClause"])
            if any(key.constant for key in keys):
                raise Unlisted("grouping by a constant")
            clauses.append(f"GROUP BY {', '.join(key.text for key in keys)}")
        return " ".join(clauses)

    def write_limit(self) -> str:
        """Write LIMIT and OFFSET, which are the same in both engines."""
        clauses = []
        for keyword, field in (("LIMIT", "limitCount"), ("OFFSET", "limitOffset")):
            if self.query[field]:
                number = self._read_count(self.query[field], keyword)
                clauses += [] if number is None else [f"{keyword} {number}"]
        return " ".join(clauses)

    def _read_count(self, node: PgNode, clause: str) -> int | None:
        constant = self.expressions.translate(node).constant
        if constant is None or (constant.text or "").startswith("-"):
            raise Unlisted(f"{clause} with anything but a number")
        return None if constant.text is None else int(constant.text)

    def translate_result(self) -> str:
        """Translate a whole statement, so that its result has the types that the PostgreSQL engine returns."""
        return self.write([self._as_result(self.expressions.translate(node), node) for node in self.targets])

    def _as_result(self, value: Sql, node: PgNode) -> str:
        if value.type in DUCKDB_TYPES:
            result_type = {"int2": "INTEGER", "uuid": "VARCHAR"}.get(value.type, DUCKDB_TYPES[value.type])
            return f"CAST({value.text} AS {result_type})"
        if value.type == "numeric" and value.scale is not None:
            return f"CAST({value.text} AS DECIMAL({DECIMAL_DIGITS_MAX}, {value.scale}))"
        is_grouped_by = self.query["distinctClause"] or (self.query["groupClause"] and node[TAG] != "AGGREF")
        if value.stored_text and not is_grouped_by:
            return value.stored_text  # it has the value's own decimal places, and may be NaN
        if value.constant and value.type != ENUM:
            raise Unlisted(f"a constant of the type {value.type}")
        if not self.catalog.types[type_of(node)].has_text_cast:
            return value.text  # stored as PostgreSQL prints it
        if value.type == "bpchar" and value.typmod > 4:
            return f"rpad({value.text}, {value.typmod - 4}, ' ')"
        if value.type == "inet":
            return f"regexp_replace({value.text}, '^([0-9.]+)/32$|^(.*:.*)/128$', '\\1\\2')"
        raise Unlisted(f"a result of the type {value.type}")

    # -- GROUP BY, ORDER BY and windows -------------------------------------------------------------------------

    def find_key(self, item: PgNode) -> PgNode:
        """Return the expression that an item of GROUP BY or ORDER BY refers to."""
        entries = self.query["targetList"]
        return next(dict(entry["expr"]) for entry in entries if entry["ressortgroupref"] == item["tleSortGroupRef"])

    def _translate_keys(self, items: Sequence[PgNode] | None, purpose: str = "equal") -> list[Sql]:
        keys = []
        for item in items or ():
            node = self.find_key(item)
            key = self.expressions.translate(node)
            self.expressions.require_comparable(key, collation_of(node), purpose)
            keys.append(key)
        return keys

    def read_direction(self, item: PgNode) -> str:
        """Return ASC or DESC for an item of ORDER BY."""
        operator = self.catalog.operators[item["sortop"]]
        if not operator.is_built_in or operator.name not in ("<", ">"):
            raise Unlisted(f"ORDER BY … USING {operator.name}")
        return "ASC" if operator.name == "<" else "DESC"

    def _translate_order(self, items: Sequence[PgNode] | None) -> str:
        texts = []
        for item, key in zip(items or (), self._translate_keys(items, "order"), strict=True):
            if key.constant:
                continue  # DuckDB would read a number as the position of a column
            # NULLS FIRST would stop the search for the newest rows from ending early.
            needs_nulls_first = item["nulls_first"] == "true" and not self._is_never_null(self.find_key(item))
            texts.append(
                f"{sort_key(key)} {self.read_direction(item)} NULLS {'FIRST' if needs_nulls_first else 'LAST'}"
            )
        return ", ".join(texts)

    def _is_never_null(self, node: PgNode) -> bool:
        has_only_tables = all(item[TAG] == "RANGETBLREF" for item in self.query["jointree"]["fromlist"] or ())
        if node[TAG] != "VAR" or node["varlevelsup"] != "0" or not has_only_tables:
            return False
        source = self._source_at(node["varno"])
        if source["rtekind"] != _TABLE:
            return False
        relation = self.catalog.relations[source["relid"]]
        return relation.columns[node["varattno"]] in relation.not_null_names

    def window(self, reference: str) -> str:
        """Translate the definition of a window."""
        window = next(window for window in self.query["windowClause"] if window["winref"] == reference)
        clauses = []
        if keys := [key.text for key in self._translate_keys(window["partitionClause"]) if not key.constant]:
            clauses.append(f"PARTITION BY {', '.join(keys)}")
        if order := self._translate_order(window["orderClause"]):
            clauses.append(f"ORDER BY {order}")
        options = int(window["frameOptions"]) & ~_FRAME_SPELLING
        if options == _DEFAULT_FRAME:
            return " ".join(clauses)
        start = options & sum(_FRAME_STARTS)
        end = options & sum(_FRAME_ENDS)
        if options != _ROWS | start | end:
            raise Unlisted("a window frame other than ROWS")
        bounds = []
        for template, offset in (
            (_FRAME_STARTS[start], window["startOffset"]),
            (_FRAME_ENDS[end], window["endOffset"]),
        ):
            number = self._read_count(offset, "ROWS") if offset else 0
            if number is None or number >= 2**31:
                raise Unlisted("ROWS with this offset")
            bounds.append(template.format(number))
        return " ".join([*clauses, f"ROWS BETWEEN {bounds[0]} AND {bounds[1]}"])

    # -- WITH and FROM ------------------------------------------------------------------------------------------

    def subquery(self, query: PgNode) -> tuple[str, list[Sql]]:
        """Translate a subquery, and describe its result columns."""
        inner = SelectTranslator(query, self.catalog, self)
        columns = [inner.expressions.translate(node) for node in inner.targets]
        return inner.write([column.text for column in columns] or ["1"]), columns

    def _translate_ctes(self) -> str:
        definitions = []
        for cte in self.query["cteList"] or ():
            text, columns = self.subquery(cte["ctequery"])
            name = f'"with {next(self._numbers)}"'
            self._ctes[cte["ctename"]] = (name, columns)
            definitions.append(f"{name} AS ({text})")
        return f"WITH {', '.join(definitions)}" if definitions else ""

    def _source_at(self, number: str) -> PgNode:
        return dict(self.query["rtable"][int(number) - 1])

    def _enclosing(self, levels_up: str) -> SelectTranslator:
        select = self
        for _ in range(int(levels_up)):
            assert select._outer is not None
            select = select._outer
        return select

    def _translate_source(self, item: PgNode) -> str:
        if item[TAG] == "JOINEXPR":
            left = self._translate_source(item["larg"])
            right = self._translate_source(item["rarg"])
            condition = self.expressions.translate(item["quals"]).text if item["quals"] else "true"
            return f"({left} {_JOIN_TYPES[item['jointype']]} JOIN {right} ON {condition})"
        number = item["rtindex"]
        source = self._source_at(number)
        if source["rtekind"] == _SUBQUERY:
            text, self._subquery_columns[number] = self.subquery(source["subquery"])
            text = f"({text})"
        elif source["rtekind"] == _CTE:
            text, self._subquery_columns[number] = self._enclosing(source["ctelevelsup"])._ctes[source["ctename"]]
        elif source["rtekind"] == _TABLE:
            relation = self.catalog.relations[source["relid"]]
            if relation.sql is None or source["inh"] != "true":
                raise Unlisted(f"reading {relation.name} in this way")
            text = relation.sql
        else:
            raise Unlisted("this kind of item in FROM")
        self._aliases[number] = f'"table {next(self._numbers)}"'
        return f"{text} AS {self._aliases[number]}"

    def _translate_union(self, operation: PgNode) -> tuple[str, list[Sql]]:
        if operation[TAG] == "RANGETBLREF":
            return self.subquery(self._source_at(operation["rtindex"])["subquery"])
        if operation["op"] != _UNION:
            raise Unlisted("INTERSECT or EXCEPT")
        left_text, left_columns = self._translate_union(operation["larg"])
        right_text, right_columns = self._translate_union(operation["rarg"])
        is_all = operation["all"] == "true"
        columns = []
        casts = []
        for number, pair in enumerate(zip(left_columns, right_columns, strict=True), 1):
            texts, scale = unify([replace(column, text=f"s.c{number}") for column in pair], pair[0].type)
            columns.append(Sql(f"u.c{number}", pair[0].type, scale))
            casts.append(f"{texts[0]} AS c{number}")
            if not is_all:
                self.expressions.require_comparable(columns[-1], operation["colCollations"][number], "equal")
        if not columns:
            raise Unlisted("a SELECT without columns")
        sides = [f"(SELECT {', '.join(casts)} FROM ({text}) AS s)" for text in (left_text, right_text)]
        return f" UNION {'ALL ' if is_all else ''}".join(sides), columns

    def column(self, var: PgNode) -> Sql:
        """Translate a reference to a column of this SELECT or of an enclosing one."""
        select = self._enclosing(var["varlevelsup"])
        number = int(var["varattno"])
        if number <= 0:
            raise Unlisted("a whole row or a system column")
        if select._set_columns:
            return select._set_columns[number - 1]
        source = select._source_at(var["varno"])
        # These two kinds of source only give names to expressions: those of USING, and those of GROUP BY.
        if source["rtekind"] == _JOIN:
            return select.expressions.translate(source["joinaliasvars"][number - 1])
        if "groupexprs" in source:
            return select.expressions.translate(source["groupexprs"][number - 1])
        alias = select._aliases[var["varno"]]
        if source["rtekind"] != _TABLE:
            return select._subquery_columns[var["varno"]][number - 1].read_as(f"{alias}.c{number}")
        name = self.catalog.relations[source["relid"]].columns[var["varattno"]]
        kind = self.catalog.types[var["vartype"]]
        typmod = int(var["vartypmod"])
        text = f"{alias}.{quote_name(name)}"
        scale = _read_scale(typmod) if kind.name == "numeric" else None
        if kind.name == "numeric" and scale is None:
            return Sql(f"{DECIMAL_OF_TEXT}({text})", kind.name, stored_text=text)
        return Sql(text, kind.name, scale, typmod=typmod, labels=tuple(kind.labels.values()))


def _read_scale(typmod: int) -> int | None:
    """Return the scale of a `numeric` column that is stored as a DECIMAL, or None if it is stored as text."""
    precision, scale = divmod(typmod - 4, 1 << 16)
    return scale if typmod >= 4 and scale <= precision <= DECIMAL_DIGITS_MAX else None
