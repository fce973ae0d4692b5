"""Collections that Tiering has no converter for are kept, followed, queried and erased from, by the commands."""

from __future__ import annotations

import json
import random
import re
import subprocess
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from bson import ObjectId

from tests.suites.upgrade.releases import PROJECT, check_out, released_python
from tests.support.commands import environment
from tests.support.seeds import choose_seed
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.installation import Installation
from tests.support.setups.platform_3 import (
    ALICE,
    BEGIN,
    BOB,
    FUND_BARS,
    MEMORIES,
    SECRET,
    TASKS,
    TRADES,
    FollowedPlatform,
    Sample,
    accounts,
    new_id,
    task,
    version_3_samples,
)
from tiering.tradingagents.originals.store import Originals

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with (
        standalone_mongo(tmp_path_factory.mktemp("platform")) as url,
        standalone_mongo(tmp_path_factory.mktemp("spare")) as spare_url,
    ):
        yield url, spare_url


@pytest.fixture
def platform(fresh_settings, urls, tmp_path):
    site = Installation.configured(fresh_settings.model_copy(update={"platform_url": urls[0]}), tmp_path)
    with closing(FollowedPlatform(site, *urls)) as opened:
        yield opened


@pytest.fixture
def dice():
    return random.Random(choose_seed())


@pytest.fixture
def samples(platform, dice):
    platform.insert(made := version_3_samples(dice))
    return made


def of_alice(samples):
    return [sample for sample in samples if sample.owner == ALICE]


def encrypted_bytes_in_use(platform) -> bytes:
    """Decrypt every object that a row of `originals` names."""
    names = [row["vault"] for row in platform.query("SELECT DISTINCT vault FROM originals WHERE vault IS NOT NULL")]
    with platform.stores() as stores:
        return b"".join(map(Originals(stores).confidential.vault.read, names))


def coverage(platform, code=0):
    done = platform.site.tiering("adopt", "verify", "--json")
    assert done.code == code, done.out
    return {row.pop("collection").partition(".")[2]: row for row in done.json["coverage"]}


def test_an_erasure_finds_memories_and_specifications(platform, samples):
    platform.follow()
    done = platform.erase(ALICE)
    assert (done.code, done.json["complete"]) == (0, True), done.json["text"]
    platform.follow()
    platform.delete(of_alice(samples), platform.twin)
    platform.assert_restores_twin()
    not_covered = done.json["text"].partition("Not covered:")[2]
    assert "cannot be attributed to a person, in agent_execution_traces\n" in not_covered
    assert "task_id" not in not_covered, "every report has a user"


def test_numeric_ids_and_members_are_compared_by_value(platform):
    trades = [{"_id": number, "created_at": BEGIN, "quantity_change": number * 2} for number in (9, 10, 100)]
    platform.live[TRADES].insert_many(trades)
    platform.follow()
    shares = f"SELECT (document ->> 'quantity_change')::INT AS shares FROM {TRADES}"
    assert platform.query(f"{shares} WHERE _id = 10") == [{"shares": 20}]
    assert platform.query(f"{shares} WHERE _id < 100 ORDER BY _id") == [{"shares": 18}, {"shares": 20}]


