"""Warnings about the dialect follow the types of the operands, so ordinary statements have none."""

from tiering.lifecycle.plan.columns import plan_columns
from tiering.query.plan import dialect
from tiering.query.plan.syntax import require_select
from tiering.query.stores.duck import duckdb_connection, parse_sql

TYPES = {"id": "bigint", "qty": "integer", "price": "numeric(9,2)", "load": "double precision", "due": "date"}
COLUMNS = plan_columns([(name, kind, name in ("id", "due")) for name, kind in TYPES.items()])
WARNINGS = {
    "sum(qty) / count(*)": [dialect.INTEGER_DIVISION],
    "n / 2 FROM (SELECT count(*) AS n FROM t)": [dialect.INTEGER_DIVISION],
    "(due - date '2020-01-01') / 7": [dialect.INTEGER_DIVISION],
    "(current_date - due) / 7": [dialect.INTEGER_DIVISION],
    "sum(id) / count(*)": [dialect.INEXACT_QUOTIENT],
    "avg(price) AS price": [dialect.INEXACT_QUOTIENT],
    "round(x) FROM (SELECT avg(load) AS x FROM t)": [dialect.ROUNDED_HALVES],
    "1 WHERE load / qty > 1": [dialect.ZERO_DIVISOR],
    "CAST(id AS character varying(2))": [dialect.LENGTH_CAST],
    "upper('ß')": [dialect.LETTER_CASE],
    "avg(load) AS load, round(avg(price), 2), round(price), qty::float8 / 2, id % 10, load / (60 * 60)": [],
    "max(load / nullif(qty, 0)), CASE WHEN qty > 0 THEN load / qty END": [],
    "1 WHERE (due, id) > ('2020-01-01'::date, 5)": [],
    "price::real, id::text, 'float char(3)' -- ::float": [],
    "'é' ~ '^a.*$', regexp_full_match('a', 'a'), 'a' LIKE 'a_%', substring('abc' FROM 2)": [],
    "extract(minute FROM now() AT TIME ZONE 'UTC'), percentile_cont(0.5) WITHIN GROUP (ORDER BY qty)": [],
    "max(COLUMNS(*)), {'class': 1}, [1, 2][1], row_number() OVER (), 1 IN (SELECT 1), lambda x: x": [],
}


def test_warnings_that_do_not_depend_on_the_data():
    with duckdb_connection(None) as engine:
        for rest, expected in WARNINGS.items():
            text = f"SELECT {rest}"
            differences = dialect.find_differences(require_select(parse_sql(engine, text)), text, COLUMNS)
            assert [d.warning for d in differences if not (d.characters or d.needs_infinity)] == expected, text
