"""Random statements from all listed functions and types give the plain table's result with the engine `auto`."""

from collections import Counter, defaultdict
from random import Random

import psycopg2
import pytest

from tests.query.auto.calls import MOOD, ORDINARY, ZONES, argument_types, quote, write_calls
from tests.query.auto.sites import COLUMNS
from tests.support.seeds import choose_seed
from tiering.model.choices import QueryEngine
from tiering.query.auto.plan.catalog import ENUM
from tiering.query.auto.plan.equivalents import AGGREGATES, FUNCTIONS
from tiering.query.plan.syntax import BadQuery

STATEMENT_COUNT = 60
_TYPE_NAMES = {
    "boolean": "bool",
    "smallint": "int2",
    "integer": "int4",
    "bigint": "int8",
    "real": "float4",
    "double precision": "float8",
    "timestamp without time zone": "timestamp",
    "timestamp with time zone": "timestamptz",
}


def null_of(name):
    return f"NULL::{MOOD if name == ENUM else name}"


@pytest.fixture(scope="module")
def keys_by_result(site):
    """PostgreSQL says which type each entry returns."""
    keys = defaultdict(list)
    for key in FUNCTIONS:
        call = next(write_calls(key, list(map(null_of, argument_types(key)))))
        [(name,)] = site.ask_twin(f"SELECT pg_typeof({call})::text")[1]
        keys[_TYPE_NAMES.get(name, name)].append(key)
    return keys


