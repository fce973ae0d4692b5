"""`tiering query` computes as PostgreSQL does, whatever the column's type and the rows' tier."""

import csv
import io
from contextlib import closing
from decimal import Decimal, InvalidOperation

import psycopg2
import pytest

from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import days_ago

BARS = ["--dataset", "index_bars", "--set", "market=US", "--set", "timeframe=1d", "--set", "source=mine"]

DUCKDB = ("query", "--engine", "duckdb")
WIDE = "1234567890123456789012345678901234567890"

# column → its type, and its values in the rows a to f. One more row has only NULL.
COLUMNS = {
    "notional": ("numeric", ["9.5", "100.25", "-3", "9.50", "0.000000000001", "20"]),
    "odd": ("numeric", ["NaN", "10", "9", "-Infinity", "1e50", "10.0"]),
    "wide": ("numeric(50,5)", [f"{WIDE}.5", f"{WIDE}.25", "7", "-8", "70", "7"]),
    "rating": ("grade", ["medium", "high", "low", "high", "low", "medium"]),
    "target": ("grade", ["high", "low", "low", "medium", "medium", "medium"]),
    "lots": ("lot", ["9", "100", "20", "9", "1", "3"]),
    "price": ("price", ["9.5", "100.25", "20", "9.5", "-1", "3"]),
    "held": ("interval", ["1 day", "24 hours", "9 hours", "1 mon -2 days 00:00:01.5", "-1 day +1 hour", "10 days"]),
    "opens": ("time", ["09:30", "24:00", "00:00:00.5", "09:30", "13:00", "10:00"]),
    "closes": ("timetz", ["15:00+08", "09:00+00", "06:00-05", "15:00+08", "23:00+14", "01:00+00"]),
    "fee": ("money", ["9.5", "1000.25", "-20", "9.5", "0", "100"]),
    "host": ("inet", ["10.0.0.9", "10.0.0.10", "9.1.1.1", "::1", "10.0.0.0/8", "10.0.0.9"]),
    "code": ("char(4)", ["ab", "ab  ", "b", "a", "abc", "c"]),
    "email": ("citext", ["ann@x", "ANN@x", "Bob@x", "al@x", "zed@x", "bob@X"]),
    "sizes": ("integer[]", ["{9,1}", "{10}", "{}", "{9,NULL}", "{9,1}", "{-1,5,6}"]),
    "tags": ("text[]", ['{"a b",c}', "{NULL}", '{"NULL","x,y"}', r'{"q\"r","s\\t"}', "{c}", '{""}']),
    "params": ("jsonb", ['{"n": 9}', '{"n": 10}', '{"n": 9.0}', '{"n": 100, "m": 1}', '{"n": 2}', '{"n": 10}']),
    "band": ("int4range", ["[9,20)", "[10,11)", "empty", "[9,19]", "(,5)", "[100,)"]),
}
CONSTANTS = {
    "notional": "9.500", "odd": "10", "wide": f"{WIDE}.25", "rating": "'medium'", "lots": "9", "price": "9.5",
    "held": "interval '1 day'", "opens": "'9:30'", "closes": "'09:00+00'", "fee": "'9.50'", "host": "'10.0.0.9'",
    "code": "'ab '", "email": "'BOB@x'", "sizes": "'{9, 1}'", "tags": "'{c}'", "params": """'{"n":9}'""",
    "band": "'[9,19]'",
}  # fmt: skip
OF_EVERY_TYPE = (
    """SELECT id, {c} = {k}, {c} > {k}, {k} >= {c}, {c} IN ({k}, NULL), {c} NOT BETWEEN {k} AND {k},
              {c} IS DISTINCT FROM {k}, nullif({c}, {k}) IS NULL, rank() OVER (ORDER BY {c}),
              count(*) OVER (PARTITION BY {c}), (SELECT count(DISTINCT {c}) FROM t)
       FROM t ORDER BY {c} DESC NULLS LAST, id""",
    """SELECT min(a.id), count(*), (SELECT count(*) FROM t JOIN t AS u USING ({c}))
       FROM t AS a LEFT JOIN t AS b ON a.{c} < b.{c} GROUP BY a.{c} ORDER BY a.{c}""",
)
QUERIES = (
    """SELECT min(notional), max(notional), sum(notional), avg(notional), count(notional), max(rating), min(rating)
       FROM t""",
    "SELECT min(odd), max(odd), max(wide), min(lots), max(price), max(held), max(opens), max(host), max(sizes) FROM t",
    """SELECT id, notional * 2 + lots, -notional, abs(price) * notional, round(notional, 1), notional::float8
       FROM t ORDER BY 1""",
    """SELECT sum(lots), sum(price), sum(fee)::numeric, sum(odd) FILTER (WHERE id = 'z')
       FROM t WHERE odd BETWEEN 0 AND 99""",
    "SELECT sum(odd::float8) FROM t",
    """SELECT extract(epoch FROM sum(held)), extract(epoch FROM avg(held)), sum(extract(hour FROM opens))
       FROM t WHERE id <> 'd'""",
    "SELECT id FROM t WHERE ts + held > ts + interval '12 hours' AND held < interval '1 day' * 20 ORDER BY id",
    "SELECT id, notional > value, notional > price, lots > 8.5, rating < target, rating = target FROM t ORDER BY id",
    """SELECT id, notional::numeric, notional::text, rating::text, rating || '!', rating >= 'high'::grade
       FROM t ORDER BY id""",
    "SELECT id, coalesce(notional, 0) AS n, coalesce(rating, 'high') AS r FROM t ORDER BY r, n, 1",
    "SELECT id, CASE WHEN lots > 5 THEN rating ELSE target END, greatest(notional, 10) FROM t ORDER BY 2, 1",
    "SELECT rating, sum(notional) AS notional FROM t GROUP BY 1 HAVING max(notional) > 10 ORDER BY notional",
    "SELECT notional > 10, count(*) FROM t GROUP BY notional > 10 ORDER BY 1",
    "SELECT DISTINCT notional FROM t ORDER BY notional",
    "SELECT DISTINCT ON (rating) rating, id FROM t ORDER BY rating, notional DESC, id",
    """WITH c (r, n) AS (SELECT rating, notional FROM t)
       SELECT * FROM (SELECT * FROM c) AS s WHERE r > 'low' ORDER BY 2, 1""",
    "SELECT rating FROM t UNION SELECT target FROM t UNION SELECT 'low' ORDER BY rating DESC NULLS LAST LIMIT 2",
    "SELECT max(n), count(*) FROM (SELECT notional AS n FROM t UNION SELECT 20.0 UNION SELECT lots FROM t) AS u",
    """SELECT * FROM (SELECT rating FROM t WHERE id = 'a') AS a
       FULL JOIN (SELECT target AS rating FROM t) AS b USING (rating) ORDER BY 1""",
    "SELECT odd FROM t INTERSECT SELECT 10.00",
    """SELECT id FROM t WHERE notional = (SELECT max(notional) FROM t) OR rating > ALL (SELECT target
       FROM t WHERE lots < 4) ORDER BY 1""",
    "SELECT id FROM t AS a WHERE EXISTS (SELECT 1 FROM t WHERE rating > a.rating AND notional < a.notional) ORDER BY 1",
    """SELECT id FROM t WHERE (rating, notional) IN (SELECT target, price FROM t)
       OR (rating, lots) > ('medium', 5) AND id < 'g' ORDER BY 1""",
    """SELECT id, max(rating) OVER w, lag(notional, 1, 0) OVER w > 10, sum(notional) OVER w
       FROM t WINDOW w AS (ORDER BY id) ORDER BY 1""",
    "SELECT id, count(*) OVER (ORDER BY notional RANGE BETWEEN 11 PRECEDING AND CURRENT ROW) FROM t ORDER BY 1",
    "SELECT string_agg(id, '' ORDER BY rating, id), percentile_disc(0.5) WITHIN GROUP (ORDER BY notional) FROM t",
    """WITH RECURSIVE r (n) AS (SELECT notional FROM t WHERE id = 'a' UNION ALL SELECT n * 2 FROM r WHERE n < 100)
       SELECT max(n) FROM r""",
    "SELECT id, sizes[1], tags[1], tags[2], email LIKE 'an%', length(code), params->>'n' FROM t ORDER BY id",
    "SELECT id FROM t WHERE 'c' = ANY (tags) OR sizes @> ARRAY[5] ORDER BY 1",
    "SELECT sum(size) FROM t, unnest(sizes) AS u (size)",
)


