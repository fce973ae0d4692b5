"""With `cold_rows: error`, a query of `live.<dataset>` is complete or fails."""

from __future__ import annotations

from datetime import timedelta

import psycopg2
import pytest

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.setups.installation import NOW, days_ago
from tests.support.tiered_bars import AGES, remarks, session, spread
from tiering import access

OMIT = ("  market_bars:\n", "  market_bars:\n    cold_rows: omit\n")
COLD = days_ago(AGES["cold"])
DAY = ("--from", COLD, "--to", COLD + timedelta(hours=1))
COUNT = "SELECT count(*) FROM live.market_bars"


def answer(run, statement):
    """Return the number that a query returns, or "refused"."""
    try:
        return run(statement)[0][0]
    except psycopg2.errors.ObjectNotInPrerequisiteState as exc:
        refusal = str(exc)
    assert "tiering rehydrate" in refusal
    assert "tiering query" in refusal
    return "refused"


def since(days):
    """A time before NOW that PostgreSQL knows only when it executes the query."""
    return f"now() + ('{days_ago(days)}' - now())"


def test_a_query_fails_exactly_if_it_reaches_cold_rows(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    site.sql("CREATE VIEW public.report AS SELECT * FROM live.market_bars")
    spread(site)
    inside = f"ts > '{COLD + timedelta(hours=1)}' AND ts < '{COLD + timedelta(hours=2)}'"
    within = "SELECT count(*) FROM live.market_bars_within('{}', '{}') WHERE ts >= '{}'".format
    expected = {
        COUNT: "refused",
        "SELECT count(*) FROM public.report": "refused",
        f"{COUNT} WHERE ts = '{COLD}'": "refused",
        f"{COUNT} WHERE {inside}": "refused",
        f"{COUNT} WHERE symbol = 'S1' AND close > 5 AND volume IS NOT NULL": "refused",
        f"{COUNT} WHERE ts > {since(900)}": "refused",
        f"{COUNT} b JOIN (VALUES ('S0'), ('S1')) s (symbol) USING (symbol)": "refused",
        "SELECT ts FROM live.market_bars ORDER BY ts LIMIT 1": "refused",
        "SELECT count(*) FROM (SELECT FROM live.market_bars LIMIT 7) some_rows": "refused",
        f"EXECUTE between_times('{COLD}', '{NOW}')": "refused",
        within(COLD, NOW, COLD): "refused",
        f"{COUNT} WHERE ts > '{days_ago(700)}'": 6,
        f"{COUNT} WHERE ts < '{days_ago(801)}'": 0,
        f"{COUNT} WHERE ts > {since(30)}": 4,
        f"{COUNT} WHERE ts > {since(30)} AND ts < '{days_ago(790)}'": 0,
        f"{COUNT} WHERE ts > (SELECT '{days_ago(30)}'::timestamptz) AND symbol = 'S1'": 2,
        f"{COUNT} b JOIN (VALUES ('S0'), ('S9')) s (symbol) USING (symbol) WHERE ts > {since(50)}": 3,
        f"SELECT symbol FROM live.market_bars WHERE ts > {since(50)} ORDER BY ts DESC, symbol LIMIT 1": "S0",
        "SELECT count(*) FROM (SELECT FROM live.market_bars LIMIT 3) some_rows": 3,
        f"EXECUTE between_times('{days_ago(50)}', '{NOW}')": 4,
        within(days_ago(50), NOW + timedelta(days=1), days_ago(50)): 6,
    }
    prepare = f"PREPARE between_times AS {COUNT} WHERE ts >= $1 AND ts < $2"
    with session(site, "SET plan_cache_mode = force_generic_plan", prepare) as run:
        assert {statement: answer(run, statement) for statement in expected} == expected
        site.sql("ALTER TABLE hot.market_bars ENABLE ROW LEVEL SECURITY")  # the view becomes a security barrier
        site.ok("install")
        assert {statement: answer(run, statement) for statement in expected} == expected
        run("SET tiering.cold_rows = omit")
        assert answer(run, COUNT) == 6


@pytest.mark.slow
def test_the_error_follows_the_ledger(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    site.set_policy(OMIT)
    site.ok("install")
    spread(site)
    assert "leaves out cold rows" in site.sql("SELECT obj_description('live.market_bars'::regclass)")[0][0]
    assert "cold_rows: error" in remarks(site, "live.market_bars")
    with session(site) as run:
        assert answer(run, COUNT) == 6
        site.set_policy()
        site.ok("install")
        assert answer(run, COUNT) == "refused"
        with site.entered(), access.open_sync_access() as client:
            assert len(client.read("market_bars", days_ago(900), NOW + timedelta(days=1), budget=120)) == 8
        site.ok("rehydrate", "market_bars", *DAY, "--for", "1h", "--at", NOW)
        assert answer(run, COUNT) == 8
        site.ok("sweep", "--at", NOW + timedelta(hours=2))
        assert answer(run, COUNT) == "refused"
        site.ok("undo", f"market_bars/{COLD:%Y-%m-%d}", "--reason", "a test", "--at", NOW)
        assert answer(run, COUNT) == 8
        with session(site, "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1") as older:
            site.sql("UPDATE tiering.unit SET tier = 'cold' WHERE begin_at <= %s", (COLD,))
            assert answer(older, COUNT) == "refused"
        site.sql("UPDATE tiering.unit SET tier = 'expired' WHERE tier = 'cold'")
        assert answer(run, COUNT) != "refused"
    site.set_policy(OMIT)
    site.ok("install")
    assert site.sql("SELECT relname FROM pg_class WHERE relname LIKE 'marker%%'") == []


@pytest.mark.slow
def test_many_cold_units_make_few_ranges(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    site.sql(
        """INSERT INTO tiering.unit (dataset, begin_at, end_at, generation, tier, location, row_count, size_bytes)
           SELECT 'market_bars', day, day + '24 hours', 1,
                  CASE day WHEN '2000-06-07Z' THEN 'warm' ELSE 'cold' END, '', 1, 1
           FROM generate_series(timestamptz '1985-01-01Z', '2023-12-31Z', '24 hours') day
           WHERE extract(isodow FROM day AT TIME ZONE 'UTC') < 6"""
    )
    assert site.sql("SELECT count(*) FROM tiering.cold_ranges('market_bars')") == [(34,)]
    with session(site) as run:
        found = [answer(run, f"{COUNT} WHERE ts = '2000-06-0{day} 12:00Z'") for day in (6, 7, 8)]
    assert found == ["refused", 0, "refused"]


@pytest.mark.slow
def test_with_two_databases_neither_view_is_complete(fresh_two_database_settings, tmp_path):
    site = SmallInstallation.on(fresh_two_database_settings, tmp_path)
    spread(site)
    for database in ("hot", "warm"):
        with session(site, database=database) as run:
            assert answer(run, "SELECT 1 FROM live.market_bars LIMIT 1") == "refused"
    with site.entered(), access.open_sync_access() as client:
        assert len(client.read("market_bars", days_ago(50), NOW + timedelta(days=1), budget=120)) == 6


@pytest.mark.slow
def test_a_snapshot_from_before_a_move_is_refused(fresh_settings, tmp_path):
    site = SmallInstallation.on(fresh_settings, tmp_path)
    for age in (0, AGES["cold"]):
        site.add_bars(days_ago(age), 2)
    site.move("market_bars", "hot-to-warm")
    snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1"
    with session(site, *snapshot) as older:
        site.ok("install", "--at", NOW + timedelta(days=9))  # only creates partitions
        assert older(COUNT) == [(4,)]
    for command in (
        ("run", "compress", "--dataset", "market_bars", "--at", days_ago(700)),
        ("run", "to-cold", "--dataset", "market_bars", "--at", NOW),
        ("undo", f"market_bars/{COLD:%Y-%m-%d}", "--at", NOW),
    ):
        with session(site, *snapshot) as older:
            site.ok(*command)
            with pytest.raises(psycopg2.errors.SerializationFailure):
                older(COUNT)
    with session(site, *snapshot) as newer:
        assert newer(COUNT) == [(4,)]