class Generator:
    def __init__(self, seed, keys_by_result):
        self.dice = Random(seed)
        self.keys_by_result = keys_by_result

    def any_type(self):
        return self.dice.choice(list(ORDINARY))

    def constant(self, name):
        if self.dice.random() < 0.1:
            return null_of(name)
        return f"{quote(self.dice.choice(ORDINARY[name]))}::{MOOD if name == ENUM else name}"

    def value(self, name, depth, *, may_be_constant=True):
        dice = self.dice
        if name not in ORDINARY:
            return ""  # `write_calls` puts a constant in its place
        if depth == 0 or dice.random() < 0.15:
            return self.constant(name) if may_be_constant and dice.random() < 0.3 else f"m.{dice.choice(COLUMNS[name])}"
        if name == "bool" and dice.random() < 0.4:
            return self.condition(depth - 1)
        if dice.random() < 0.2 or not self.keys_by_result[name]:
            first = self.value(name, depth - 1, may_be_constant=False)
            second = self.value(name, 0) if name != "text" else self.constant(name)
            case = f"CASE WHEN {self.value('bool', depth - 1)} THEN {first} ELSE {second} END"
            return dice.choice(
                [case, *(f"{f}({first}, {second})" for f in ("coalesce", "nullif", "greatest", "least"))]
            )
        key = dice.choice(self.keys_by_result[name])
        types = argument_types(key)
        arguments = [self.value(kind, depth - 1, may_be_constant=bool(at)) for at, kind in enumerate(types)]
        return dice.choice(list(write_calls(key, arguments)))

    def condition(self, depth):
        name = self.any_type()
        value = self.value(name, depth, may_be_constant=False)
        first = self.constant(name)
        second = self.constant(name)
        forms = [
            f"{value} IN ({first}, {second})",
            f"{value} NOT IN ({first}, {second})",
            f"{value} BETWEEN {first} AND {second}",
            f"{value} IS DISTINCT FROM {first}",
            f"{value} IS NULL",
            f"({value} = {first}) IS NOT TRUE",
            f"CASE {value} WHEN {first} THEN true WHEN {second} THEN false END",
            f"NOT {self.value('bool', depth)}",
            f"{self.value('bool', depth)} {self.dice.choice(('AND', 'OR'))} {self.value('bool', depth)}",
            f"{value} {self.dice.choice(('IN', 'NOT IN'))} (SELECT {COLUMNS[name][0]} FROM mixed WHERE id % 50 = 7)",
            f"EXISTS (SELECT FROM labels l WHERE l.a_int4 = m.a_int4 AND l.id > {self.value('int4', depth)})",
            f"m.created_at::date {self.dice.choice(('<', '=', '>='))} '2025-11-02'",
            f"date_trunc('month', m.created_at) {self.dice.choice(('<', '=', '>='))} '2025-11-01'",
        ]
        return f"({self.dice.choice(forms)})"

    def aggregate(self):
        key = self.dice.choice([*AGGREGATES, "avg(numeric)", "avg(int4)", "avg(int8)"])
        types = [self.any_type() if name == "any" else name for name in argument_types(key)]
        # Floats of very different sizes would make a sum depend on the order of its rows.
        arguments = [self.value(name, 1, may_be_constant=False) for name in types]
        if key in ("sum(float8)", "avg(float8)"):
            arguments = [f"abs({arguments[0]})"]
        if arguments and self.dice.random() < 0.2:
            arguments[0] = f"DISTINCT {arguments[0]}"
        [call] = write_calls(key, arguments)
        return f"{call} FILTER (WHERE {self.value('bool', 1)})" if self.dice.random() < 0.2 else call

    def direction(self):
        return self.dice.choice(("", "DESC", "NULLS FIRST", "DESC NULLS LAST"))

    def statement(self):
        dice = self.dice
        value = self.value(self.any_type(), dice.choice((1, 2, 2, 3)), may_be_constant=False)
        where = f"WHERE {self.value('bool', dice.choice((1, 2)))}" if dice.random() < 0.6 else ""
        join = f"{dice.choice(('LEFT', 'RIGHT', 'FULL', 'INNER'))} JOIN labels USING (id)"
        window = f"OVER (PARTITION BY {self.value(self.any_type(), 0, may_be_constant=False)} ORDER BY id"
        frame = dice.choice(("", "ROWS 2 PRECEDING", "ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING"))
        return dice.choice([
            f"SELECT id, {value} FROM mixed m {where} ORDER BY id",
            f"SELECT id, {value} FROM mixed m {where} ORDER BY 2 {self.direction()}, id LIMIT 30 OFFSET 2",
            f"SELECT {value}, {self.aggregate()}, count(*) FROM mixed m {where} "
            f"GROUP BY 1 ORDER BY 1 {self.direction()}",
            f"SELECT {self.aggregate()}, {self.aggregate()} FROM mixed m {where}",
            f"SELECT DISTINCT {value} FROM mixed m {where} ORDER BY 1 {self.direction()}",
            f"SELECT id, label, {value} FROM mixed m {join} {where} ORDER BY id",
            f"WITH w (id, v) AS (SELECT id, {value} FROM mixed m {where}) "
            "SELECT v, count(*) FROM w GROUP BY v ORDER BY v",
            f"SELECT id, {self.aggregate().replace('(DISTINCT ', '(')} {window} {frame}) FROM mixed m ORDER BY id",
            f"SELECT {value} FROM mixed m WHERE id < 9 UNION SELECT {value} FROM mixed m WHERE id > 230 ORDER BY 1",
        ])  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
def test_random_statements_give_the_plain_tables_result(site, keys_by_result, part):
    generator = Generator(f"{choose_seed()} {part}", keys_by_result)
    outcomes = Counter()
    for _ in range(STATEMENT_COUNT):
        statement = generator.statement()
        zone = generator.dice.choice(ZONES)
        try:
            site.ask_twin(statement, zone)
        except psycopg2.errors.CollationMismatch, psycopg2.errors.IndeterminateCollation:
            outcomes["invalid"] += 1
            continue
        except psycopg2.DataError:
            # Either engine may skip a failing expression, if it finds that it does not need the value.
            try:
                site.ask(statement, zone)
                outcomes["fails only on the plain table"] += 1
            except BadQuery:
                outcomes["fails"] += 1
            continue
        outcomes[site.assert_as_twin(statement, zone).engine] += 1
    print(dict(outcomes))
    assert outcomes[QueryEngine.DUCKDB] >= STATEMENT_COUNT / 3
    assert outcomes[QueryEngine.POSTGRES]
