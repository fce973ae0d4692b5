"""A query of recent rows skips the older units, and one that only looks like it gives the answer of a plain table."""

from __future__ import annotations

from collections import Counter

import duckdb
import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.query.plan.newest import UNNESTING_FUNCTIONS
from tiering.query.stores.duck import run_select

pytestmark = pytest.mark.slow

POLICY = """
quotes: {hot_to_warm: 1d, warm_to_cold: 3d, retention: 1000y}
datasets:
  bars: {class: quotes, table: public.bars, time_column: ts, key: [symbol, ts], unit: 1d, late: replace}
"""
TABLE = "CREATE TYPE side AS ENUM ('buy', 'sell'); CREATE TABLE bars ({}, PRIMARY KEY (symbol, ts))".format(
    "symbol text, ts timestamptz, qty int, side side"
)
# Days 1 to 3 are cold, day 5 is warm, and day 7 is hot. A symbol is named after its last day.
ROWS = """
    INSERT INTO bars
    SELECT 'S' || last, timestamptz '2024-02-29 00:00:00Z' + d * interval '24 hours' + t::interval, d, 'buy'
    FROM (VALUES (1), (2), (3), (5), (7)) days (d), (VALUES (1), (3), (5), (7)) symbols (last),
         (VALUES ('00:00:00'), ('23:59:59.999999')) times (t) WHERE d <= last"""
LATE_ROWS = """
    INSERT INTO bars VALUES ('S5', '2024-03-05 00:00:00Z', 0, 'sell'), ('S5', '2024-03-05 23:59:59.999999Z', 0, 'sell'),
                            ('S3', '2024-03-01 12:00:00Z', 9, 'buy'), ('S4', '2024-03-03 12:00:00Z', 9, 'buy')
    ON CONFLICT (symbol, ts) DO UPDATE SET qty = excluded.qty, side = excluded.side"""
LATEST = "(SELECT symbol, max(ts) AS ts FROM bars WHERE ts > '2024-03-05' GROUP BY 1) l"
COLD_FILES = {
    "SELECT max(ts) FROM bars": 0,
    "SELECT max(ts)::date, max(ts) < now() FROM bars WHERE symbol LIKE '%5'": 0,
    "SELECT max(ts) FROM bars WHERE ts < '2024-03-03 13:00:00'": 1,
    "SELECT * FROM bars ORDER BY ts DESC, symbol LIMIT 3": 0,
    "SELECT ts AS t FROM bars b WHERE b.side = 'sell' AND ts <= now() ORDER BY t DESC LIMIT 1": 0,
    "FROM (SELECT qty, t FROM bars b (s, t) WHERE s = 'S7' ORDER BY 2 DESC LIMIT 2 OFFSET 1) ORDER BY t": 0,
    "SELECT * FROM bars WHERE ts = (SELECT max(ts) FROM bars WHERE symbol = 'S5') ORDER BY 1": 0,
    "SELECT count(*), (SELECT max(ts) FROM bars) FROM bars WHERE ts > '2024-03-03 01:00:00'": 1,
    f"SELECT * FROM bars JOIN {LATEST} USING (symbol, ts) WHERE ts > '2024-03-03' ORDER BY 1": 1,
    f"SELECT count(qty) FROM {LATEST} LEFT JOIN bars b ON b.ts = l.ts AND b.ts > '2024-03-05'": 0,
    "SELECT count(*) FROM bars a, bars b WHERE a.ts = '2024-03-02' AND b.ts < '2024-03-02'": 2,
    "SELECT count(*) FROM bars WHERE ts::date = '2024-03-02 12:00:00'": 1,
    "SELECT count(*) FROM bars WHERE date(ts) > '2024-03-05'": 0,
    "SELECT count(*) FROM bars WHERE ts::date = current_date": 0,
    "SELECT count(*) FROM bars WHERE date_trunc('day', ts) <= '2024-03-01 23:00:00-08'": 2,
    "SELECT count(*) FROM bars WHERE date_trunc('week', ts)::date = '2024-03-04'": 0,
    "SELECT count(*) FROM bars WHERE (ts AT TIME ZONE 'Asia/Shanghai')::date = '2024-03-04'": 1,
    "SELECT count(*) FROM bars WHERE (ts AT TIME ZONE 'America/New_York')::date IN ('2024-03-01')": 2,
}
LOOKALIKES = (
    "SELECT max(ts) FROM bars WHERE symbol = 'S3'",  # its only hot row is late, and not its newest
    "SELECT max(ts) FROM bars WHERE symbol = 'S5' AND qty > 0",  # late rows replace those that pass
    "SELECT * FROM bars WHERE symbol = 'S5' AND qty + 0 > 0 ORDER BY ts DESC LIMIT 1",
    "SELECT * FROM bars WHERE symbol = 'S3' ORDER BY ts DESC LIMIT 1",
    "SELECT max(ts) FROM bars WHERE symbol = 'nobody'",
    "SELECT max(ts) FROM bars WHERE (qty / 10)::real = 7e-1 OR qty = 1",
    "SELECT max(ts), count(*) FROM bars",
    "SELECT max(ts) FILTER (WHERE qty = 1) FROM bars",
    "SELECT max(ts) FROM bars GROUP BY symbol ORDER BY 1",
    "SELECT max(ts) FROM bars HAVING count(*) > 20",
    "SELECT (SELECT max(ts) FROM bars WHERE symbol = s) FROM (VALUES ('S1'), ('S7')) v (s) ORDER BY 1",
    "SELECT count(*) FROM bars WHERE ts <= (SELECT max(ts) FROM bars)",
    "SELECT count(*) FROM bars WHERE ts > (SELECT max(ts) - interval '6 days' FROM bars)",
    "SELECT ts FROM bars ORDER BY ts LIMIT 1",
    "SELECT ts FROM bars ORDER BY ts DESC LIMIT 1 OFFSET 20",
    "SELECT ts FROM bars ORDER BY ts DESC LIMIT 10%",
    "SELECT DISTINCT ts FROM bars ORDER BY ts DESC LIMIT 6",
    "SELECT -qty AS ts FROM bars ORDER BY ts DESC LIMIT 3",
    "SELECT * REPLACE (-qty AS ts) FROM bars ORDER BY ts DESC, symbol LIMIT 1",
    "SELECT count(*) OVER () FROM bars ORDER BY ts DESC LIMIT 1",
    "SELECT unnest(range(qty, 2)) FROM bars WHERE symbol = 'S7' ORDER BY ts DESC LIMIT 1",
    "SELECT ts FROM bars JOIN (VALUES (1)) v (qty) USING (qty) ORDER BY ts DESC LIMIT 1",
    "WITH bars AS (FROM bars WHERE qty = 1) SELECT max(ts) FROM bars",
    "SELECT count(*) FROM bars a, bars b WHERE a.ts > '2024-03-05'",
    "SELECT count(*) FROM bars a, bars b WHERE a.symbol = 'S5' AND b.symbol = 'S7' AND a.qty > 4 AND b.qty = 0 + 1",
    "SELECT count(*) FROM bars a LEFT JOIN bars b ON a.ts > '2024-03-05' AND b.ts > '2024-03-05'",
    "SELECT count(*) FROM bars a FULL JOIN bars b ON a.ts = b.ts AND a.ts > '2024-03-05' AND b.ts > '2024-03-05'",
    "SELECT count(*) FROM bars WHERE ts::date = '2024-03-07' OR qty = 1",
    "SELECT EXISTS (SELECT DISTINCT * FROM bars OFFSET 20)",
)