@pytest.fixture
def site(fresh_settings, tmp_path):
    return FewDatasets.on(
        fresh_settings, tmp_path, "market_bars", "index_bars", "technical_indicators", "financial_statements"
    )


def rows_of(site, statement):
    return site.ok(*DUCKDB, statement, "--json").json["rows"]


def on_dataset(statement):
    """Make `t` the tiered dataset."""
    words = ("FROM t", "JOIN t")
    for word in words:
        statement = statement.replace(f"{word} AS", f"{word}echnical_indicators AS")
        for after in " ,)\n":
            statement = f"{statement} ".replace(word + after, f"{word}echnical_indicators AS t{after}")
    return statement


def comparable(value):
    """Reduce a value of the JSON result, or PostgreSQL's text of one, to a common form."""
    if value is None or isinstance(value, bool):
        return {None: "(null)", True: "t", False: "f"}[value]
    try:
        number = Decimal(str(value))
    except InvalidOperation:
        return value.removesuffix("/128")  # a host's `::text`
    if isinstance(value, float) and number.is_finite():
        return pytest.approx(number, rel=Decimal("1e-14"))
    return number if number.is_finite() else str(number)


def answer_of_postgresql(site, statement):
    with closing(psycopg2.connect(site.setting("hot_pg_url"))) as connection, connection.cursor() as cursor:
        cursor.copy_expert(f"COPY ({statement}) TO STDOUT (FORMAT csv, NULL '(null)')", text := io.StringIO())
    return list(csv.reader(io.StringIO(text.getvalue())))