def test_tasks_funds_and_trades_can_be_queried_and_verify_lists_them(platform, samples):
    platform.follow()
    sessions = platform.query(
        "SELECT symbol, min(created_at) AS first, count(*) AS n FROM analysis_sessions GROUP BY 1"
    )
    assert [(row["symbol"], datetime.fromisoformat(row["first"]), row["n"]) for row in sessions] == [
        ("600519", BEGIN, 8)
    ]
    bars = platform.query("SELECT DISTINCT symbol, source, volume, amount::BIGINT AS yuan FROM index_bars ORDER BY 1")
    assert [tuple(row.values()) for row in bars] == [
        ("159915", "akshare", 500_000, 2_025_000),
        ("510300", "tushare-unadjusted", 500_000, 2_025_000),
    ]
    platform.cool()
    shares = "sum((document ->> 'quantity_change')::INT)::INT AS shares"
    assert platform.query(f"SELECT {shares} FROM {TRADES} WHERE ts >= '2025-04-01'") == [{"shares": 422}]
    manual = (PROJECT / "docs/tradingagents/adopting.md").read_text()
    tasks, trades = map(platform.query, re.findall(r'tiering query "(SELECT [^"]*document ->>[^"]*)"', manual))
    assert [(row["symbol"], row["status"]) for row in tasks] == [("600519", "completed")] * 8
    assert {row["user_id"]: int(row["shares"]) for row in trades} == {str(ALICE): 412, str(BOB): 416}
    joined = f"""SELECT count(*) AS n FROM tradingagents.{TASKS} t JOIN analysis_sessions s USING (_id)
                 JOIN agent_execution_traces ON (agent_execution_traces.document ->> 'task_id') = s.session_id"""
    assert platform.query(joined) == [{"n": 8}]

    with_secret = platform.site.ok("query", "SELECT user_id, document FROM notification_channels", "--json")
    assert with_secret.json["rows"] == [[str(BOB), None]]
    assert "1 document with a secret" in with_secret.err
    assert platform.query(f"SELECT id FROM originals WHERE strpos(document::text, '{SECRET}') > 0") == []
    assert "it is encrypted" in platform.site.tiering("query", f"FROM {MEMORIES}").err

    platform.live.create_collection("ticks", timeseries={"timeField": "at"})
    platform.live.market_quotes.insert_one({"code": "600519"})
    platform.live.create_collection("real_accounts")
    text = platform.site.ok("adopt", "follow", "--once").out
    assert platform.query("FROM real_accounts") == []
    assert "behind" not in text
    assert "tradingagents.ticks" in text
    listed = {name: tuple(row.values()) for name, row in coverage(platform).items()}
    assert listed.keys() == {sample.collection for sample in samples} | {"ticks", "market_quotes"}
    assert listed[TRADES] == ("history", "created_at (date, inferred)", [TRADES], True)
    assert listed[TASKS] == ("history", "created_at", ["analysis_sessions", TASKS], True)
    assert listed[MEMORIES] == ("current state, encrypted", "none (inferred)", [], True)
    assert listed["market_quotes"] == ("current state", "", [], False)
    assert listed["ticks"] == ("no copy: time series", "", [], False)


def test_deleted_history_is_reported_and_restored(platform, samples):
    platform.follow()
    before = platform.now()
    gone = [sample for sample in samples if sample.collection in (TASKS, FUND_BARS, TRADES)][::2]
    platform.delete(gone, platform.live)
    assert platform.follow()["deleted"] == {TASKS: 4, FUND_BARS: 4, TRADES: 4}
    platform.assert_restores_twin("--at", before)
    for table in (TASKS, TRADES):
        assert platform.query(f"SELECT count(*) AS n, count(source_deleted_at) AS gone FROM {table}") == [
            {"n": 8, "gone": 4}
        ]
    platform.delete(gone, platform.twin)
    platform.assert_restores_twin()


def test_a_new_task_in_a_large_collection_is_kept_by_the_next_round(platform, dice):
    platform.insert([*accounts(), *(task(BOB, BEGIN + timedelta(hours=n), dice, 500_000) for n in range(140))])
    platform.follow()
    platform.insert([task(ALICE, BEGIN + timedelta(days=9), dice)])
    assert platform.follow()["originals"]["new"] == 1
    platform.assert_restores_twin()


def test_bars_are_stale_only_if_the_main_database_has_newer_ones(platform, dice):
    def stale_copies():
        platform.follow()
        databases = platform.site.ok("adopt", "verify", "--json").json["databases"]
        return {row["database"]: row["leftovers"] for row in databases}["tradingagents_mine"]

    def add_bar(database, days):
        at = BEGIN + timedelta(days=days)
        bar = {"symbol": "600519", "trade_date": f"{at:%Y-%m-%d}", "data_source": "baostock", "close": 10.0}
        database.stock_daily_quotes.insert_one({"_id": new_id(at, dice)} | bar)

    mine = platform.server.tradingagents_mine
    mine.users.insert_one(accounts()[0].document)
    mine.system_configs.insert_one({})
    url = platform.site.setting("platform_url")
    env_file = platform.site.directory / ".env"
    env_file.write_text(env_file.read_text().replace(url, url.replace("/tradingagents?", f"/{mine.name}?")))
    add_bar(mine, 1)
    assert stale_copies() == []
    add_bar(platform.live, 0)
    assert stale_copies() == [], "version 3.0 writes its bars here"
    add_bar(platform.live, 2)
    assert stale_copies() == ["stock_daily_quotes"]