@pytest.fixture(scope="module")
def stores(module_settings, tmp_path_factory):
    site = Installation.configured(without_mongo(module_settings), tmp_path_factory.mktemp("site"))
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql(f"{TABLE}; CREATE INDEX ON bars (ts); {ROWS}")
    site.ok("install")
    site.move("bars", "hot-to-warm", "warm-to-cold", at="2024-03-07T23:59:59Z")
    assert site.sql("SELECT tier, count(*) FROM tiering.unit GROUP BY 1 ORDER BY 1") == [("cold", 3), ("warm", 1)]
    site.sql(LATE_ROWS)
    with site.entered(), open_current_stores() as opened:
        yield opened


@pytest.fixture(scope="module")
def twin():
    """A plain table in DuckDB, because some statements are in its dialect."""
    with duckdb.connect() as connection:
        yield connection.execute(f"SET TimeZone = UTC; {TABLE}; {ROWS}; {LATE_ROWS}")


def compare(stores, twin, statement):
    """Require the twin's answer, and return how much came from each place."""
    fetched = Counter()
    result = query(stores, statement, progress=lambda place, count: fetched.update({place: count}), warn=pytest.fail)
    expected = run_select(twin, statement).to_arrow_table()
    assert [column.to_pylist() for column in result.columns] == [column.to_pylist() for column in expected.columns]
    return fetched


@pytest.mark.parametrize(("statement", "file_count"), COLD_FILES.items())
def test_older_units_are_not_read(stores, twin, statement, file_count):
    assert compare(stores, twin, statement)["cold files"] == file_count


@pytest.mark.parametrize("statement", LOOKALIKES)
def test_no_row_that_matters_is_skipped(stores, twin, statement):
    compare(stores, twin, statement)


def test_the_newest_row_is_the_only_one_that_is_fetched(stores, twin):
    assert compare(stores, twin, "SELECT * FROM bars ORDER BY ts DESC LIMIT 1").total() == 1


def test_explain_analyze_counts_the_units_that_were_read(stores):
    lines = query(stores, "EXPLAIN ANALYZE SELECT max(ts) FROM bars WHERE symbol = 'S5' AND qty = 0")[0].to_pylist()
    assert "  Units: 1 of 1 warm, 0 of 3 cold" in lines


def test_a_star_in_exists_fetches_no_column(stores):
    lines = query(stores, "EXPLAIN SELECT EXISTS (SELECT * FROM bars WHERE qty = 1)")[0].to_pylist()
    assert lines[0] == "Fetch bars: qty"


def test_every_macro_that_changes_the_number_of_rows_is_known(twin):
    listing = """SELECT function_name FROM duckdb_functions()
                 WHERE function_type = 'macro' AND regexp_matches(macro_definition, ?, 'i')"""
    macros = twin.execute(listing, ["|".join((*UNNESTING_FUNCTIONS, " over "))]).fetchall()
    assert {name for (name,) in macros} == set(UNNESTING_FUNCTIONS) - {"unnest", "unlist"}
