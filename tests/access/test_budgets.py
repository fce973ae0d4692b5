"""A read gets its budget, and a large one into Arrow is read by column."""

import asyncio
import secrets
import socket
from contextlib import closing

import psycopg2
import pytest
from psycopg2.extensions import make_dsn
from pydantic import SecretStr

from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.installation import NOW, days_ago
from tests.support.wait import finish
from tiering.access import QUOTE, Budgets, open_access

pytestmark = pytest.mark.slow
SPAN = (days_ago(100), days_ago(-1))
BUDGET = 300


def test_reads_wait_for_a_lock_and_writes_keep_their_limit(fresh_settings, tmp_path):
    site = FewDatasets.on(without_mongo(fresh_settings), tmp_path, "market_bars")
    site.add_bars(NOW, 1)
    key = {"symbol": "S0", "market": "US", "timeframe": "1d", "ts": NOW, "source": "test"}
    site.sql("ALTER TABLE hot.market_bars ADD CHECK (volume > 0 OR current_setting('statement_timeout') = '4s')")
    waiting = """SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                 AND wait_event_type = 'Lock' AND query_start < now() - interval '4.5 seconds'"""

    async def work():
        async with open_access() as access:
            with closing(psycopg2.connect(site.setting("hot_pg_url"))) as blocker:
                blocker.cursor().execute("LOCK hot.market_bars")
                reads = asyncio.gather(
                    access.read("market_bars", *SPAN, budget=BUDGET),
                    access.read_row("market_bars", budget=BUDGET, **key),
                    access.get(QUOTE.key("S0", "US"), budget=BUDGET),
                    return_exceptions=True,
                )
                while not reads.done() and site.sql(waiting) == [(0,)]:
                    await asyncio.wait([reads], timeout=0.5)
            results = await reads
            [bar] = await access.read("market_bars", *SPAN, budget=float("inf"))
            assert results == [[bar], bar, bar]
            await access.write("market_bars", [bar | {"volume": 0}], budget=BUDGET)

    with site.entered():
        asyncio.run(finish(work()))


@pytest.mark.parametrize("databases", ["fresh_settings", "fresh_two_database_settings"])
def test_large_result_is_copied_by_column(databases, request, tmp_path):
    settings = without_mongo(request.getfixturevalue(databases))
    site = FewDatasets.on(settings, tmp_path, "market_bars")
    site.add_bars(NOW, 1)
    site.add_bars(days_ago(20), 50_001)
    plain = site.sql('SELECT symbol, close FROM hot.market_bars ORDER BY ts, symbol COLLATE "C"')
    site.move("market_bars", "hot-to-warm")
    sessions = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'tiering'"

    async def read(changes, **options):
        """Return the rows, and whether the query engine has connected."""
        before = set(site.sql(sessions))
        changed = settings.model_copy(update={"policies": site.policy_file, **changes})
        async with open_access(changed, budgets=Budgets(warm=BUDGET, cold=BUDGET)) as access:
            table = await access.read("market_bars", *SPAN, columns=["symbol", "close"], form="arrow", **options)
            return list(zip(*table.to_pydict().values(), strict=True)), bool(set(site.sql(sessions)) - before)

    async def work():
        assert await read({}, where={"market": "US"}) == (plain, True)
        assert await read({}, where={"symbol": "S0"}) == ([plain[0], plain[-1]], False)
        assert await read({"s3_url": ""}) == (plain, False)
        if settings.is_one_database:
            role = f"viewer_{secrets.token_hex(4)}"
            site.sql(f"""CREATE ROLE {role} LOGIN PASSWORD 'test'; GRANT USAGE ON SCHEMA hot, live, tiering TO {role};
                         GRANT SELECT ON ALL TABLES IN SCHEMA hot, live, tiering TO {role}""")
            url = SecretStr(make_dsn(site.setting("hot_pg_url"), user=role, password="test"))
            assert (await read({"hot_pg_url": url, "warm_pg_url": url}))[0] == plain
            site.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")
        with socket.socket() as no_server:
            no_server.bind(("127.0.0.1", 0))
            assert await read({"s3_url": f"http://127.0.0.1:{no_server.getsockname()[1]}"}) == (plain, True)

    with site.entered():
        asyncio.run(finish(work()))