def test_the_policy_overrides_the_inferred_layout(platform, dice, caplog):
    fields = {"created_at": BEGIN, "dealt": "2025-03-01 08:00:00", "client": "c-17"}
    platform.insert([Sample(name, {"_id": 1} | fields) for name in ("deals", "diary", "smtp_settings", "counters")])
    platform.follow()
    assert coverage(platform)["smtp_settings"]["kept"] == "history, encrypted"
    platform.set_rules(
        """adopted_collections:
        deals: {time: dealt, time_zone: Asia/Shanghai, subject: client}
        di*: {encrypt: true}
        smtp_settings: {encrypt: false, time: misspelt}
        counters: {time: none, subject: cleint}
        nowhere: {encrypt: true}"""
    )
    assert platform.follow()["originals"]["changed"] == 4
    assert "`nowhere` under `adopted_collections` matches no collection" in caplog.text
    assert "`time: misspelt`" in caplog.text
    assert re.findall(r"no recent document has the field (\w+)", caplog.text) == ["cleint"]
    assert platform.follow()["originals"]["changed"] == 0
    listed = coverage(platform)
    assert listed["deals"]["time"] == "dealt (iso, Asia/Shanghai, policy)"
    assert [listed[name]["kept"] for name in ("diary", "smtp_settings", "counters")] == [
        "history, encrypted", "history", "current state, encrypted"
    ]  # fmt: skip
    (deal,) = platform.query("SELECT ts, user_id FROM deals")
    assert (datetime.fromisoformat(deal["ts"]), deal["user_id"]) == (datetime(2025, 3, 1, tzinfo=UTC), "c-17")
    assert platform.query("FROM deals WHERE ts > '2025-03-10'") == [], "the earlier copy has that time"
    platform.assert_restores_twin()


def document(name, dice, at=None, **fields):
    return Sample(name, {"_id": new_id(BEGIN, dice)} | ({"created_at": at} if at else {}) | fields)


def test_shared_documents_and_those_of_others_are_kept_and_named(platform, dice):
    kept = [
        document("chats", dice, BEGIN, between=[ALICE, str(BOB)]),
        document("system_configs", dice, created_by=str(ALICE)),
        document("notes", dice, BEGIN, updated_by=str(ALICE)),
        document("notes", dice, BEGIN, author_id=str(BOB), shared_with=[str(ALICE)]),
        document("teams", dice, user_id=str(BOB), invited=[ALICE]),
        document("teams", dice, note=f"{'long ' * 50} {ALICE}"),
    ]
    own = document("notes", dice, BEGIN, author_id=str(ALICE))
    platform.insert([*accounts(), *kept, own])
    platform.follow()
    platform.cool()
    done = platform.erase(ALICE)
    assert (done.code, done.json["complete"]) == (3, False)
    hits = {hit["place"]: hit["text"] for hit in done.json["proof"]["hits"]}
    for name, text in (("chats", "1 document"), ("system_configs", "1 document"), ("notes", "2 documents")):
        assert hits[f"originals of tradingagents.{name}"] == f"{text} with the ID"
    assert hits["originals of tradingagents.teams"] == "2 documents with the ID"
    assert str(ALICE) not in done.out
    platform.delete(accounts()[:1], platform.live)
    platform.follow()
    platform.delete([own, accounts()[0]], platform.twin)
    platform.assert_restores_twin()


def test_documents_are_erased_for_good_although_their_account_is_deleted(platform, dice):
    carol = ObjectId("67d0a1b2c3d4e5f60718293c")
    by_login = document("chat_log", dice, BEGIN, payload={"user_id": "alice"})
    without_account = document("pairs", dice, one=carol)
    platform.insert([*accounts(), by_login, without_account, document("pairs", dice, one=None)])
    platform.insert([document("chat_log", dice, BEGIN + timedelta(days=1), payload={"user_id": "bob"})])
    platform.follow()
    platform.delete(accounts()[:1], platform.live)
    for user in (ALICE, carol):
        done = platform.erase(user)
        assert done.code == 0, done.json["text"]
    assert carol.binary not in encrypted_bytes_in_use(platform)
    platform.follow()
    assert platform.query("SELECT user_id FROM chat_log") == [{"user_id": str(BOB)}]
    platform.delete([by_login, without_account, accounts()[0]], platform.twin)
    platform.assert_restores_twin()


