"""The tables of a statement: what their names mean, which may be read, and their common snapshot."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
from psycopg2.extensions import make_dsn
from pyarrow import parquet
from pydantic import SecretStr

from tests.support.setups.installation import Installation
from tests.support.setups.reporting import is_same_value
from tests.support.setups.table_dataset import NOW, days_ago, open_world
from tiering import errors
from tiering.lifecycle import install
from tiering.model import Transition
from tiering.model.choices import QueryEngine
from tiering.query import QueryOptions, run_query
from tiering.query.api import query
from tiering.query.plan.syntax import BadQuery
from tiering.stores.postgres.connection import Postgres, execute


@pytest.fixture
def world(request):
    with open_world(request.getfixturevalue(getattr(request, "param", "fresh_settings"))) as opened:
        yield opened


def write(world, statement):
    with world.stores.hot.transaction("write", "test", lock_timeout_ms=20_000) as connection:
        execute(connection, statement)


def first_row(stores, statement, **options):
    return [column[0].as_py() for column in query(stores, statement, is_ad_hoc=True, **options).columns]


@pytest.mark.parametrize(
    "world", ["fresh_settings", pytest.param("fresh_two_database_settings", marks=pytest.mark.slow)], indirect=True
)
def test_all_tables_are_read_in_one_snapshot_and_read_again_together(world):
    install.install_dataset(world.stores, world.stores.policies.dataset("index_bars"))
    for days in (0, 30):
        world.insert_day(days_ago(days), symbols=1, minutes=1)
    install.prepare_units(world.stores, world.dataset, NOW)
    write(world, "INSERT INTO hot.index_bars TABLE hot.market_bars; CREATE TABLE public.fills AS TABLE hot.market_bars")
    tables = ("hot.index_bars", "hot.market_bars", "public.fills")

    def count_during(change):
        """Count each table. While the first is read, one transaction adds a row to each, and `change` follows."""
        changes = [change]

        def interfere(place, rows):
            if changes:
                row = f"('{uuid4()}', 'US', '1m', '{days_ago(0)}', 1, 1, 1, 1, 1, 1, 'test')"
                write(world, ";".join(f"INSERT INTO {table} VALUES {row}" for table in tables))
                changes.pop()()

        counts = ", ".join(f"(SELECT count(*) FROM {table})" for table in tables)
        return first_row(world.stores, f"SELECT {counts}", progress=interfere)

    assert count_during(lambda: None) == [2, 2, 2]
    assert count_during(lambda: world.run(Transition.HOT_TO_WARM)) in ([3, 3, 3], [4, 4, 4])
    assert count_during(lambda: write(world, "TRUNCATE fills; INSERT INTO fills TABLE hot.index_bars")) == [5, 5, 5]
    assert count_during(lambda: write(world, "DROP TABLE fills; CREATE TABLE fills AS TABLE hot.index_bars")) == [6] * 3


@pytest.mark.slow
def test_untiered_tables_are_read_and_tierings_own_are_not(world):
    world.insert_day(days_ago(0))
    write(
        world,
        """CREATE SCHEMA crm; CREATE TABLE crm.market_bars AS SELECT 'S1'::text AS symbol;
           CREATE TABLE crm."Bob's ""100%"".x" AS SELECT 'NaN'::numeric(5, 2) AS fee, unnest('{9, 10}'::numeric[]) AS n;
           CREATE TABLE crm.pair (n int); CREATE TABLE crm."Pair" (n int); CREATE TABLE market_data AS SELECT 7 AS n;
           CREATE VIEW crm.bars AS TABLE hot.market_bars;
           CREATE TABLE crm.part PARTITION OF hot.market_bars FOR VALUES FROM ('2040-01-01') TO ('2040-01-02')""",
    )
    stores = world.stores
    assert first_row(stores, "SELECT count(*) FROM market_bars a JOIN crm.market_bars b USING (symbol)") == [20]
    assert first_row(stores, "SELECT count(*) FROM positions, hot.user_configurations") == [0]
    assert first_row(stores, "SELECT * FROM market_data") == [7]
    odd_table = 'crm."Bob\'s ""100%"".x"'
    assert first_row(stores, f"SELECT max(n) FROM {odd_table}", has_decimal_columns=True) == [10]
    with pytest.raises(BadQuery, match="such as NaN"):
        first_row(stores, f"SELECT max(fee) FROM {odd_table}")
    for source, cause in {
        "tiering.unit": "Tiering's internal schemas",
        "warm.market_bars": "Tiering's internal schemas",
        "hot.market_bars_late": "Tiering's internal schemas",
        "pg_catalog.pg_authid": "does not exist",
        "crm.bars": "is a view",
        "crm.part": "lacks the rows",
        "crm.pair": "letter case",
        "hot.market_bars WHERE EXISTS (FROM crm.market_bars WHERE symbol = hot.market_bars.symbol)": "several tables",
    }.items():
        with pytest.raises(BadQuery, match=cause):
            first_row(stores, f"SELECT count(*) FROM {source}")
    with pytest.raises(BadQuery, match="not tiered"):
        query(stores, "SELECT * FROM crm.market_bars")


def test_a_name_means_one_table_or_is_refused(world):
    world.insert_day(days_ago(0), symbols=1, minutes=3)

    def count(table, engine):
        answer = run_query(world.stores, f"SELECT count(*) FROM {table}", engine, QueryOptions(None, pytest.fail))
        return answer.rows[0][0].as_py()

    engines = (QueryEngine.AUTO, QueryEngine.POSTGRES)
    assert [count("market_bars", engine) for engine in engines] == [3, 3]
    write(world, "CREATE TABLE public.market_bars AS SELECT 1 AS id")
    for engine in engines:
        for tables in ("market_bars", "market_bars, hot.market_bars b"):
            with pytest.raises(BadQuery, match=r"could mean public\.market_bars.*with its schema"):
                count(tables, engine)
        assert (count("hot.market_bars", engine), count("public.market_bars", engine)) == (3, 1)


@pytest.mark.slow
def test_a_table_that_never_moves_has_its_datasets_name_and_postgresqls_meaning(world):
    statement = "SELECT count(*) + 7 / 2 FROM positions"
    assert run_query(world.stores, statement, QueryEngine.AUTO, QueryOptions(None, pytest.fail)).rows[0][0].as_py() == 3


@pytest.mark.slow
def test_grants_and_row_security_hold_for_untiered_tables(world):
    role = f"analyst_{uuid4().hex}"
    write(
        world,
        f"""CREATE ROLE {role}; CREATE TABLE public.staff AS SELECT 9 AS salary, 1 AS id;
            CREATE TABLE public.notes AS SELECT 1 AS id; ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
            GRANT SELECT (id) ON staff, notes TO {role}""",
    )
    url = make_dsn(world.stores.hot.url.get_secret_value(), options=f"-c role={role}")
    try:
        with closing(Postgres(SecretStr(url), "hot")) as database:
            stores = replace(world.stores, hot=database)
            assert first_row(stores, "SELECT count(*) FROM staff") == [1]
            for statement in ("SELECT salary FROM staff", "SELECT id FROM notes"):
                with pytest.raises(errors.AccessDenied):
                    first_row(stores, statement)
    finally:
        write(world, f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.slow
def test_the_platforms_statements_run_on_the_shipped_policy(fresh_settings, tmp_path):
    site = Installation.on(fresh_settings, tmp_path)
    site.sql(
        """CREATE SCHEMA twin;
           CREATE TABLE twin.market_data AS SELECT symbol, date_trunc('hour', now()) - n * interval '10 h' AS timestamp,
               (100 + n * n * k)::numeric(18, 8) AS close
           FROM unnest('{AAPL, MSFT}'::text[]) WITH ORDINALITY s (symbol, k), generate_series(0, 20) n;
           CREATE TABLE twin.social_media_sentiment AS
           SELECT symbol, timestamp, close::float8 / 1024 AS sentiment_score FROM twin.market_data;
           INSERT INTO hot.market_bars (symbol, ts, close, market, timeframe, source)
           SELECT *, 'US', '1h', 'test' FROM twin.market_data"""
    )
    with site.mongo() as database:
        database.social_posts.insert_many(
            {"symbol": symbol, "publish_time": time, "sentiment_score": score}
            for symbol, time, score in site.sql("TABLE twin.social_media_sentiment")
        )
    statements = Path(__file__).with_name("platform.sql").read_text().split(";")[:-1]
    bars, sentiment = (site.ok("query", "--", statement).out for statement in statements[:2])
    print(bars, sentiment)
    assert "Pushed down: ts >=" in bars
    assert "Pushed down: publish_time >=" in sentiment
    # The last statement joins a table with a collection.
    for statement, engine in zip(statements, ("auto", "auto", "duckdb"), strict=True):
        select = statement.replace("EXPLAIN (ANALYZE, BUFFERS)", "")
        site.ok("query", "--engine", engine, "--out", "result.parquet", "--", select)
        rows = sorted(tuple(row.values()) for row in parquet.read_table(tmp_path / "result.parquet").to_pylist())
        assert rows
        assert is_same_value(rows, sorted(site.sql(f"SET search_path = twin; SET TimeZone = UTC; {select}")))
