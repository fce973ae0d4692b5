"""One journey on each other PostgreSQL. `make engines` fetches the older ones, one in the distribution's own build."""

import re
import shutil
import signal
from contextlib import closing

import pytest

from tests.suites.matrix.shop import ERASE, Shop
from tests.support.servers.pgbackrest import installed_programs
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.servers.stock_postgres import NEEDS_19, StockServer, find_fetched, on_path
from tiering.backup.stores.postgres.programs import major_version

pytestmark = pytest.mark.slow
NEEDS_ENGINES = pytest.mark.skipif(not shutil.which("postgres-14"), reason="run `make engines`")
OLDER_MAJORS = [pytest.param(major, marks=NEEDS_ENGINES) for major in (14, 15, 16, 17)]


@pytest.fixture(scope="module")
def debian_programs():
    with installed_programs() as programs:
        yield programs


@pytest.fixture
def server(major, request, stack):
    """It needs `stack`, so that the embedded servers are chosen before PATH changes."""
    if major < 19 and major_version(request.getfixturevalue("debian_programs")) == major:
        programs = request.getfixturevalue("debian_programs")
    else:
        programs = find_fetched(major)
    with on_path(programs), StockServer(programs) as server:
        server.create()
        [(version,)] = server.sql("SELECT version()")
        print(version)
        assert re.match(rf"PostgreSQL {major}\D", version)
        yield server


@pytest.mark.parametrize("major", [*OLDER_MAJORS, pytest.param(19, marks=NEEDS_19)])
def test_move_read_erase_back_up_and_restore(major, server, fresh_settings, tmp_path):
    with closing(SiteLakeService()) as service:
        server.sql("CREATE DATABASE shop")
        url = server.url("tiering").removesuffix("postgres") + "shop"
        shop = Shop.create(url, service.configure(fresh_settings), tmp_path)
        shop.ok("install")
        service.start(shop)
        shop.move("orders", "hot-to-warm", "warm-to-cold", "compress")
        assert shop.sql("SELECT tier FROM tiering.unit ORDER BY 1") == [("cold",), ("warm",)]

        shop.both("INSERT INTO orders (buyer, total, at) VALUES ('late', 1, '2025-01-06Z')")
        shop.assert_history_equals_twin()
        shop.move("orders", "merge")
        assert shop.count("orders") == 30

        shop.ok(*ERASE)
        shop.twin("DELETE FROM orders WHERE buyer = 'buyer-1'")
        shop.assert_history_equals_twin()
        assert shop.sql("SELECT FROM pg_stats s WHERE schemaname <> 'twin' AND s::text LIKE '%buyer-1%'") == []

        orders = shop.twin("TABLE orders ORDER BY id")
        assert shop.ok("backup", "postgresql", "--json").json["backups"][0]["state"] == "PROVEN"
        if major == 14:  # it has logical backups only
            server.sql("DROP DATABASE shop WITH (FORCE)")
            server.sql("CREATE DATABASE shop")
            shop.ok("recover", "--to", "latest", "--into", "postgresql=env:TIERING_HOT_PG_URL")
        else:
            server.stop(signal.SIGQUIT)
            shutil.rmtree(server.data)
            shop.ok("restore", "--store", "postgresql", "--into", server.data)
            server.start(server.etc)
        assert shop.sql("TABLE history.orders ORDER BY id") == orders


@NEEDS_ENGINES
@pytest.mark.parametrize("major", [17])
def test_without_a_superuser_both_remedies_for_statistics_work(server, fresh_settings, tmp_path):
    server.sql("CREATE ROLE owner LOGIN PASSWORD 'a-password'; ALTER DATABASE postgres OWNER TO owner")
    shop = Shop.create(server.url("owner"), fresh_settings, tmp_path)
    shop.set_policy((", cold_rows: read", ""))
    shop.ok("install")
    shop.own("DELETE FROM orders")
    remedies = {hit["place"]: hit["text"] for hit in shop.tiering(*ERASE).json["proof"]["hits"]}
    assert remedies.keys() == {"Shop.orders.buyer", "Shop.carts.buyer"}
    server.sql(re.search("`(.+)`", remedies["Shop.carts.buyer"])[1])
    shop.own("INSERT INTO orders (buyer, at) VALUES ('another', '2026-06-15Z'); ANALYZE orders")
    shop.ok(*ERASE)
