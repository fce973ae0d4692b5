"""With the manual's URL, the platform is followed in whichever databases it uses, and no two are merged."""

from __future__ import annotations

import json
from contextlib import closing
from datetime import timedelta
from itertools import count

import pytest
from pydantic import SecretStr
from pymongo import MongoClient

from tests.support.commands import environment
from tests.support.move_units import NOW
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.adoption import quiet
from tests.support.setups.gateway import BARS, NEWS, GatewayWithTwin
from tests.support.setups.platform_database import LATE, PlatformDatabase, identity
from tests.tradingagents.originals.contents import contents
from tiering import errors
from tiering.cli.commands import run
from tiering.monitor.data import collect_data
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.monitor.recovery import check_probes
from tiering.query.api import query
from tiering.stores.postgres.connection import execute, fetch
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.stores.mongo import PlatformServer, platform_at
from tiering.tradingagents.gateway import api as gateway

MAIN = "tradingagents"
NEW = "tradingagentscn"
DERIVED = "tradingagentscn_v0_alice"


class Installations:
    """Writes to a server as the platform does, one document a minute."""

    def __init__(self, client):
        self.client = client
        self._minutes = count()

    def add(self, database, collection, **fields):
        at = LATE + timedelta(minutes=next(self._minutes))
        times = dict.fromkeys(("created_at", "updated_at", "timestamp"), at)
        return self.client[database][collection].insert_one({"_id": identity(at, 0)} | times | fields).inserted_id

    def add_trader(self, database, name="admin"):
        user = str(self.add(database, "users", username=name))
        self.add(database, "user_tags", user_id=user, name="long")
        self.add(database, "paper_positions", user_id=user, code="600519", quantity=100, avg_cost=10.5)
        self.add(database, "paper_accounts", user_id=user, cash=1000.0)
        self.add(database, "paper_orders", user_id=user, code="600519", side="buy")
        return user

    def use(self, database):
        self.add(database, "scheduler_executions", job_id="news", status="success")

    def migrate(self, source, target):
        for name in self.client[source].list_collection_names():
            if name != "analysis_reports" and (documents := list(self.client[source][name].find())):
                self.client[target][name].insert_many(documents)

    def lose(self):
        for name in set(self.client.list_database_names()) - {"admin", "config", "local"}:
            self.client.drop_database(name)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with standalone_mongo(tmp_path_factory.mktemp("platform")) as started:
        yield started


@pytest.fixture
def server(url):
    with MongoClient(url.get_secret_value(), appname="tiering test") as client:
        installations = Installations(client)
        installations.lose()
        yield installations


@pytest.fixture
def platform(url):
    with closing(platform_at(url)) as opened:
        yield opened


@pytest.fixture
def site(server, fresh_settings, url, tmp_path, monkeypatch):
    with GatewayWithTwin(fresh_settings, url, tmp_path) as made:
        api.install_targets(made.stores)
        own = {
            "TIERING_PLATFORM_URL": url.get_secret_value(),
            "TIERING_POLICIES": str(made.settings.policies),
            "TIERING_BACKUP_KEY": made.settings.backup_key.get_secret_value(),
            "TIERING_BACKUP_BUCKET": made.settings.backup_bucket,
        }
        for name, value in (environment(made.settings) | own).items():
            monkeypatch.setenv(name, value)
        yield made


def roles(platform, choice=""):
    platform.discover(platform.roles, choice)
    return dict(platform.roles.roles)


def rows(site, select):
    with site.stores.hot.transaction("read", "the hot tier") as connection:
        return fetch(connection, select)


@pytest.mark.parametrize(
    ("users", "usage"),
    [(MAIN, MAIN), (NEW, NEW), ("tradingagents_v0_alice", MAIN), (DERIVED, NEW), ("量化_v2", "量化")],
)
def test_each_layout_is_found_and_another_application_is_not(server, platform, users, usage):
    server.add_trader(users)
    server.add(usage, "token_usage")
    server.add("shop", "users")
    server.add("shop", "operation_logs")
    assert roles(platform) == {MAIN: "shared", usage: "shared", users: "live"}


