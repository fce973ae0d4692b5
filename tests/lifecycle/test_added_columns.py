"""A column that is added to the hot table has the same values in older rows as in one plain table, in every tier."""

from __future__ import annotations

import psycopg2
import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.suites.hints.following import refusal_of
from tests.support.setups.installation import NOW, OMIT_COLD_ROWS, days_ago
from tests.support.stale_reads import query_site_as_stored
from tests.support.tiered_bars import AGES, remarks, spread
from tiering import access, errors

COLUMNS = {
    "channel": "text NOT NULL DEFAULT 'web'",
    "quote": "varchar(20) DEFAULT 'it''s 100% \\ {x}'",
    "flag": "boolean DEFAULT true",
    "fee": "numeric(18, 2) DEFAULT 1.5",
    "ratio": "real DEFAULT 0.1",
    "added_at": "timestamptz DEFAULT now()",
    "valid_until": "timestamptz DEFAULT 'infinity'",
    "since": "date DEFAULT '0044-03-15 BC'",
    "raw": "bytea DEFAULT '\\x00ff'",
    "tags": "text[] DEFAULT '{a,\"b c\"}'",
    "extra": "jsonb DEFAULT '{\"a\": 1}'",
    "host": "inet DEFAULT '10.0.0.1'",
    "token": "uuid DEFAULT '00000000-0000-0000-0000-000000000001'",
    "grade": "public.grade",
    "level": "public.positive DEFAULT 3",
    "plain": "integer",
    "no_grade": "public.grade DEFAULT NULL",
}
DOMAINS = "CREATE DOMAIN public.grade AS text DEFAULT 'B'; CREATE DOMAIN public.positive AS integer CHECK (VALUE > 0)"


def rows(site, statement):
    return site.ok("query", statement, "--json").json["rows"]


def assert_same_everywhere(site, columns, count=8):
    """The hot rows were in the table during the ALTER, so PostgreSQL itself gave them their values."""
    groups = rows(site, f"SELECT count(*) FROM market_bars GROUP BY {', '.join(columns)}")
    assert groups == [[count]]
    assert site.count("market_bars", "channel = 'web' AND fee > 1 AND flag AND plain IS NULL") == count


@pytest.fixture
def site(saved_stores, tmp_path):
    return SmallInstallation.prepared(saved_stores, tmp_path, prepare=spread)


def test_the_default_counts_in_a_sum_before_the_next_install(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path, "technical_indicators")
    file = tmp_path / "rows.csv"
    file.write_text("symbol,indicator,timeframe,ts,value\nDEF,sma,1d,2024-01-10,50\nDEF,sma,1d,2024-06-10,60\n")
    site.ok("load", file, "--dataset", "technical_indicators")
    site.move("technical_indicators", "hot-to-warm")
    site.sql("ALTER TABLE hot.technical_indicators ADD factor double precision DEFAULT 1")
    assert rows(site, "SELECT sum(value * factor) FROM technical_indicators WHERE symbol='DEF'") == [[110]]


@pytest.mark.slow
@pytest.mark.parametrize("servers", ["fresh_settings", "fresh_two_database_settings"])
def test_older_rows_have_the_default_in_every_tier_and_keep_it(servers, request, tmp_path):
    site = SmallInstallation.on(request.getfixturevalue(servers), tmp_path)
    for database in {site.setting(f"{name}_pg_url"): name for name in ("hot", "warm")}.values():
        site.sql(DOMAINS, database=database)
    spread(site)
    site.sql(f"ALTER TABLE hot.market_bars ADD level {COLUMNS['level']}")  # first, because it rewrites the table
    site.sql("ALTER TABLE hot.market_bars " + ", ".join(f"ADD {n} {d}" for n, d in COLUMNS.items() if n != "level"))
    site.sql("ALTER TABLE hot.market_bars ALTER channel SET DEFAULT 'app', ALTER plain SET DEFAULT 7")
    assert rows(site, "SELECT channel, count(*) FROM market_bars GROUP BY 1") == [["web", 8]]
    assert_same_everywhere(site, COLUMNS)

    site.ok("install")
    site.sql("VACUUM FULL hot.market_bars")
    assert_same_everywhere(site, COLUMNS)
    site.ok("rehydrate", "market_bars", "--from", days_ago(801), "--to", days_ago(799))
    listed = f"SELECT DISTINCT ROW({', '.join(COLUMNS)})::text FROM "
    in_view = site.sql(f"{OMIT_COLD_ROWS} {listed} live.market_bars", database="warm")
    assert in_view == site.sql(listed + "hot.market_bars")

    site.sql("ALTER TABLE hot.market_bars ALTER channel SET DEFAULT 'web', ALTER plain DROP DEFAULT")
    [(added_at,)] = site.sql("SELECT DISTINCT added_at::text FROM hot.market_bars")
    site.sql("ALTER TABLE hot.market_bars ALTER added_at SET DEFAULT %s", (added_at,))
    for tier in ("cold", "compressed"):
        late = """SET tiering.late = 'replace'; INSERT INTO hot.market_bars (symbol, market, timeframe, ts, source)
                  VALUES ('S2', 'US', '1d', %s, 'test')"""
        site.sql(late, (days_ago(AGES[tier]),))
    site.move("market_bars", "merge", "compress")
    assert_same_everywhere(site, COLUMNS, 10)
    site.ok("fsck", "--deep", "--at", NOW)
    for tier in ("cold", "compressed"):
        site.ok("undo", f"market_bars/{days_ago(AGES[tier]):%Y-%m-%d}", "--reason", "a test", "--at", NOW)
    assert_same_everywhere(site, COLUMNS, 10)


