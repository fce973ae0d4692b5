"""`live.<dataset>` shows a role the rows that one plain table with the hot table's policies would show it."""

from __future__ import annotations

import re
import secrets
from contextlib import closing

import psycopg2
import pytest
from pydantic import SecretStr

from tests.lifecycle.few_datasets import SmallInstallation
from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.tiered_bars import AGES, remarks, session, spread
from tiering import access, errors

DENIED = psycopg2.errors.InsufficientPrivilege
ROWS = "SELECT symbol, ts, close FROM {} ORDER BY 1, 2"
POLICIES = (
    "TO {reader} USING (symbol = 'S0')",
    "FOR SELECT USING (symbol = current_setting('app.symbol', true))",
    "AS RESTRICTIVE TO {reader} USING (close < 12)",
    "TO {other} USING (EXISTS (SELECT FROM public.owned o WHERE o.symbol = market_bars.symbol))",
    "FOR UPDATE USING (true)",
    "TO {owner} USING (to_jsonb(market_bars.*) ->> 'symbol' IN (SELECT 'S1' FROM pg_class))",
)


@pytest.fixture
def roles(fresh_settings):
    """Login roles, by purpose. The password of each is its name."""
    names = {purpose: f"{purpose}_{secrets.token_hex(6)}" for purpose in ("owner", "reader", "other", "auditor")}
    with closing(psycopg2.connect(fresh_settings.hot_pg_url.get_secret_value())) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        for name in names.values():
            cursor.execute(f"CREATE ROLE {name} LOGIN PASSWORD '{name}'")
        cursor.execute(f"ALTER ROLE {names['auditor']} BYPASSRLS")
        cursor.execute(f"GRANT CREATE ON DATABASE {connection.info.dbname} TO {names['owner']}")
        cursor.execute(f"GRANT CREATE ON SCHEMA public TO {names['owner']}")
        yield names
        cursor.execute("DROP OWNED BY {0} CASCADE; DROP ROLE {0}".format(", ".join(names.values())))


def test_a_role_limited_to_one_symbol_sees_only_it(fresh_settings, tmp_path, roles):
    site = SmallInstallation.on(fresh_settings, tmp_path, "index_bars")
    reader = roles["reader"]
    for age in (0, 30):
        site.add_bars(days_ago(age), 500, "index_bars")
    site.add_bars(days_ago(400), 1000, "index_bars")
    site.move("index_bars", "hot-to-warm")
    site.sql(f"GRANT USAGE ON SCHEMA live TO {reader}; GRANT SELECT ON live.index_bars TO {reader}")
    symbols = "SELECT count(DISTINCT symbol), count(*) FROM live.index_bars"
    with session(site, f"SET ROLE {reader}") as run:
        assert run(symbols) == [(1000, 2000)]
        site.sql("ALTER TABLE hot.index_bars ENABLE ROW LEVEL SECURITY")
        site.sql("CREATE POLICY own ON hot.index_bars USING (symbol = 'S7')")
        site.ok("install")
        assert run(symbols) == [(1, 3)]
        for change in ("ALTER POLICY own ON hot.index_bars USING (false)", "DROP POLICY own ON hot.index_bars"):
            site.sql(change)
            with pytest.raises(DENIED, match="tiering install"):
                run(symbols)
            assert site.sql(symbols) == [(1000, 2000)]
        site.ok("install")
        assert run(symbols) == [(0, 0)]


