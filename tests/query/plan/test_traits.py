"""The checks of time settings follow the operands' types through aliases."""

import pytest

from tiering.lifecycle.plan.columns import plan_columns
from tiering.model.time_settings import TimeSettings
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
ALWAYS = "always"
IF_DATA = "if the rows bring it out"


def parse(text):
    with duckdb_connection() as engine:
        select = require_select(parse_sql(engine, text))
    return select, StatementValues(select, COLUMNS)


def classify(differences):
    kinds = {IF_DATA if difference.columns else ALWAYS for difference in differences}
    return min(kinds, default=None)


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
    assert classify(difference for difference in differences if difference.advice == DATE_ORDER) == expected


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
    advice = {difference.advice for difference in find_zone_differences(*parse(text), zone)}
    assert advice == ({expected.format(zone)} if expected else set())
