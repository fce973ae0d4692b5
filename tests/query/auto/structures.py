"""Generate SELECTs that combine joins, subqueries, set operations, windows and limits, on small tables with NULLs.

Each statement has one right result: a LIMIT, and a window that depends on ties, sort by every column.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random

from psycopg2.extras import execute_values

from tests.support.setups.reporting import Workload

VALUES = {
    "int": ("0", "1", "2", "3", "20"),
    "numeric": ("19.90", "20.40", "20", "0.5", "2", "-2.5"),
    "text": ("'a'", "'b'", "'ab'", "''"),
    "time": tuple(f"timestamptz '{day}Z'" for day in ("2025-01-06", "2025-08-01", "2025-12-31 23:00", "2026-06-01")),
    "mood": ("'sad'::mood", "'ok'::mood", "'happy'::mood"),
    "bool": ("true", "false"),
}
COLUMNS = {
    "i": ("int", "int"),
    "g": ("int", "int"),
    "big": ("int", "bigint"),
    "total": ("numeric", "numeric(12, 2)"),
    "whole": ("numeric", "numeric(38, 0)"),
    "fine": ("numeric", "numeric(38, 20)"),
    "amount": ("numeric", "numeric"),
    "s": ("text", 'text COLLATE "C"'),
    "paid": ("time", "timestamptz"),
    "m": ("mood", "mood"),
    "flag": ("bool", "bool"),
}
"""The columns that every table has after `id` and `created_at`, with their kind of value and their type."""
ROW_COUNTS = {"sales": 12, "visits": 7, "shops": 4, "nothing": 0}
TIERED = ("sales", "visits")

_KINDS = ("int",) * 6 + ("numeric",) * 3 + ("text", "text", "time", "time", "bool")
_COMPARISONS = ("=", "=", "=", "<>", "<>", "<", "<=", ">", ">=", "IS DISTINCT FROM", "IS NOT DISTINCT FROM")
_BOUNDS = ("UNBOUNDED PRECEDING", "7 PRECEDING", "1 PRECEDING", "CURRENT ROW", "1 FOLLOWING", "UNBOUNDED FOLLOWING")


def _create_tables(cursor, _directory):
    dice = Random(131)
    cursor.execute("CREATE TYPE mood AS ENUM ('sad', 'ok', 'happy')")
    definitions = ", ".join(f"{name} {pg_type}" for name, (_, pg_type) in COLUMNS.items())
    for table, row_count in ROW_COUNTS.items():
        cursor.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, created_at timestamptz NOT NULL, {definitions})")
        cursor.execute(f"CREATE INDEX ON {table} (created_at)")
        for number in range(row_count):
            created_at = datetime(2026, 6, 14, tzinfo=UTC) - timedelta(days=480 // row_count * number)
            values = ["NULL" if dice.random() < 0.2 else dice.choice(VALUES[kind]) for kind, _ in COLUMNS.values()]
            template = f"(%s, %s, {', '.join(values)})"
            execute_values(cursor, f"INSERT INTO {table} VALUES %s", [(number, created_at)], template)
    # Parquet's statistics would leave out the NaN.
    cursor.execute("ALTER TABLE sales ADD ratio float8; UPDATE sales SET ratio = ('{1, NaN}'::float8[])[id % 2 + 1]")


SMALL_TABLES = Workload(
    dict.fromkeys(TIERED, "class: clicks, time_column: created_at, key: [id], unit: 6mo"), _create_tables, dict
)


@dataclass(frozen=True)
class Scope:
    """The columns of a SELECT's own FROM and of the enclosing ones, each as its SQL and its kind of value."""

    own: tuple = ()
    outer: tuple = ()

    @property
    def visible(self):
        return (*self.own, *self.outer)