@pytest.mark.slow
def test_every_role_sees_what_a_plain_table_shows(fresh_settings, tmp_path, roles):
    owner, everyone = roles["owner"], ", ".join(roles.values())
    url = SecretStr(re.sub("//.*@", f"//{owner}:{owner}@", fresh_settings.hot_pg_url.get_secret_value()))
    (tmp_path / "admin").mkdir()
    site = SmallInstallation.on(fresh_settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url}), tmp_path)
    admin = Installation(tmp_path / "admin")
    (admin.directory / ".env").write_text(f"TIERING_HOT_PG_URL='{fresh_settings.hot_pg_url.get_secret_value()}'")
    spread(site)
    site.ok("rehydrate", "market_bars", "--from", days_ago(801), "--to", days_ago(799))
    late = "INSERT INTO hot.market_bars VALUES ('S0', 'US', '1d', %s, 10, 12, 9, 12, 100, 1100, 'test')"
    site.sql(late, (days_ago(AGES["warm"]),))  # a correction that the restrictive policy hides
    site.add_bars(days_ago(10), 3)
    site.sql(f"""
        CREATE SCHEMA plain; CREATE TABLE plain.market_bars AS TABLE live.market_bars;
        CREATE TABLE public.owned AS VALUES ('S0', 'nobody'), ('S2', '{roles["other"]}');
        ALTER TABLE public.owned RENAME column1 TO symbol; ALTER TABLE public.owned ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON public.owned USING (column2 = current_user);
        GRANT SELECT ON public.owned TO {roles["other"]};
        GRANT USAGE ON SCHEMA hot, live, plain TO {everyone};
        GRANT SELECT ON hot.market_bars, live.market_bars, plain.market_bars TO {everyone}""")

    def on_both(statement):
        for table in ("hot.market_bars", "plain.market_bars"):
            site.sql(statement.format(table=table, **roles))

    def compare():
        counts = {}
        for purpose, role in roles.items():
            for symbol in ("", "S1"):
                with session(admin, f"SET ROLE {role}", f"SET app.symbol = '{symbol}'") as run:
                    assert run(ROWS.format("live.market_bars")) == run(ROWS.format("plain.market_bars")), purpose
                    counts.setdefault(purpose, len(run(ROWS.format("live.market_bars"))))
        return counts

    on_both("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
    with session(admin, f"SET ROLE {roles['reader']}") as run, pytest.raises(DENIED, match="tiering install"):
        run(ROWS.format("live.market_bars"))
    assert "tiering install" in remarks(site, "live.market_bars")
    for number, policy in enumerate(POLICIES):
        on_both(f"CREATE POLICY p{number} ON {{table}} {policy}")
    site.ok("install")
    assert compare() == {"owner": 11, "reader": 4, "other": 1, "auditor": 11}
    assert "tiering install" not in remarks(site, "live.market_bars")

    spy = """CREATE FUNCTION pg_temp.spy(text) RETURNS boolean LANGUAGE plpgsql COST 0.0001
             AS $$ BEGIN RAISE NOTICE '%', $1; RETURN true; END $$"""
    with session(admin, f"SET ROLE {roles['reader']}", spy) as run:
        run("SELECT FROM live.market_bars WHERE pg_temp.spy(symbol)")
        assert set(run.notices) == {"NOTICE:  S0\n"}
        within = "live.market_bars_within('-infinity', 'infinity')"
        with pytest.raises(DENIED):
            run(ROWS.format(within))
        site.sql(f"GRANT USAGE ON SCHEMA warm, tiering TO {everyone}")
        site.sql(f"GRANT SELECT ON ALL TABLES IN SCHEMA hot, warm TO {roles['reader']}")
        assert run(ROWS.format(within)) == run(ROWS.format("plain.market_bars"))
    assert f"{roles['reader']} can read hot.market_bars_" in remarks(site, "hot.market_bars")

    on_both("ALTER TABLE {table} FORCE ROW LEVEL SECURITY")
    site.move("market_bars", "hot-to-warm", "merge", "compress")
    assert site.sql("SELECT count(*) FROM hot.market_bars_late") == [(0,)]
    assert compare() == {"owner": 5, "reader": 4, "other": 1, "auditor": 11}
    refused = site.tiering("query", "SELECT count(*) FROM market_bars")
    assert (refused.code, "BYPASSRLS" in refused.err) == (1, True)
    with site.entered(), access.open_sync_access() as client:
        for age in (50, 900):
            with pytest.raises(errors.AccessDenied, match="row-level security"):
                client.read("market_bars", days_ago(age), NOW, budget=120)


@pytest.mark.slow
def test_a_separate_warm_database_refuses_limited_roles(fresh_two_database_settings, tmp_path):
    site = SmallInstallation.on(fresh_two_database_settings, tmp_path)
    spread(site)
    site.sql("ALTER TABLE hot.market_bars ENABLE ROW LEVEL SECURITY")
    site.ok("install")
    with session(site, "SET tiering.cold_rows = omit", database="warm") as run:
        assert len(run(ROWS.format("live.market_bars"))) == 4
        run("SET ROLE pg_read_all_data")
        with pytest.raises(DENIED, match="cannot be applied in the warm database"):
            run(ROWS.format("live.market_bars"))


@pytest.mark.slow
@pytest.mark.parametrize("partitioning", ["", "PARTITION BY RANGE (at)"], ids=["ordinary", "partitioned"])
def test_a_hidden_late_row_still_replaces_its_older_version(partitioning, fresh_settings, tmp_path, roles):
    site = SmallInstallation.configured(fresh_settings, tmp_path)
    reader = roles["reader"]
    (tmp_path / "deployments" / "policies.yaml").write_text(
        "app: {hot_to_warm: 1mo, compression: 2mo, warm_to_cold: 9y, retention: 10y}\n"
        "datasets: {events: {class: app, table: public.events, time_column: at, key: [id, at], unit: 1mo,\n"
        "                    late: replace}}"
    )
    site.sql(f"CREATE TABLE events (id int, at timestamptz, tenant text, PRIMARY KEY (at, id)) {partitioning}")
    if partitioning:
        site.sql("CREATE TABLE january PARTITION OF events FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z')")
    site.sql("ALTER TABLE events ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON events USING (tenant = 't0')")
    site.ok("install")
    site.sql("INSERT INTO events VALUES (1, '2025-01-05Z', 't0'), (2, '2025-01-05Z', 't0'), (3, %s, 't0')", (NOW,))
    site.move("events", "hot-to-warm")
    site.sql("INSERT INTO events VALUES (1, '2025-01-05Z', 't1')")
    site.sql(f"GRANT USAGE ON SCHEMA live TO {reader}; GRANT SELECT ON events, live.events TO {reader}")
    [(late_keys,)] = site.sql("SELECT oid::regprocedure FROM pg_proc WHERE prosecdef AND proname ^@ 'events_'")
    with session(site, f"SET ROLE {reader}") as run:
        assert run("SELECT id FROM live.events ORDER BY id") == [(2,), (3,)]
        with pytest.raises(DENIED):
            run(f"SELECT {late_keys}")