def differences(site, statements):
    for statement in statements:
        expected = [[comparable(value) for value in row] for row in answer_of_postgresql(site, statement)]
        ran = site.tiering("query", on_dataset(statement), "--json")
        found = ran.err if ran.code else [[comparable(value) for value in row] for row in ran.json["rows"]]
        if found != expected:
            yield f"{statement}\n  PostgreSQL: {expected}\n  query:      {found}"


def spread(site, dataset):
    site.move(dataset, "hot-to-warm", "warm-to-cold")
    tiers = site.sql("SELECT DISTINCT tier::text FROM tiering.unit WHERE dataset = %s", (dataset,), "warm")
    assert sorted(tiers) == [("cold",), ("warm",)]


def test_plain_numeric_and_enums_are_compared_by_value(site):
    site.sql(
        """CREATE TYPE grade AS ENUM ('low', 'medium', 'high');
           ALTER TABLE hot.technical_indicators ADD notional numeric, ADD rating grade;
           INSERT INTO hot.technical_indicators (symbol, indicator, timeframe, ts, notional, rating) VALUES
             ('TXT', 'a', '1d', '2024-06-11Z', 9.5, 'medium'), ('TXT', 'b', '1d', '2024-06-11Z', 100.25, 'high')"""
    )
    statement = "SELECT max(notional), min(notional), max(rating) FROM technical_indicators WHERE symbol='TXT'"
    assert site.ok("query", statement, "--json").json["rows"] == [["100.25", "9.5", "high"]]
    # For DuckDB's SQL, the number is a DECIMAL, and the enum is text.
    assert rows_of(site, statement) == [["100.25", "9.50", "medium"]]
    site.sql("UPDATE hot.technical_indicators SET notional = 'NaN' WHERE indicator = 'a'")
    refused = site.tiering(*DUCKDB, statement)
    assert (refused.code, "NaN" in refused.err, "--engine auto" in refused.err) == (2, True, True)


@pytest.mark.slow
def test_every_type_that_is_stored_as_text_gives_the_answer_of_postgresql(site):
    added = ", ".join(f"ADD {name} {kind}" for name, (kind, _) in COLUMNS.items() if name != "params")
    site.sql(
        f"""CREATE EXTENSION citext; CREATE TYPE grade AS ENUM ('low', 'medium', 'high');
            CREATE DOMAIN whole AS integer; CREATE DOMAIN lot AS whole; CREATE DOMAIN price AS numeric(10, 2);
            ALTER TABLE hot.technical_indicators ADD id text, {added};
            CREATE TABLE t (LIKE hot.technical_indicators)"""
    )
    for index, name in enumerate("abcdefg"):
        values = [None if name == "g" else texts[index] for _, texts in COLUMNS.values()]
        row = (name, name, days_ago((0, 100, 2000)[index % 3]), *values)
        listed = f"id, symbol, ts, {', '.join(COLUMNS)}, indicator, timeframe, value"
        site.sql(f"INSERT INTO t ({listed}) VALUES ({'%s, ' * len(row)} 'x', '1d', 10)", row)
    site.sql("INSERT INTO hot.technical_indicators SELECT * FROM t")
    spread(site, "technical_indicators")

    statements = [form.format(c=name, k=constant) for name, constant in CONSTANTS.items() for form in OF_EVERY_TYPE]
    assert not (found := list(differences(site, [*statements, *QUERIES]))), "\n".join(found)

    spelled = site.sql(f"SELECT {', '.join(f'{name}::text' for name in COLUMNS)} FROM t ORDER BY t.notional, id")
    texts = ", ".join(f"{name}::text" for name in COLUMNS)
    selected = site.ok("query", on_dataset(f"SELECT {texts} FROM t ORDER BY t.notional, id"), "--json").json["rows"]
    assert selected == [list(row) for row in spelled]