class StructureGenerator:
    def __init__(self, seed):
        self.dice = Random(seed)

    def statement(self):
        """Return a statement, and whether its rows have a definite order."""
        self.numbers = count(1)
        self.ctes = {}
        definitions = []
        while len(definitions) < 2 and self.chance(0.15):
            kinds = self.kinds()
            text = self.query(kinds, (), 1)
            name = f"w{next(self.numbers)}"
            self.ctes[name] = kinds
            definitions.append(f"{name} AS ({text})")
        kinds = self.kinds()
        text = self.unordered_query(kinds, (), self.pick(1, 1, 2, 2, 2))
        is_ordered = self.chance(0.4)
        if is_ordered:
            text += self.order(kinds) + self.pick("", self.limit())
        return f"WITH {', '.join(definitions)} {text}" if definitions else text, is_ordered

    def chance(self, probability):
        return self.dice.random() < probability

    def pick(self, *choices):
        return self.dice.choice(choices)

    def is_wanted(self, name):
        """Use the columns that are stored as text seldom, because many constructs leave them to PostgreSQL."""
        return name not in ("amount", "m") or self.chance(0.4)

    def kind(self):
        return "mood" if self.chance(0.02) else self.pick(*_KINDS)

    def kinds(self):
        return ["int", *(self.kind() for _ in range(self.pick(0, 1, 1, 2)))][:: self.pick(1, -1)]

    # -- queries ------------------------------------------------------------------------------------------------

    def query(self, kinds, outer, depth, *, is_side=False):
        text = self.unordered_query(kinds, outer, depth, is_side=is_side)
        return text + self.order(kinds) + self.limit() if self.chance(0.2) else text

    def direction(self):
        return self.pick("", "", " DESC", " NULLS FIRST", " DESC NULLS LAST")

    def order(self, kinds):
        positions = self.dice.sample(range(1, len(kinds) + 1), len(kinds))
        return " ORDER BY " + ", ".join(f"{position}{self.direction()}" for position in positions)

    def limit(self):
        return self.pick(" LIMIT 1", " LIMIT 3", " LIMIT 5", " LIMIT 30", " LIMIT 2 OFFSET 1", " OFFSET 2", " LIMIT 0")

    def unordered_query(self, kinds, outer, depth, *, is_side=False):
        if depth and self.chance(0.15):
            operator = self.pick("INTERSECT", "EXCEPT ALL") if self.chance(0.1) else self.pick("UNION", "UNION ALL")
            sides = [self.query(kinds, outer, depth - 1, is_side=self.chance(0.95)) for _ in range(2)]
            return f"({sides[0]}) {operator} ({sides[1]})"
        source, columns = self.sources(outer, depth)
        scope = Scope(columns, outer)
        conditions = [self.correlation(scope) for _ in range(self.pick(0, 1, 1, 2, 3) if outer else 0)]
        if self.chance(0.3 if conditions else 0.7):
            conditions.append(self.condition(scope, depth))
        rest = f" WHERE {' AND '.join(conditions)}" if conditions else ""
        if self.chance(0.25):
            values, grouping = self.groups(kinds, scope, depth)
            rest += grouping
        else:
            values = [self.value(kind, scope, depth) for kind in kinds]
            if self.chance(0.2):
                values[0] = self.window(kinds[0], scope)
        if is_side:  # a UNION of different integer types is left to PostgreSQL
            values = [f"({v})::bigint" if kind == "int" else v for v, kind in zip(values, kinds, strict=True)]
        items = ", ".join(f"{value} AS c{number}" for number, value in enumerate(values))
        return f"SELECT {'DISTINCT ' if self.chance(0.12) else ''}{items} FROM {source}{rest}"

    def groups(self, kinds, scope, depth):
        keys = self.dice.sample(scope.own, min(len(scope.own), self.pick(0, 1, 1, 2)))
        values = []
        for kind in kinds:
            is_key = self.chance(0.5) and any(key_kind == kind for _, key_kind in keys)
            values.append(self.column(kind, keys) if is_key else self.aggregate(kind, scope, depth))
        text = f" GROUP BY {', '.join(key for key, _ in keys)}" if keys else ""
        if self.chance(0.3):
            other = self.value("int", Scope(tuple(keys), scope.outer), 0)
            text += f" HAVING {self.aggregate('int', scope, 0)} {self.pick(*_COMPARISONS)} {other}"
        return values, text

    def aggregate(self, kind, scope, depth, *, is_window=False):
        # An aggregate of only outer columns would belong to the outer query.
        own = Scope(scope.own)
        argument = self.value(kind, own, 0)
        distinct = "DISTINCT " if not is_window and self.chance(0.2) else ""
        if kind == "mood":
            return self.constant(kind) if not is_window else f"min({argument})"
        if kind == "bool":
            call = f"{self.pick('bool_and', 'bool_or')}({argument})"
        elif kind == "int" and self.chance(0.5):
            call = self.pick("count(*)", f"count({distinct}{self.value(self.kind(), own, 0)})")
        elif kind == "int" and self.chance(0.4):
            call = f"sum({distinct}{argument}::int)"
        elif kind == "numeric" and self.chance(0.5):
            call = f"sum({distinct}{self.pick(argument, argument, self.value('int', own, 0) + '::bigint')})"
        else:
            call = f"{self.pick('min', 'max')}({argument})"
        return f"{call} FILTER (WHERE {self.condition(own, depth)})" if self.chance(0.15) else call

    def window(self, kind, scope):
        some = self.dice.sample(scope.own, min(len(scope.own), 2))
        partition = f"PARTITION BY {some[0][0]} " if self.chance(0.6) else ""
        partial_order = f"ORDER BY {some[-1][0]}{self.direction()}"
        total_order = ", ".join([partial_order, *(name for name, _ in scope.own)])
        aggregate = self.aggregate(kind, scope, 0, is_window=True)
        start = self.dice.randrange(len(_BOUNDS) - 1)
        end = self.dice.randrange(1 if start < 3 else start, len(_BOUNDS))
        forms = [
            f"{aggregate} OVER ({partition}{self.pick('', partial_order)})",
            f"{aggregate} OVER ({partition}{total_order} ROWS BETWEEN {_BOUNDS[start]} AND {_BOUNDS[end]})",
            f"{self.pick('lag', 'lead')}({self.value(kind, scope, 0)}) OVER ({partition}{total_order})",
        ]
        if kind == "int":
            forms.append(f"row_number() OVER ({partition}{total_order})")
            forms.append(f"{self.pick('rank', 'dense_rank')}() OVER ({partition}{partial_order})")
        return self.pick(*forms)

    # -- FROM ---------------------------------------------------------------------------------------------------

    def sources(self, outer, depth):
        text, columns = self.source(outer, depth)
        for number in range(self.pick(0, 0, 0, 1, 1, 2) if depth else self.pick(0, 0, 0, 0, 1)):
            other, other_columns = self.source(outer, depth - 1 if number and depth else depth)
            join = self.pick("INNER", "INNER", "LEFT", "LEFT", "LEFT", "RIGHT", "FULL", "CROSS")
            both = (*columns, *other_columns)
            is_plain = not number and columns[0][0].endswith(".id") and other_columns[0][0].endswith(".id")
            if join == "CROSS":
                condition = ""
            elif is_plain and self.chance(0.2):
                name = self.pick("id", "i", "total")
                condition = f" USING ({name})"
                both = (*both, (name, "numeric" if name == "total" else "int"))
                return f"{text} {join} JOIN {other}{condition}", both
            else:
                condition = f" ON {self.join_condition(join, columns, other_columns, outer, depth)}"
            text = f"{text} {join} JOIN {other}{condition}"
            columns = both
        return text, columns

    def join_condition(self, join, left, right, outer, depth):
        scope = Scope((*left, *right), outer)
        # PostgreSQL needs an equality for a FULL JOIN.
        is_equality = join == "FULL" or self.chance(0.5)
        first = f"{self.column('int', left)} = {self.column('int', right)}"
        first = first if is_equality else self.correlation(Scope(right, left))
        more = self.pick(self.correlation(Scope(right, left)), self.condition(scope, max(depth - 1, 0)))
        return first if self.chance(0.6) else f"{first} {'AND' if join == 'FULL' else self.pick('AND', 'OR')} {more}"

    def source(self, outer, depth):
        alias = f"t{next(self.numbers)}"
        if self.ctes and self.chance(0.5):
            text, kinds = self.pick(*self.ctes.items())
        elif depth and self.chance(0.25):
            kinds = self.kinds()
            text = f"({self.query(kinds, outer, depth - 1)})"
        else:
            # Few columns, so that conditions often meet in one.
            names = ["i", "g", *self.dice.sample([name for name in list(COLUMNS)[2:] if self.is_wanted(name)], 4)]
            columns = [(f"{alias}.{name}", COLUMNS[name][0]) for name in names]
            table = "nothing" if self.chance(0.03) else self.pick("sales", "sales", "visits", "shops")
            return f"{table} {alias}", ((f"{alias}.id", "int"), (f"{alias}.created_at", "time"), *columns)
        return f"{text} {alias}", tuple((f"{alias}.c{number}", kind) for number, kind in enumerate(kinds))

    # -- expressions --------------------------------------------------------------------------------------------

    def constant(self, kind):
        value = self.pick(*VALUES[kind])
        if kind == "numeric":
            value = f"({value})::numeric"
        elif kind == "text":
            value += "::text"
        return f"nullif({value}, {value})" if self.chance(0.06) and kind != "mood" else value

    def column(self, kind, columns):
        names = [name for name, column_kind in columns if column_kind == kind]
        return self.pick(*names) if names else self.constant(kind)

    def value(self, kind, scope, depth):
        if depth and self.chance(0.15):
            return f"({self.condition(scope, depth)})" if kind == "bool" else self.scalar(kind, scope, depth)
        column = self.column(kind, scope.visible if self.chance(0.2) else scope.own)
        if kind == "mood" or self.chance(0.75):
            return column
        other = self.pick(self.column(kind, scope.own), self.constant(kind))
        forms = [
            f"{self.pick('coalesce', 'coalesce', 'nullif', 'greatest', 'least')}({column}, {other})",
            f"CASE WHEN {self.comparison(scope)} THEN {column} {self.pick('', f'ELSE {other} ')}END",
            self.constant(kind),
        ]
        if kind in ("int", "numeric"):
            forms.append(f"({column} {self.pick('+', '-', '*')} {other})")
        if kind == "numeric":
            forms += [f"{self.pick('round', 'floor')}({column})", f"round({column}, 1)"]
        if kind == "time":
            forms.append(f"date_trunc('{self.pick('week', 'month', 'year')}', {column})")
        return self.pick(*forms)

    def scalar(self, kind, scope, depth):
        if self.chance(0.4):
            return f"({self.unordered_query([kind], scope.visible, depth - 1)}{self.order([kind])} LIMIT 1)"
        source, columns = self.sources(scope.visible, depth - 1)
        inner = Scope(columns, scope.visible)
        aggregate = self.aggregate("int" if kind == "mood" else kind, inner, 0)
        text = f"(SELECT {aggregate} FROM {source} WHERE {self.correlation(inner)})"
        return self.constant(kind) if kind == "mood" else text

    def correlation(self, scope):
        """Compare a column of the SELECT's own tables with an outer one."""
        shared = {kind for _, kind in scope.own} & {kind for _, kind in scope.outer}
        kind = self.pick(*(kind for kind in _KINDS if kind in shared)) if shared - {"mood"} else "int"
        return f"{self.column(kind, scope.own)} {self.pick(*_COMPARISONS)} {self.column(kind, scope.outer)}"

    def comparison(self, scope):
        kind = self.pick(*scope.own)[1] if scope.own else "int"
        other = self.pick(self.column(kind, scope.visible), self.constant(kind))
        return f"{self.column(kind, scope.own)} {self.pick(*_COMPARISONS)} {other}"

    def condition(self, scope, depth):
        if self.chance(0.2):
            operator = self.pick("AND", "OR", "OR")
            return f"({self.condition(scope, depth)} {operator} {self.condition(scope, max(depth - 1, 0))})"
        if self.chance(0.1):
            inner = self.condition(scope, depth)
            return self.pick(f"NOT ({inner})", f"(({inner}) IS {self.pick('NULL', 'NOT TRUE', 'FALSE')})")
        kind = self.kind()
        value = self.value(kind, scope, 0)
        if depth and self.chance(0.6):
            return self.subquery_condition(kind, value, scope, depth)
        first = self.constant(kind)
        second = self.pick(self.constant(kind), self.value(kind, scope, 0))
        return self.pick(
            self.comparison(scope),
            self.comparison(scope),
            f"{value} {self.pick(*_COMPARISONS)} {second}",
            f"{value} IS {self.pick('', 'NOT ')}NULL",
            f"{value} {self.pick('IN', 'NOT IN')} ({first}, {second})",
            f"{value} = ANY (ARRAY[{first}, {second}])",
            f"{value} BETWEEN {first} AND {second}",
        )

    def subquery_condition(self, kind, value, scope, depth):
        outer = scope.visible if self.chance(0.75) else ()
        form = self.pick(*["exists"] * 12, *["in"] * 10, *["scalar"] * 6, "quantified", "row")
        if form == "exists":
            return f"{self.pick('', 'NOT ')}EXISTS ({self.query([kind], scope.visible, depth - 1)})"
        if form == "scalar":
            return f"{value} {self.pick(*_COMPARISONS)} {self.scalar(kind, scope, depth)}"
        if form == "row":
            rows = self.query([kind, "int"], outer, depth - 1)
            return f"({value}, {self.value('int', scope, 0)}) {self.pick('IN', 'NOT IN')} ({rows})"
        operator = self.pick("IN", "NOT IN") if form == "in" else self.pick("> ANY", "<> ANY", "<= ALL", "<> ALL")
        return f"{value} {operator} ({self.query([kind], outer, depth - 1)})"
