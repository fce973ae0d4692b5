"""Each entry of the list gives PostgreSQL's value in DuckDB, or fails there, for every pair of awkward values.

PostgreSQL translates nothing here: it runs the original expression on a plain table. `make newest` repeats this with
DuckDB 2.
"""

from contextlib import closing
from itertools import product

import duckdb
import psycopg2
import pytest
from psycopg2.extras import execute_values

from tests.query.auto.calls import (
    COLUMN_TYPES,
    EXTREME,
    MOOD,
    MOODS,
    ORDINARY,
    ZONES,
    argument_types,
    quote,
    write_calls,
)
from tests.support.setups.few_datasets import without_mongo
from tiering.model.time_settings import TimeSettings
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.query.auto.plan.catalog import ENUM
from tiering.query.auto.plan.equivalents import AGGREGATES, FUNCTIONS, MACROS, WINDOW_FUNCTIONS
from tiering.query.auto.plan.steps import translate_statement
from tiering.query.auto.stores.analysis import analyze_statement
from tiering.query.stores.duck import duckdb_connection
from tiering.stores.opening import open_stores

pytestmark = pytest.mark.slow

FAILED = "the engine reports an error"
TYPES = [name for name in ORDINARY if name != ENUM]
"""DuckDB's copy of the table has no enum, so test_random.py covers it."""


def values_of(name):
    return [*ORDINARY[name], *EXTREME.get(name, ()), None]


class Engines:
    """The table `pairs` in both engines. The columns x_TYPE and y_TYPE have every pair of a type's values."""

    def __init__(self, stores, cursor, engine):
        self.stores = stores
        self.cursor = cursor
        self.engine = engine
        self.size = max(len(values_of(name)) for name in TYPES)
        columns = ", ".join(f"{side}_{name} {COLUMN_TYPES[name]}" for name in TYPES for side in "xy")
        cursor.execute(f"SET TimeZone = UTC; CREATE TYPE {MOOD} AS ENUM ({', '.join(map(quote, MOODS))})")
        cursor.execute(f"CREATE TABLE pairs (id int PRIMARY KEY, {columns})")
        rows = []
        for number, pair in enumerate(product(range(self.size), repeat=2)):
            rows.append([number, *(values_of(name)[at % len(values_of(name))] for name in TYPES for at in pair)])
        execute_values(cursor, "INSERT INTO pairs VALUES %s", rows)
        engine.register("fetched", query(stores, "SELECT * FROM pairs", is_ad_hoc=True))
        uuids = "x_uuid::uuid AS x_uuid, y_uuid::uuid AS y_uuid"
        engine.execute(f"CREATE SCHEMA public; CREATE TABLE public.pairs AS SELECT * REPLACE ({uuids}) FROM fetched")
        engine.execute(MACROS)

    def translate(self, statement, zone):
        times = TimeSettings(zone, "SQL, DMY")
        with (
            analyze_statement(self.stores, statement, {}, times) as analysis,
            analysis.read_tree() as (tree, catalog),
        ):
            translation = translate_statement(tree, catalog)
        assert translation.last_step is None
        return translation.text, analysis.columns[1].type_oid

    def run_in_postgres(self, statement):
        try:
            self.cursor.execute(statement)
        except psycopg2.DataError:
            return None
        return self.cursor.fetchall()

    def run_in_duckdb(self, statement):
        try:
            return self.engine.execute(statement).fetchall()
        except duckdb.BinderException, duckdb.CatalogException, duckdb.ParserException:
            raise
        except duckdb.Error:
            return None

    def ids_of(self, types):
        """List one row for each pair of values that arguments of these types can have."""
        sizes = [len(values_of(name)) if name in TYPES else 1 for name in (*types, None, None)[:2]]
        return [x * self.size + y for x in range(sizes[0]) for y in range(sizes[1])]


@pytest.fixture(scope="module")
def engines(module_settings):
    settings = without_mongo(module_settings)
    with (
        open_stores(settings, parse_policies("datasets: {}", "policies.yaml")) as stores,
        closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())) as connection,
        duckdb_connection(threads=1) as engine,
    ):
        connection.autocommit = True
        yield Engines(stores, connection.cursor(), engine)


