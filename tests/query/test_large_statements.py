"""Long lists and deep expressions give PostgreSQL's answer with linear work, and are refused past the stated limits."""

import sys
from datetime import timedelta
from functools import partial
from uuid import UUID

import pytest

from tests.lake_service.slices import BEGIN, SlicedTable
from tests.support.growth import calls
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.query.parsing import (
    CHARACTERS_MAX,
    CONSTANT_DEPTH_MAX,
    DEPTH_MAX,
    REWRITTEN_DEPTH_MAX,
    TOKENS_MAX,
    parse_select,
)
from tiering.query.plan.syntax import BadQuery
from tiering.query.stores.duck import duckdb_connection

LITERALS = {
    "id": str,
    "name": "'it''s {}'".format,
    "token": lambda number: f"'{UUID(int=number)}'",
    "at": lambda number: f"timestamptz '{BEGIN + timedelta(days=number)}'",
    "price": "{}.50".format,
    "amount": "{}.5".format,
    "mac": lambda number: f"'aa:00:00:00:{number // 256:02x}:{number % 256:02x}'",
}


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    columns = "name text, token uuid, price numeric(10,2), amount numeric, mac macaddr"
    values = """'it''s ' || n, lpad(to_hex(n), 32, '0')::uuid, n + 0.5, n + 0.5,
                ('aa0000' || lpad(to_hex(n), 6, '0'))::macaddr"""
    site = SlicedTable.create(module_settings, tmp_path_factory.mktemp("large"), columns, values, rows=500)
    site.sql("INSERT INTO twin SELECT * FROM t")
    return site


def assert_same(site, statement):
    with site.entered(), open_current_stores() as stores:
        result = query(stores, statement.replace("twin", "t"), is_ad_hoc=True, has_decimal_columns=True)
    assert result[0][0].as_py() == site.sql(statement)[0][0] > 0


@pytest.mark.slow
@pytest.mark.parametrize("column", LITERALS)
def test_long_list_needs_no_statement_per_value(site, column):
    values = ", ".join(map(LITERALS[column], range(0, 2400, 2)))
    statement = f'SELECT sum(id) FROM twin WHERE "{column}" IN ({values})'
    assert calls(partial(assert_same, site, statement), "parse_sql") < 10


@pytest.mark.slow
def test_deep_expression_takes_linear_work(site):
    def count_calls(terms):
        statement = f"SELECT sum({' + '.join(['id'] * terms)}) FROM twin WHERE id < {' + '.join(['id'] * terms)}"
        return calls(partial(assert_same, site, statement))

    limit = sys.getrecursionlimit()
    assert count_calls(DEPTH_MAX - 2) < 5 * count_calls(DEPTH_MAX // 4)
    assert sys.getrecursionlimit() == limit


@pytest.mark.slow
def test_a_deep_statement_that_must_be_rewritten_is_answered_or_refused_with_a_remedy(site):
    terms = " + ".join(["id"] * 100)  # the table's name has a schema, which is rewritten
    assert_same(site, f"SELECT sum(({terms}) + ({terms})) FROM public.twin")
    with pytest.raises(BadQuery, match=f"the limit is {REWRITTEN_DEPTH_MAX} levels.*Group the terms"):
        assert_same(site, f"SELECT sum({terms} + {terms}) FROM public.twin")


@pytest.mark.parametrize(
    ("term", "count", "limit"),
    [
        ("1 + ", DEPTH_MAX, DEPTH_MAX),
        ("1 + ", CONSTANT_DEPTH_MAX, CONSTANT_DEPTH_MAX),
        ("1 + ", 50_000, DEPTH_MAX),
        ("(", 50_000, DEPTH_MAX),
        ("1 EXCEPT SELECT ", DEPTH_MAX, DEPTH_MAX),
        ("1,", TOKENS_MAX // 2, TOKENS_MAX),
        (" ", CHARACTERS_MAX, CHARACTERS_MAX),
    ],
)
def test_statement_past_a_limit_is_refused(term, count, limit):
    with (
        duckdb_connection() as engine,
        pytest.raises(BadQuery, match=f"the limit is {limit:,}"),
        parse_select(engine, f"SELECT {term * count}1"),
    ):
        pass
