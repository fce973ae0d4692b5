"""Joins, subqueries, set operations, windows and limits give the plain tables' result with the engine `auto`.

STATEMENTS=20000 SEED=random makes the test of generated statements a long search.
"""

import os
from collections import Counter
from decimal import Decimal

import psycopg2
import pytest

from tests.query.auto.reported import IN_DUCKDB, IN_TIERING
from tests.query.auto.shortcut import NeedsWholeEngine, Shortcut
from tests.query.auto.sites import open_site
from tests.query.auto.structures import ROW_COUNTS, SMALL_TABLES, StructureGenerator
from tests.support.seeds import choose_seed
from tiering.query.export.values import NUMBER_AS_TEXT

WHOLE_ENGINE_EVERY = 75
"""One in this many statements takes the whole way, with the pushdown, which costs ten times as much."""


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    with open_site(module_settings, tmp_path_factory.mktemp("structures"), SMALL_TABLES) as opened:
        yield opened


@pytest.fixture(scope="module")
def shortcut(site, tmp_path_factory):
    with Shortcut(site.stores, ROW_COUNTS, tmp_path_factory.mktemp("files")) as opened:
        yield opened


def run_in_auto(site, shortcut, statement, *, is_whole):
    """Return who computed the result, and its rows. They are None if PostgreSQL was chosen, but has not been run."""
    try:
        if not is_whole:
            rows = shortcut.run(statement)
            return "not translated" if rows is None else "duckdb by the shortcut", rows
    except NeedsWholeEngine:
        pass
    answer = site.ask(statement)
    columns = map(read_column, answer.rows.schema, answer.rows.columns, strict=True)
    return answer.engine.value, list(zip(*columns, strict=True))


def read_column(field, column):
    """Return a column's values. One with a number of more than 38 digits has all its numbers as text."""
    values = column.to_pylist()
    return [text and Decimal(text) for text in values] if field.metadata == NUMBER_AS_TEXT else values


@pytest.mark.parametrize("name", [*IN_TIERING, *IN_DUCKDB])
def test_a_statement_that_was_once_wrong_gives_the_plain_tables_result(site, name):
    statement = (IN_TIERING | IN_DUCKDB)[name]
    site.ask(statement)
    assert Counter(site.last_rows) == Counter(site.ask_twin(statement)[1])


@pytest.mark.filterwarnings("ignore:Arrow output on a DB-API result")
def test_generated_statements_give_the_plain_tables_result(site, shortcut):
    generator = StructureGenerator(choose_seed())
    statement_count = int(os.environ.get("STATEMENTS", "150"))
    outcomes = Counter()
    differences = []
    for number in range(statement_count):
        statement, is_ordered = generator.statement()
        try:
            expected = site.ask_twin(statement)[1]
        except psycopg2.Error:
            outcomes["invalid"] += 1
            continue
        engine, rows = run_in_auto(site, shortcut, statement, is_whole=number % WHOLE_ENGINE_EVERY == 0)
        outcomes[engine] += 1
        if rows is not None and (rows != expected if is_ordered else Counter(rows) != Counter(expected)):
            differences.append(statement)
            print(f"{engine} differs: {statement}\n  ours:  {rows[:9]}\n  plain: {expected[:9]}", flush=True)
        if number % 1000 == 999:
            print(dict(outcomes), flush=True)
    print(dict(outcomes))
    assert not differences
    assert outcomes["duckdb"] + outcomes["duckdb by the shortcut"] >= statement_count / 2