def test_the_newest_account_is_erased_from_the_state_of_the_adoption(platform):
    platform.insert(accounts())
    platform.follow()
    assert str(BOB) in str(platform.site.sql("TABLE tiering.adopted", database="warm"))
    done = platform.erase(BOB)
    assert done.code == 0, done.json["text"]
    platform.follow()
    assert str(BOB) not in str(platform.site.sql("TABLE tiering.adopted", database="warm"))


def test_a_dry_run_says_when_its_count_is_a_minimum(platform, dice):
    carol = ObjectId("67d0a1b2c3d4e5f60718293c")
    labelled = document("pairs", dice, user_id=str(carol))
    platform.insert([*accounts(), labelled, document("pairs", dice, one=carol)])
    platform.follow()
    words = ("erase", "--user", carol, "--dry-run")
    [place] = platform.site.ok(*words, "--json").json["places"]
    assert (place["rows"], place["is_minimum"]) == (1, True)
    assert "at least 1" in platform.site.ok(*words).out


def test_an_erasure_without_the_backup_key_is_not_complete(platform, samples):
    platform.follow()
    env_file = platform.site.directory / ".env"
    with_key = env_file.read_text()
    env_file.write_text("".join(line for line in with_key.splitlines(True) if "BACKUP_KEY" not in line))
    done = platform.erase(ALICE)
    assert (done.code, done.json["complete"]) == (3, False)
    assert "encrypted documents cannot be read" in done.json["text"]
    assert platform.site.tiering("erase", "--user", ALICE, "--verify").code == 3
    env_file.write_text(with_key)
    assert "is complete" not in platform.site.tiering("reconcile").out
    assert platform.erase(ALICE).code == 0


def run_release(platform, settings, *words):
    """Run a command of release 0.7.0 in the installation, with a policy that it can read."""
    platform.site.set_policy(("late: accept", "late: complete"))
    variables = {name: value for name, value in environment(settings).items() if not name.startswith("TIERING_")}
    variables["PYTHONPATH"] = str(check_out("0e131b9b"))
    command = [released_python(), "-m", "tiering.cli", *map(str, words), "--json"]
    done = subprocess.run(command, cwd=platform.site.directory, env=variables, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def test_an_installation_of_0_7_gains_everything_in_its_next_round(platform, samples, fresh_settings):
    assert "unexamined" not in run_release(platform, fresh_settings, "adopt", "follow", "--once")
    before = platform.now()
    trade = next(sample for sample in samples if sample.collection == TRADES and sample.owner == BOB)
    platform.delete([trade], platform.live)
    platform.site.ok("install")
    platform.cool()

    done = platform.follow()
    now_history = [sample for sample in samples if sample.at and sample.collection != "analysis_reports"]
    assert (done["originals"]["new"], done["originals"]["changed"]) == (0, len(now_history) - 1)
    assert done["deleted"] == {TRADES: 1}
    assert platform.query(f"SELECT count(document) AS n FROM {TRADES}") == [{"n": 7}]
    assert platform.query("SELECT count(*) AS n FROM analysis_sessions") == [{"n": 8}]
    assert coverage(platform)[TRADES]["kept"] == "history"
    platform.assert_restores_twin("--at", before)

    # The overwritten row, which has no subject, is still in the lake.
    memory = next(sample for sample in of_alice(samples) if sample.collection == MEMORIES)
    platform.live[MEMORIES].update_one({"_id": memory.document["_id"]}, {"$set": {"payload.data": "likes coffee"}})
    platform.follow()
    done = platform.erase(ALICE)
    assert done.code == 0, done.json["text"]
    assert str(ALICE).encode() not in encrypted_bytes_in_use(platform)
    platform.follow()
    platform.delete([trade, *of_alice(samples)], platform.twin)
    platform.assert_restores_twin()


def test_what_an_erasure_of_0_7_has_left_is_not_restored_and_is_erased_by_reconcile(platform, samples, fresh_settings):
    run_release(platform, fresh_settings, "adopt", "follow", "--once")
    assert run_release(platform, fresh_settings, "erase", "--user", ALICE, "--reason", "a request")["complete"]
    platform.site.ok("install")
    platform.delete(of_alice(samples), platform.twin)
    platform.assert_restores_twin()
    assert platform.site.tiering("erase", "--user", ALICE, "--verify").code == 3
    assert "is applied again to 8 rows" in platform.site.ok("reconcile").out
    platform.site.ok("erase", "--user", ALICE, "--verify")
    platform.assert_restores_twin()