@pytest.mark.slow
def test_values_that_cannot_be_known_are_refused(site, caplog):
    unknown = {
        "token": "uuid DEFAULT gen_random_uuid()",
        "number": "bigserial",
        "spread": "numeric GENERATED ALWAYS AS (high - low) STORED",
    }
    for name, definition in unknown.items():
        site.sql(f"ALTER TABLE hot.market_bars ADD {name} {definition}")

    for name in unknown:
        refusal = refusal_of(site, "query", f"SELECT count({name}) FROM market_bars")
        assert f"column {name} of market_bars has unknown values" in refusal
    site.ok("install")
    assert "column token" in refusal_of(site, "query", "SELECT * FROM market_bars")
    assert len(rows(site, "SELECT close FROM market_bars")) == 8
    assert len(rows(site, f"SELECT * FROM market_bars WHERE ts >= '{days_ago(1)}'")) == 2
    assert site.sql(f"{OMIT_COLD_ROWS} SELECT count(*), count(close) FROM live.market_bars") == [(6, 6)]
    with pytest.raises(psycopg2.Error, match="column number of market_bars has unknown values"):
        site.sql(f"{OMIT_COLD_ROWS} SELECT count(number) FROM live.market_bars")
    with site.entered(), access.open_sync_access() as client:
        with pytest.raises(errors.PermanentError, match="column token of market_bars has unknown values"):
            client.read("market_bars", days_ago(50), NOW, columns=["token"], budget=120)
        assert len(client.read("market_bars", days_ago(50), NOW, columns=["close"], budget=120)) == 4
    assert "columns changed" not in caplog.text, "the client reads the view"
    assert "column spread of market_bars has unknown values" in remarks(site, "hot.market_bars")

    site.sql(
        """INSERT INTO hot.market_bars SELECT 'S' || n, 'US', '1d', ts, 10, 12, 9, 11, 100, 1100, 'test',
           gen_random_uuid(), n FROM generate_series(0, 1) n, unnest(%s) ts""",
        ([days_ago(age) for age in AGES.values() if age],),
    )
    assert len(rows(site, "SELECT * FROM market_bars")) == 8


@pytest.mark.slow
def test_compaction_gives_the_default_to_iceberg_readers(site, saved_stores):
    from tests.support.setups.lake_table import outside_catalog

    site.sql("ALTER TABLE hot.market_bars ADD channel text DEFAULT 'web', ADD valid_until date DEFAULT 'infinity'")
    assert "tiering compact --dataset market_bars" in remarks(site, "lake.market_bars")
    site.ok("compact", "--dataset", "market_bars")
    table = outside_catalog(saved_stores.settings).load_table(("lake", "market_bars")).scan().to_arrow()
    expected = {"channel": "web", "_exact": '{"valid_until":"infinity"}'}
    assert table.select(list(expected)).to_pylist() == [expected] * 2
    assert not remarks(site, "lake.market_bars")
    site.ok("install")
    site.ok("fsck", "--deep", "--at", NOW)


@pytest.mark.slow
def test_an_erasure_keeps_the_default_in_the_rows_that_stay(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    site.set_policy(("  market_bars:\n", "  market_bars:\n    subject: symbol\n"))
    spread(site)
    site.sql("ALTER TABLE hot.market_bars ADD channel text DEFAULT 'web'")
    site.ok("install")
    site.tiering("erase", "--user", "S0", "--reason", "a request", "--at", NOW)
    assert rows(site, "SELECT channel, count(*) FROM market_bars GROUP BY 1") == [["web", 4]]


@pytest.mark.slow
def test_a_column_that_a_release_added_heals_where_it_can_and_is_reported(site):
    site.sql("ALTER TABLE hot.market_bars ADD channel text DEFAULT 'web', ADD plain text")
    site.sql("ALTER TABLE warm.market_bars ADD channel text")  # as the release did
    site.ok("install")
    site.sql("UPDATE tiering.lake_column SET initial_default = NULL, is_examined = false")
    site.ok("install")
    statement = "SELECT ts FROM market_bars WHERE channel = 'web' GROUP BY ts"
    assert len(query_site_as_stored(site, statement)) == 3, "all but the uncompressed warm unit"
    assert "tiering convert" in refusal_of(site, "query", statement)
    said = remarks(site, "hot.market_bars")
    assert "column channel of market_bars has unknown values" in said
    assert said.count("has unknown values") == 1
