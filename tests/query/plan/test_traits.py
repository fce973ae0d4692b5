"""Warnings about collations, NULLs and time settings follow the operands' types through aliases."""

import pytest

from tiering.lifecycle.plan.columns import plan_columns
from tiering.model.time_settings import TimeSettings
from tiering.query.plan.ordering import DEFAULT_COLLATION, NULL_ORDER, Collation, find_order_differences
from tiering.query.plan.syntax import require_select
from tiering.query.plan.times import (
    ABBREVIATION,
    DATE_ORDER,
    SUBTRACTION,
    find_style_differences,
    find_zone_differences,
    may_depend_on_zone,
)
from tiering.query.plan.traits import StatementValues
from tiering.query.stores.duck import duckdb_connection, parse_sql

TYPES = {"id": "bigint", "n": "integer", "name": "text", "ts": "timestamp with time zone", "day": "date"}
COLUMNS = plan_columns([(name, kind, name in ("id", "ts")) for name, kind in TYPES.items()])
ENGLISH = Collation('"default"', "en-US", is_bytewise=False, is_deterministic=True, has_only_ascii_case=False)
ALWAYS = "always"
IF_DATA = "if the rows bring it out"


def parse(text):
    with duckdb_connection(None) as engine:
        select = require_select(parse_sql(engine, text))
    return select, StatementValues(select, COLUMNS)


def classify(differences):
    kinds = {IF_DATA if difference.columns else ALWAYS for difference in differences}
    return min(kinds, default=None)


