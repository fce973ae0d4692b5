"""`adopt restore` gives back what the platform's standalone server had, whatever happened in between."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest
from bson import Binary, Decimal128, Int64, MinKey, Regex
from pydantic import SecretStr

from tests.support.commands import environment
from tests.support.move_units import NOW, cool
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.adoption import quiet
from tests.support.setups.gateway import GatewayWithTwin
from tests.support.setups.platform_database import LATE, PASSWORD, PlatformDatabase
from tests.tradingagents.originals.contents import contents
from tiering import errors
from tiering.cli.commands import run
from tiering.erasure.api import erase_person
from tiering.erasure.plan import DataSubject
from tiering.query.api import query
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.adoption import api
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE, PlatformServer
from tiering.tradingagents.gateway import api as gateway
from tiering.tradingagents.originals.confidential import PREFIX
from tiering.tradingagents.originals.retention import discard_unused
from tiering.tradingagents.originals.store import Originals

OTHER = "tradingagentscn"
BARS = "stock_daily_quotes"


class RestorablePlatform(GatewayWithTwin):
    """A generated platform database on a standalone server, which can be lost and restored."""

    def fill(self) -> None:
        self.lose()
        self.database = PlatformDatabase(self.server, OTHER)
        self.database.fill()
        self.other = other = self.server[OTHER]
        self.direct[BARS].create_index([("symbol", 1), ("trade_date", -1)])
        self.direct.stock_news.create_index([("title", "text")], weights={"title": 3})
        other.users.create_index("email", unique=True, partialFilterExpression={"email": {"$exists": True}})
        other.user_sessions.create_index("expires_at", expireAfterSeconds=0)
        other.analysis_tasks.update_one({"task_id": "t1"}, {"$set": {"parameters": {"api_key": PASSWORD}}})
        other.create_collection("empty", capped=True, size=4096)
        other.create_collection("it's 新", collation={"locale": "zh"}, validator={"password": {"$type": "string"}})
        odd = [Int64(1), Decimal128("2.50"), float("nan"), Binary(b"\0", 128), MinKey(), {"b": 1, "a": 2}, "zero \0"]
        unknown = [{"_id": one, "note": PASSWORD, "pattern": Regex("a", "i"), "zero": -0.0} for one in odd]
        other["it's 新"].insert_many(unknown, bypass_document_validation=True)
        self.platform = self.enter_context(closing(PlatformServer(self.settings.platform_url, [OTHER])))
        api.install_targets(self.stores)

    def follow(self) -> api.FollowRound:
        return api.follow_once(self.stores, self.platform, quiet)

    def differences(self) -> dict[str, int]:
        compared, _ = api.verify(self.stores, self.platform, quiet)
        return {one.dataset: count for one in compared if (count := one.missing + one.different)}

    def trim_all(self) -> int:
        self.start()
        return sum(one.trimmed for one in gateway.trim(self.stores, self.settings, [], NOW, quiet, is_unprotected=True))

    def contents(self):
        return contents(self.server, MAIN_DATABASE, OTHER)

    def lose(self) -> None:
        self.stop()
        for name in (MAIN_DATABASE, OTHER, "tiering_gateway", "tiering_recovery"):
            self.server.drop_database(name)

    def restore(self, progress=quiet) -> dict[str, int]:
        """Restore, and return the missing documents by collection."""
        done = api.restore(self.stores, self.platform, NOW, progress)
        assert not [one.problems for one in done if one.problems]
        return {one.namespace: one.missing for one in done if one.missing}


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with standalone_mongo(tmp_path_factory.mktemp("platform")) as started:
        yield started


@pytest.fixture
def site(fresh_settings, url, tmp_path):
    with RestorablePlatform(fresh_settings, url, tmp_path) as made:
        made.fill()
        yield made


def test_every_collection_comes_back_byte_for_byte_from_the_lake(site, tmp_path, monkeypatch, capsys):
    before = site.contents()
    site.follow()
    cool(site.stores)
    stored = query(site.stores, "SELECT document FROM originals WHERE document IS NOT NULL").column(0).to_pylist()
    assert PASSWORD.encode() not in b"".join(stored)
    file = tmp_path / "platform.env"
    file.write_text(f"MONGODB_URL={site.settings.platform_url.get_secret_value()}\nMONGODB_DATABASE={OTHER}\n")
    keys = {"TIERING_BACKUP_KEY": site.settings.backup_key.get_secret_value()}
    for name, value in (environment(site.settings) | keys).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TIERING_BACKUP_BUCKET", site.settings.backup_bucket)
    assert run(["adopt", "restore", str(file)]) == 1
    assert "Nothing was changed" in capsys.readouterr().err

    site.lose()
    site.other.users.insert_one({"username": "the admin of a new installation"})
    with pytest.raises(errors.PermanentError, match="none of the collections"):
        site.follow()
    site.lose()
    assert run(["adopt", "restore", str(file), "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["collections"]) == len(before) > 50
    assert site.contents() == before


@pytest.mark.slow
def test_changes_of_cold_and_trimmed_documents_are_restored(site):
    site.follow()
    cool(site.stores)
    site.direct[BARS].update_one({"symbol": "300750"}, {"$set": {"trade_date": "2019-01-02", "symbol": "300751"}})
    site.direct[BARS].delete_many({"trade_date": "2025-06-05"})
    site.other.users.update_one({"username": "li"}, {"$set": {"hashed_password": "new"}})
    site.other.llm_providers.drop()
    site.other.tags.rename("renamed")
    assert site.follow().deleted == {BARS: 12}
    site.database.add_bar("600519", "2018-01-02", "baostock", LATE + timedelta(days=30))  # trimmed before it is seen
    before = site.contents()
    assert site.trim_all() > 400
    done = site.follow()
    assert (done.deleted, done.written) == ({}, 1)
    assert len(list(site.through[BARS].find({"symbol": "000001"}))) > 150
    assert site.trimmed() > 200
    assert site.follow().deleted == site.differences() == {}
    cool(site.stores)
    site.lose()

    def interrupt(_count, name):
        if name.endswith("operation_logs"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        site.restore(interrupt)
    with pytest.raises(errors.PermanentError, match="has not finished"):
        site.follow()
    assert site.restore() == {}
    assert site.contents() == before
    done = site.follow()
    assert (done.written, done.deleted, done.originals.new, done.originals.changed) == (0, {}, 0, 0)


@pytest.mark.slow
def test_either_side_can_go_back_in_time(site):
    site.follow()
    before = site.contents()
    site.trim_all()
    earlier = [(place, list(place.find())) for place in (site.direct[BARS], site.direct.tiering_trimmed, site.stubs)]
    site.through[BARS].update_many({"symbol": "000001"}, {"$set": {"close": 10.25}})
    gone = site.through[BARS].delete_many({"symbol": "300750"}).deleted_count
    assert site.follow().deleted == {BARS: gone}
    site.stop()
    for place, documents in earlier:
        place.delete_many({})
        place.insert_many(documents)
    site.follow()
    site.lose()
    assert site.restore() == {}
    assert site.contents() == before

    site.follow()
    site.trim_all()
    with site.stores.hot.transaction("lose", "originals") as connection:
        execute(connection, "DELETE FROM hot.originals WHERE series = '300750' AND ts = '2025-06-03'")
    assert site.differences() == {"originals": 4}
    api.copy(site.stores, site.platform, quiet)
    site.lose()
    assert site.restore() == {f"{MAIN_DATABASE}.{BARS}": 4}


@pytest.mark.slow
def test_an_erasure_outlives_follow_and_restore(site):
    site.follow()
    cool(site.stores)
    store = Originals(site.stores)
    name = site.database.trader
    assert erase_person(site.stores, DataSubject(name), "request 1", "test", NOW)["complete"]
    site.follow()
    assert site.differences() == {}

    def in_vault():
        vault = store.confidential.vault
        return any(b"li@example.org" in vault.read(one.key) for one in vault.list_objects(PREFIX))

    assert (discard_unused(store, timedelta(days=30), NOW), in_vault()) == (0, True)
    assert (discard_unused(store, timedelta(days=30), NOW + timedelta(days=30)), in_vault()) == (1, False)
    site.lose()
    assert site.restore() == {}
    assert site.other.users.distinct("username") == ["admin", "root"]
    assert site.other.user_favorites.count_documents({}) == 0, "they name the person by user name"
    assert name not in repr(site.contents())


@pytest.mark.slow
def test_without_a_backup_key_secrets_are_stored_nowhere_and_reported(site, caplog):
    with_key = site.stores
    site.stores = without = replace(with_key, open_backups=lambda _: None)
    withheld = site.follow().originals.withheld
    assert "TIERING_BACKUP_KEY" in caplog.text
    site.lose()
    missing = site.restore()
    assert (missing[f"{OTHER}.users"], sum(missing.values())) == (3, withheld)
    assert PASSWORD not in repr(site.contents())

    site.fill()
    before = site.contents()
    api.copy(with_key, site.platform, quiet, is_replaced=True)
    site.follow()  # a round without the key does not undo that
    site.lose()
    with pytest.raises(errors.SettingsError, match="TIERING_BACKUP_KEY"):
        api.restore(without, site.platform, NOW, quiet)
    assert site.contents() == {}
    site.stores = with_key
    assert site.restore() == {}
    assert site.contents() == before


@pytest.mark.slow
def test_a_login_that_cannot_see_stubs_follows_only_until_the_first_trim(site):
    site.server.admin.command(
        "createUser", "reader", pwd="p", roles=[{"role": "read", "db": d} for d in (MAIN_DATABASE, OTHER)]
    )
    url = SecretStr(f"mongodb://reader:p@{site.platform.address}/?authSource=admin")
    site.platform = site.enter_context(closing(PlatformServer(url, [OTHER])))
    assert site.follow().originals.new > 500
    site.trim_all()
    with pytest.raises(errors.PermanentError, match="tiering_gateway.stubs"):
        site.follow()


@pytest.mark.slow
def test_a_trimmed_document_that_is_erased_by_its_contents_is_not_lost_but_erased(site):
    name = "67d0a1b2c3d4e5f60718293c"  # no account has this ID, so the copy of the report has no `subject`
    old = {"stock_symbol": "600000", "created_at": LATE.replace(year=2020)}
    site.direct.analysis_reports.insert_many([old | {"authors": [name]}, old | {"authors": []}])
    bar = {"symbol": "510300", "code": "510300", "data_source": "tushare", "close": 4.0, "volume": 1.0, "amount": 400.0}
    site.direct.etf_daily_quotes.insert_many(bar | {"trade_date": f"2020-01-0{day}"} for day in range(1, 6))
    site.follow()
    site.trim_all()
    assert (site.direct.analysis_reports.count_documents({}), site.direct.etf_daily_quotes.count_documents({})) == (
        0,
        1,
    )
    certificate = erase_person(site.stores, DataSubject(name), "request 1", "test", NOW)
    assert not [hit for hit in certificate["proof"]["hits"] if "originals" in hit["place"]]
    assert (site.follow().deleted, site.differences()) == ({}, {})
    assert [report["authors"] for report in site.through.analysis_reports.find()] == [[]]
    assert len(list(site.through.etf_daily_quotes.find({"code": "510300"}))) == 5