def test_a_migration_and_its_rollback_are_followed_but_two_databases_in_use_are_undecided(server, platform):
    server.add_trader(MAIN)
    assert roles(platform) == {MAIN: "live"}
    server.migrate(MAIN, NEW)
    assert roles(platform) == {MAIN: "former", NEW: "live"}
    assert len(list(platform.read("paper_orders"))) == 1
    server.client[NEW].paper_orders.delete_many({})
    assert roles(platform) == {MAIN: "former", NEW: "live"}
    server.client[NEW].paper_orders.insert_many(server.client[MAIN].paper_orders.find())
    server.use(NEW)
    server.use(MAIN)
    assert roles(platform) == {MAIN: "live", NEW: "former"}
    server.use(NEW)
    assert roles(platform) == roles(platform) == {MAIN: "live", NEW: "undecided"}
    assert roles(platform, NEW) == {MAIN: "other", NEW: "live"}
    server.use(MAIN)
    assert roles(platform) == {MAIN: "other", NEW: "live"}


def test_a_declined_database_is_undecided_again_once_the_platform_uses_it(server, platform):
    server.add_trader(MAIN)
    server.migrate(MAIN, NEW)
    server.use(MAIN)
    assert roles(platform) == {MAIN: "live", NEW: "undecided"}
    assert roles(platform, MAIN) == roles(platform) == {MAIN: "live", NEW: "other"}
    server.use(NEW)
    assert roles(platform) == roles(platform) == {MAIN: "live", NEW: "undecided"}


def test_of_two_installations_neither_is_guessed(server, platform):
    server.add_trader(NEW)
    server.add_trader(DERIVED)
    assert roles(platform) == {MAIN: "shared", NEW: "undecided", DERIVED: "undecided"}
    assert not list(platform.read("users"))
    with pytest.raises(errors.BadArgument, match=f"with users: {NEW}, {DERIVED}"):
        roles(platform, "mistyped")


def test_an_installation_without_users_is_not_merged(server, platform):
    server.add_trader(NEW)
    server.add(DERIVED, "analysis_reports")
    assert roles(platform) == {MAIN: "shared", NEW: "live", DERIVED: "undecided"}
    assert roles(platform, NEW) == roles(platform) == {MAIN: "shared", NEW: "live", DERIVED: "other"}


def test_an_administrators_copy_does_not_become_live(server, platform):
    server.add_trader(MAIN)
    server.migrate(MAIN, "tradingagents_bak")
    assert roles(platform) == roles(platform) == {MAIN: "live", "tradingagents_bak": "undecided"}


def test_a_login_that_cannot_list_the_databases_says_so(server, platform):
    server.add_trader(MAIN)
    server.client.admin.command("createUser", "confined", pwd="p", roles=[{"role": "read", "db": MAIN}])
    with closing(platform_at(SecretStr(f"mongodb://confined:p@{platform.address}/"))) as confined:
        assert roles(confined) == {MAIN: "live", "*": "undecided"}
        assert roles(confined, MAIN) == roles(confined) == {MAIN: "live", "*": "other"}


@pytest.mark.slow
def test_an_upgrade_past_the_gateway_is_followed_and_restored(site, server, platform, url):
    bars = PlatformDatabase(server.client, MAIN)
    for day in range(10, 20):
        bars.add_bar("600519", f"2019-06-{day}", "baostock", LATE - timedelta(days=30 - day))
    server.add_trader(MAIN)
    api.follow_once(site.stores, platform, quiet)
    whole_bars = contents(server.client, MAIN)[f"{MAIN}.{BARS}"]
    site.start()
    gateway.trim(site.stores, site.settings, [f"{MAIN}.{BARS}"], NOW, quiet, is_unprotected=True)
    assert site.trimmed()
    site.stop()
    api.follow_once(site.stores, platform, quiet)
    with site.stores.warm.transaction("forget", "what 0.6.0 did not record") as connection:
        execute(connection, "DELETE FROM tiering.adopted WHERE name = 'databases'")

    server.migrate(MAIN, DERIVED)
    server.add_trader(DERIVED, "li")
    server.add(DERIVED, "analysis_reports", analysis_id="r1", stock_symbol="600519")
    read = []
    api.follow_once(site.stores, platform, lambda _, name: read.append(name))
    assert f"originals of {MAIN}.{BARS}" not in read

    expected = {name: kept for name, kept in contents(server.client, MAIN, DERIVED).items() if "tiering_" not in name}
    server.lose()
    with pytest.raises(errors.PermanentError, match="none of the collections"):
        api.follow_once(site.stores, platform, quiet)
    with closing(PlatformServer(url, [NEW])) as as_in_its_env_file:
        api.restore(site.stores, as_in_its_env_file, NOW, quiet)
    assert contents(server.client, MAIN, DERIVED) == expected | {f"{MAIN}.{BARS}": whole_bars}