@pytest.mark.slow
def test_prices_are_multiplied_without_overflow(site):
    (site.directory / "bars.csv").write_text(
        "Date,Open,High,Low,Close,Volume\n2024-03-04,50.1,50.9,49.8,50.5,1000\n"
        "2024-03-05,50.5,51.2,50.2,51.0,1100\n2024-03-06,51.0,51.4,50.6,50.8,900\n"
    )
    site.ok("load", "bars.csv", "--set", "symbol=MUL", *BARS, "--on-conflict", "replace")
    found = rows_of(site, "SELECT high * low FROM index_bars WHERE symbol='MUL' ORDER BY ts")
    assert [Decimal(value) for (value,) in found] == [Decimal("2534.82"), Decimal("2570.24"), Decimal("2600.84")]


@pytest.mark.slow
def test_arithmetic_on_prices_is_exact_or_refused(site):
    site.sql("CREATE TABLE plain (LIKE hot.index_bars)")
    for days in (0, 400, 2000):
        site.sql(
            """INSERT INTO plain VALUES
               ('A', 'US', '1d', %s, 61234.51, 69999.99, 60000.01, 65432.1, 9000000000, 1e15, 'x'),
               ('B', 'US', '1d', %s, 9999999999.99999999, 9999999999.99999999, 0.00000001, 1.12345678, 1, 1, 'x')""",
            (days_ago(days),) * 2,
        )
    site.sql("INSERT INTO hot.index_bars SELECT * FROM plain")
    spread(site, "index_bars")
    for select, where in (
        ("sum(high * low), sum(close * volume), max(open + high), sum(amount * 1000), sum(open * high)", "true"),
        ("max((high - low) * (close - open)), max(high) * min(low), sum(close * close * volume)", "true"),
        (
            "sum(open * high * low), max(open * high * low * close), min(open * high * low * close * close)",
            "symbol = 'A'",
        ),
    ):
        (found,) = rows_of(site, f"SELECT {select} FROM index_bars WHERE {where}")
        assert [tuple(map(Decimal, found))] == site.sql(f"SELECT {select} FROM plain WHERE {where}")
    ran = site.tiering(*DUCKDB, "SELECT open * high * high FROM index_bars")
    assert (ran.code, "::double" in ran.err, "other hosts" in ran.err) == (2, True, False), ran.err
    site.ok(*DUCKDB, "SELECT open::double * high * high FROM index_bars")


@pytest.mark.slow
def test_values_that_duckdb_would_see_as_null_cause_an_error_from_every_tier(site):
    site.set_policy(("warm_to_cold: 10y", "warm_to_cold: 2y"))
    ages = (0, 400, 2000)
    for days in ages:
        site.sql(
            """INSERT INTO hot.financial_statements (symbol, report_period, report_type, ts, source, revenue)
               VALUES (%s, 'infinity', 'annual', %s, 'x', 1), ('FINE', '2020-01-01', 'annual', %s, 'x', 1)""",
            (f"S{days}", days_ago(days), days_ago(days)),
        )
    site.sql("INSERT INTO hot.index_bars VALUES ('A', 'US', '1d', 'infinity', 1, 1, 1, 'NaN', 1, 1, 'x')")
    spread(site, "financial_statements")
    refusals = {
        f"SELECT max(report_period) FROM financial_statements WHERE symbol = 'S{days}'": "report_period has 1 value"
        for days in ages
    }
    refusals["SELECT count(*) FROM index_bars WHERE ts > '2020-01-01'"] = "index_bars.ts has 1"
    refusals["SELECT count(close) FROM index_bars"] = "such as NaN"
    for statement, cause in refusals.items():
        ran = site.tiering(*DUCKDB, statement, "--out", "result.csv")
        assert (ran.code, cause in ran.err, (site.directory / "result.csv").exists()) == (2, True, False), ran.err
        assert site.ok("query", statement, "--json").json["rows"] in ([["infinity"]], [[1]])
    for unaffected in (
        "SELECT sum(revenue) FROM financial_statements",
        "SELECT * FROM financial_statements WHERE symbol = 'FINE'",
        "SELECT report_period, _exact FROM financial_statements",
    ):
        assert site.ok(*DUCKDB, unaffected).err == ""


@pytest.mark.slow
def test_an_error_in_the_sql_has_a_hint_that_fits(site):
    for statement, hint in {
        "SELECT closing FROM index_bars": "DESCRIBE",
        "SELECT 'x'::integer": "TRY_CAST",
        "SELECT no_such_function(1)": "DuckDB's SQL",
        "SELEC 1": "DuckDB's SQL",
        "SELECT * FROM index_barz": "index_bars, ",
    }.items():
        ran = site.tiering(*DUCKDB, statement, "--json")
        assert (ran.code, hint in ran.json["error"]["hint"]) == (2, True), ran.err
        assert ("other hosts" in ran.err) == ("barz" in statement)
