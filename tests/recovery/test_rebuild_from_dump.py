"""`tiering rebuild` when the newest backup of PostgreSQL is logical."""

import json

import pytest

from tests.suites.hints.following import printed_command, refusal_of
from tests.suites.runbooks.lost import new_directory
from tests.support.setups.installation import days_ago
from tests.support.setups.rented_postgres import RentedShop, rented_server
from tiering.embedded.restored import FINISHED

pytestmark = pytest.mark.slow


def test_two_databases_return_with_every_tier_once_their_server_is_gone(fresh_settings, tmp_path):
    with new_directory() as directory:
        rebuilt = RentedShop(directory / "new")
        rebuilt.directory.mkdir()
        with rented_server() as server:
            shop = RentedShop.create(server, fresh_settings, tmp_path, databases=2)
            for site in (shop, rebuilt):
                site.set("backup_dir", str(directory / "backups"))
                site.set("backup_key", shop.setting("backup_key"))
            shop.ok("backups", "init")
            orders = shop.tier()
            for store in ("configuration", "lake", "postgresql"):
                shop.ok("backup", store, "--no-prove")
            assert "no logical backup from" in rebuilt.tiering("rebuild", "--to", "2020-01-01T00:00Z", "--json").out
            assert "still answers" in rebuilt.tiering("rebuild", "--no-start", "--sessions", "--json").out
        # As a kill before the step is recorded leaves it.
        journal_file = rebuilt.directory / ".stack/rebuild.json"
        journal = json.loads(journal_file.read_text())
        del journal["details"]["postgresql"]
        journal_file.write_text(json.dumps(journal))

        resume = printed_command(refusal_of(rebuilt, "stack", "up"), "rebuild", "--to", "latest")
        result = rebuilt.ok(*resume, "--no-start", "--json").json

        assert result["backups"].keys() == {"postgresql", "lake"}
        assert rebuilt.orders() == orders
        finished = json.loads((rebuilt.directory / ".stack" / FINISHED).read_text())
        assert finished["with_sessions"] is True, "a rebuild continues with the choice that it began with"
        assert rebuilt.sql("SELECT slot_name FROM pg_replication_slots WHERE NOT temporary") == []
        insert = "INSERT INTO orders (placed_at, buyer, state, amount) VALUES (%s, 'late', 'open', 1)"
        rebuilt.sql(insert, (days_ago(210),))
        rebuilt.move("orders", "hot-to-warm", "merge")
        assert rebuilt.orders() == [*orders, [31, "late", "open", 1]]
        rebuilt.ok("fsck", "--deep")