def evaluate(run, statement, ids):
    """Return the value for each ID, or FAILED. The statement has the placeholder IDS."""
    rows = run(statement.replace("IDS", ", ".join(map(str, ids))))
    if rows is not None:
        return dict(rows)
    if len(ids) == 1:
        return {ids[0]: FAILED}
    return evaluate(run, statement, ids[: len(ids) // 2]) | evaluate(run, statement, ids[len(ids) // 2 :])


def comparable(select, type_oid, *, is_duckdb):
    """Turn times into numbers, because Python has fewer years than either engine."""
    value = "v"
    if type_oid in (1082, 1114, 1184):
        value = "epoch_us(v)" if is_duckdb else "extract(epoch FROM v) * 1000000"
    elif type_oid == 2950:
        value = "v::text"
    elif type_oid == 700:
        value = "v::float8"
    return f"SELECT id, {value} FROM ({select}) result (id, v)"


def is_same(value, expected):
    if isinstance(value, float) and isinstance(expected, float):
        return repr(value) == repr(expected) or value == expected
    return value == expected and isinstance(value, float) == isinstance(expected, float)


def compare(engines, select, ids, zone):
    """Check a SELECT of `id` and a value, whose condition is `id IN (IDS)`. Return how many values DuckDB computed."""
    text, type_oid = engines.translate(select.replace("IDS", "-1, -2"), zone)
    engines.cursor.execute("SET TimeZone = %s", (zone,))
    expected = evaluate(engines.run_in_postgres, comparable(select, type_oid, is_duckdb=False), ids)
    form = text.replace("(-1), (-2)", "IDS")
    assert "IDS" in form
    found = evaluate(engines.run_in_duckdb, comparable(form, type_oid, is_duckdb=True), ids)
    answers = {number: value for number, value in found.items() if value is not FAILED}
    different = [(n, value, expected[n]) for n, value in answers.items() if not is_same(value, expected[n])]
    assert not different, f"{form} in {zone}: (row, DuckDB, PostgreSQL) = {different[:5]}"
    return len(answers)


def covers_types(key):
    return all(name in (*TYPES, "interval", "any") for name in argument_types(key))


@pytest.mark.parametrize("key", list(filter(covers_types, FUNCTIONS)))
def test_a_function_gives_postgresqls_value_or_fails(engines, key):
    entry = FUNCTIONS[key]
    types = argument_types(key)
    needs_constant = len(list(write_calls(key, ["x"] * len(types)))) > 1
    if needs_constant:  # the only column is the last argument, or the first
        column_type = types[-1] if key.startswith(("date_trunc", "extract", "date_part", "timezone")) else types[0]
        arguments = [f"x_{column_type}"] * len(types)
        ids = engines.ids_of([column_type])
    else:
        arguments = [f"{side}_{name}" for side, name in zip("xyx", types, strict=False)]
        ids = engines.ids_of(types)
    for zone, call in product(ZONES if entry.uses_zone else ZONES[:1], write_calls(key, arguments)):
        select = f"SELECT id, {call} FROM public.pairs WHERE id IN (IDS)"
        answered = compare(engines, select, ids, zone)
        assert answered >= len(ids) / 3, f"{call}: DuckDB has left most values to PostgreSQL"


@pytest.mark.parametrize("key", list(filter(covers_types, AGGREGATES)))
def test_an_aggregate_gives_postgresqls_value_or_fails(engines, key):
    # Each group has two values, and a sum of two floats does not depend on their order.
    [name] = ["text" if name == "any" else name for name in argument_types(key)] or ["text"]
    both = f"SELECT id, x_{name} AS v FROM public.pairs UNION ALL SELECT id, y_{name} FROM public.pairs"
    [call] = write_calls(key, ["v"] * len(argument_types(key)))
    ids = engines.ids_of([name, name])
    select = f"SELECT id, {call} FROM ({both}) both_values WHERE id IN (IDS) GROUP BY id"
    assert compare(engines, select, ids, "UTC") >= len(ids) / 3


@pytest.mark.parametrize("key", WINDOW_FUNCTIONS)
def test_a_window_function_gives_postgresqls_value(engines, key):
    [call] = write_calls(key, [f"x_{name}" for name in argument_types(key)])
    order = "x_text DESC NULLS FIRST" if "rank" in key else "id"
    select = f"SELECT id, {call} OVER (PARTITION BY y_float8 ORDER BY {order}) FROM public.pairs WHERE id IN (IDS)"
    ids = list(range(engines.size**2))
    assert compare(engines, select, ids, "UTC") == len(ids)