@pytest.mark.slow
def test_what_the_migration_leaves_behind_is_not_current(site, server, url, capsys):
    platform = site.enter_context(closing(PlatformServer(url, [NEW])))
    user = server.add_trader(MAIN)
    article = {"symbol": "600519", "publish_time": LATE, "data_source": "akshare"}
    server.add(MAIN, NEWS, title="copied", **article)
    server.add(MAIN, "analysis_reports", analysis_id="not migrated", stock_symbol="600519")
    server.migrate(MAIN, NEW)
    server.add(NEW, NEWS, title="saved by an analysis", **article)
    api.follow_once(site.stores, platform, quiet)

    for name in ("paper_accounts", "paper_positions", "paper_orders"):  # the reset of an account
        server.client[NEW][name].delete_many({})
    server.add(NEW, "paper_accounts", user_id=user, cash=5000.0)
    server.client[NEW][NEWS].update_one({"title": "copied"}, {"$set": {"title": "only in the copy"}})
    api.follow_once(site.stores, platform, quiet)
    assert rows(site, "SELECT quantity FROM hot.positions") == [(0,)]
    assert rows(site, "SELECT jsonb_array_length(settings -> 'tags') FROM hot.user_configurations") == [(1,)]
    assert rows(site, "SELECT details ? 'source_deleted_at' FROM hot.user_activity") == [(True,)]
    titles = query(site.stores, "SELECT title FROM news ORDER BY 1").column(0).to_pylist()
    assert titles == ["copied", "saved by an analysis"]

    assert run(["adopt", "verify", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    expected = {row["dataset"]: row["expected"] for row in report["datasets"]}
    assert (expected["news"], expected["research_reports"]) == (2, 1)
    assert report["databases"][0]["leftovers"] == ["paper_accounts", "paper_positions", "user_tags", "users"]

    server.client.drop_database(NEW)
    with pytest.raises(errors.PermanentError, match="none of the collections"):
        api.follow_once(site.stores, platform, quiet)
    api.copy(site.stores, platform, quiet, is_replaced=True)
    assert rows(site, "SELECT quantity FROM hot.positions") == [(100,)]


@pytest.mark.slow
def test_a_second_installation_fails_every_verdict_until_one_is_chosen(site, server, platform):
    def alerts():
        firing = firing_keys(evaluate_rules({}, collect_data(site.stores, LATE).values, 0))
        return [database for name, database in firing if name == "DatabaseNotFollowed"]

    server.add_trader(MAIN, "first")
    server.add_trader(NEW, "second")
    api.follow_once(site.stores, platform, quiet)
    assert rows(site, "SELECT settings ->> 'username' FROM hot.user_configurations") == [("first",)]
    assert run(["adopt", "verify"]) == 3
    assert alerts() == [NEW]
    with pytest.raises(errors.PermanentError, match=f"may be using {NEW} instead of {MAIN}"):
        api.switch(site.stores, platform, NOW, quiet)
    server.client.drop_database(MAIN)
    assert run(["adopt", "restore"]) == 3

    assert run(["adopt", "copy", "--live", NEW]) == 0
    stranger = server.add_trader(MAIN, "of the other installation")
    api.follow_once(site.stores, platform, quiet)
    users = rows(site, "SELECT user_id FROM hot.user_activity UNION SELECT user_id FROM hot.positions")
    assert len(users) == 2
    assert (stranger,) not in users
    assert alerts() == []
    assert run(["adopt", "verify"]) == 0


@pytest.mark.slow
def test_an_erasure_names_the_reports_and_a_login_name_as_not_covered(site, server, platform, capsys):
    user = server.add_trader(MAIN, "li-ming")
    server.add(MAIN, "analysis_reports", task_id="t1", stock_symbol="600519", created_at="2025-03-20T02:00:00Z")
    api.follow_once(site.stores, platform, quiet)
    select = "SELECT user_id FROM user_configurations WHERE (settings ->> 'username') = 'li-ming'"
    assert query(site.stores, select, is_ad_hoc=True).to_pylist() == [{"user_id": user}]
    assert run(["erase", "--user", "li-ming", "--dry-run"]) == 0
    assert "login name" in capsys.readouterr().err
    assert run(["erase", "--user", user, "--reason", "a request", "--json"]) == 0
    limits = str(json.loads(capsys.readouterr().out)["proof"]["limits"])
    assert "task_id" in limits
    assert "login name" not in limits


@pytest.mark.slow
def test_after_an_adoption_alone_doctor_asks_for_the_installation(site):
    remarks = check_probes(site.settings, site.stores, is_installed=True)
    assert {remark.remedy for remark in remarks if "does not exist" in remark.text} == {"Run `tiering install`."}