@pytest.mark.parametrize(
    ("text", "expected"),
    {
        "FROM t ORDER BY id DESC, ts DESC, n, n DESC NULLS LAST": None,
        "SELECT n, count(*), coalesce(sum(n), 0) AS s FROM t GROUP BY 1 ORDER BY 2 DESC, s DESC": None,
        "SELECT count(u.n) AS c FROM t LEFT JOIN t u ON true ORDER BY c DESC": None,
        "FROM t a LEFT JOIN t b ON true ORDER BY a.id DESC": None,
        "FROM (SELECT b.id FROM t a LEFT JOIN t b ON false) s ORDER BY s.id DESC": ALWAYS,
        "FROM (SELECT count(b.id) AS c FROM t a LEFT JOIN t b ON false) ORDER BY c DESC": None,
        "FROM t LEFT JOIN (SELECT count(*) AS c FROM t) s ON false ORDER BY c DESC": ALWAYS,
        "FROM t ORDER BY n + 1 DESC": IF_DATA,
        "SELECT id, sum(n) AS n FROM t GROUP BY 1 ORDER BY 2 DESC": IF_DATA,
        "SELECT * FROM t ORDER BY 2 DESC": IF_DATA,
        "SELECT id, n FROM t ORDER BY ALL DESC": IF_DATA,
        "SELECT rank() OVER (ORDER BY n DESC) FROM t": IF_DATA,
        "SELECT list(id ORDER BY n DESC) FROM t": IF_DATA,
        "SELECT id FROM t UNION SELECT n FROM t ORDER BY id DESC": IF_DATA,
        "WITH c (id) AS (SELECT n FROM t) FROM c ORDER BY id DESC": IF_DATA,
        "FROM t LEFT JOIN t u ON false ORDER BY u.id DESC": ALWAYS,
        "SELECT id FROM t GROUP BY ROLLUP (id) ORDER BY 1 DESC": ALWAYS,
        "FROM t ORDER BY nullif(id, 1) DESC": ALWAYS,
        "FROM t ORDER BY CASE WHEN id > 1 THEN id END DESC": ALWAYS,
    }.items(),
)
def test_the_order_of_nulls(text, expected):
    differences = find_order_differences(*parse(text), {DEFAULT_COLLATION: [ENGLISH], "name": [ENGLISH]})
    assert classify(difference for difference in differences if difference.warning == NULL_ORDER) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    {
        "FROM t WHERE name = 'a' AND name IN ('b') AND name LIKE 'c%' AND length(name) > 1 AND ts > '2024-01-01'": None,
        "SELECT strftime(ts, '%Y-%m') AS month, count(name) FROM t GROUP BY 1 ORDER BY 1, 2": None,
        "FROM t ORDER BY name COLLATE en_us": None,
        "FROM t WHERE name BETWEEN 'a' AND 'f'": IF_DATA,
        "SELECT max(name), arg_min(id, name), greatest(name, 'a') FROM t": IF_DATA,
        "FROM (SELECT name FROM t) s (x) ORDER BY x": IF_DATA,
        "FROM t WHERE name > ALL (SELECT name FROM t)": IF_DATA,
        "FROM t WHERE (name, id) > (name, 1)": IF_DATA,
        "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY name) FROM t": IF_DATA,
        "FROM t ORDER BY lower(name)": ALWAYS,
        "FROM t ORDER BY CASE WHEN n > 0 THEN 'a' ELSE 'B' END": ALWAYS,
        "SELECT 'a' < 'B'": ALWAYS,
    }.items(),
)
def test_the_order_of_text(text, expected):
    differences = find_order_differences(*parse(text), {DEFAULT_COLLATION: [ENGLISH], "name": [ENGLISH]})
    assert classify(difference for difference in differences if "en-US" in difference.warning) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    {
        "FROM t WHERE name = '05/03/24' AND day > '2024-03-05' AND strptime(name, '%d/%m/%y') > day": None,
        "FROM t WHERE name::date > day": IF_DATA,
        "FROM t WHERE ts > '01/01/27'": ALWAYS,
        "FROM t WHERE day IN ('2024-01-01', '5-3-24')": ALWAYS,
        "SELECT date '05/03/24'": ALWAYS,
    }.items(),
)
def test_dates_whose_year_is_not_first(text, expected):
    differences = find_style_differences(*parse(text), TimeSettings("UTC", "ISO, DMY"))
    assert classify(difference for difference in differences if difference.warning == DATE_ORDER) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    {
        "SELECT count(*), max(ts), epoch(min(ts)) FROM t WHERE ts < now() AND day = '2024-03-01'": False,
        "FROM t WHERE ts >= '2024-03-01 00:00:00+08' AND ts < timestamptz '2024-04-01 00:00:00Z'": False,
        "SELECT date_trunc('month', day), ts AT TIME ZONE 'Asia/Tokyo' FROM t": False,
        "FROM t WHERE ts < '2024-03-01'": True,
        "FROM t WHERE ts < day": True,
        "FROM t WHERE day = current_date": True,
        "SELECT x::date FROM (SELECT max(ts) FROM t) s (x)": True,
        "SELECT strftime(ts, '%F') FROM t": True,
        "SELECT ts + interval '1 day' FROM t": True,
        "SELECT timestamptz '2024-03-01'": True,
    }.items(),
)
def test_the_statements_that_a_time_zone_can_affect(text, expected):
    assert may_depend_on_zone(*parse(text)) == expected


@pytest.mark.parametrize(
    ("text", "zone", "expected"),
    [
        ("SELECT ts - interval '1 day', day - day, n - 1, -n, epoch(ts) - epoch(now()) FROM t", "Europe/Rome", None),
        ("SELECT max(ts) - min(ts) FROM t", "UTC", None),
        ("SELECT max(ts) - min(ts) FROM t", "Europe/Rome", SUBTRACTION),
        ("SELECT ts - lag(ts) OVER (), now() - day FROM t", "Europe/Rome", SUBTRACTION),
        ("FROM t WHERE ts < '2024-03-01 08:00:00 UTC' AND name = '8:00 CST' AND date_part('day', ts) = 1", "UTC", None),
        ("SELECT ts AT TIME ZONE 'UTC', ts AT TIME ZONE 'Asia/Tokyo' FROM t", "UTC", None),
        ("FROM t WHERE ts < '2024-03-01 08:00:00 CST'", "UTC", ABBREVIATION),
        ("SELECT timestamptz '2024-03-01 08:00:00.5 est'", "UTC", ABBREVIATION),
        ("SELECT ts AT TIME ZONE 'CET' FROM t", "UTC", ABBREVIATION),
    ],
)
def test_subtractions_and_abbreviations_of_zones(text, zone, expected):
    warnings = {difference.warning for difference in find_zone_differences(*parse(text), zone)}
    assert warnings == ({expected.format(zone)} if expected else set())
