"""Documents that are modelled on TradingAgents-CN 3.0 or generated at random, and the commands that follow them.

Each generated document comes with its time and its owner, so a test knows the expected result without Tiering's code.
"""

from __future__ import annotations

import random
import uuid
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

from bson import Int64, ObjectId
from pydantic import SecretStr
from pymongo import MongoClient

from tests.support.move_units import cool
from tests.support.setups.few_datasets import shipped_policy_with
from tests.support.setups.installation import Installation
from tests.tradingagents.originals.contents import contents
from tiering.context import open_current_stores

DATABASE = "tradingagents"
TWIN = "twin"
TASKS = "unified_analysis_tasks"
FUND_BARS = "etf_daily_quotes"
TRADES = "position_changes"
MEMORIES = "mem0_memories_bge"
SECRET = "sk-of-a-test"
BEGIN = datetime(2025, 3, 20, 2, tzinfo=UTC)
SHANGHAI = timezone(timedelta(hours=8))
ALICE, BOB = (ObjectId(f"67d0a1b2c3d4e5f60718293{digit}") for digit in "ab")
POLICY = shipped_policy_with(
    *("market_bars", "index_bars", "financial_statements", "originals", "news", "social_posts", "analysis_sessions"),
    *("research_reports", "user_activity", "audit_log", "user_configurations", "positions", "alert_triggers"),
)


@dataclass(frozen=True)
class Sample:
    """A document. `at` is None if its collection has no time, and `owner` if it is about nobody."""

    collection: str
    document: dict[str, Any]
    at: datetime | None = None
    owner: ObjectId | None = None
    is_encrypted: bool = False


def new_id(at: datetime, dice: random.Random) -> ObjectId:
    return ObjectId(int(at.timestamp()).to_bytes(4) + dice.randbytes(8))


def accounts() -> list[Sample]:
    names = {ALICE: "alice", BOB: "bob"}
    fields = {"hashed_password": SECRET, "is_active": True, "created_at": BEGIN, "updated_at": BEGIN}
    return [Sample("users", {"_id": user, "username": name} | fields, None, user) for user, name in names.items()]


def task(user: ObjectId, at: datetime, dice: random.Random, size: int = 40) -> Sample:
    """Return a task: its `_id` and its times are text, and its updates leave no timestamp."""
    document = {
        "_id": str(new_id(at, dice)),
        "task_id": str(uuid.UUID(int=dice.getrandbits(128))),
        "user_id": user,
        "task_type": "stock_analysis",
        "task_params": {"symbol": "600519", "market_type": "cn"},
        "status": "completed",
        "progress": 100,
        "result": {"summary": dice.randbytes(size // 2).hex()},
        "created_at": at.astimezone(SHANGHAI).isoformat(),
        "completed_at": (at + timedelta(minutes=9)).astimezone(SHANGHAI).isoformat(),
        "tokens_used": 1200,
    }
    return Sample(TASKS, document, at, user)


def version_3_samples(dice: random.Random) -> list[Sample]:
    """Return a small database in two calendar quarters."""
    samples = accounts()
    for number in range(8):
        user = (ALICE, BOB)[number % 2]
        at = BEGIN + timedelta(days=3 * number)
        day = at.replace(hour=0)
        samples.append(analysis := task(user, at, dice))
        task_id = analysis.document["task_id"]
        code, vendor = (("510300", "tushare"), ("159915", "akshare"))[number % 2]
        bar = {"symbol": code, "code": code, "trade_date": f"{day:%Y-%m-%d}", "data_source": vendor}
        bar |= {"open": 4.0, "high": 4.2, "low": 3.9, "close": 4.1, "volume": 5000.0, "amount": 2_025_000.0}
        report = {"analysis_id": f"r{number}", "task_id": task_id, "user_id": str(user), "stock_symbol": "600519"}
        trade = {"user_id": str(user), "code": "600519", "change_type": "buy", "quantity_change": 100 + number}
        trade |= {"trade_price": 1500.5, "trade_time": at - timedelta(days=1), "created_at": at}
        dated = {
            FUND_BARS: (bar | {"updated_at": BEGIN + timedelta(days=500)}, day, None),
            "analysis_reports": (report | {"created_at": at}, at, user),
            TRADES: (trade, at, user),
            "assistant_thread_messages": ({"user_id": str(user), "content": "你好", "created_at": at}, at, user),
            "agent_execution_traces": ({"task_id": task_id, "started_at": at}, at, None),
            "agent_specs": ({"spec_id": f"s{number}", "owner_user_id": str(user)}, None, user),
        }
        samples += [Sample(name, {"_id": new_id(at, dice)} | row[0], *row[1:]) for name, row in dated.items()]
        memory = {
            "embedding": [dice.random() for _ in range(8)],
            "payload": {"user_id": str(user), "data": "likes tea"},
        }
        samples.append(Sample(MEMORIES, {"_id": str(uuid.UUID(int=dice.getrandbits(128)))} | memory, None, user))
    channel = {"_id": new_id(BEGIN, dice), "user_id": str(BOB), "webhook_url": SECRET, "created_at": BEGIN}
    return [*samples, Sample("notification_channels", channel, BEGIN, BOB, is_encrypted=True)]


TIME_FORMATS = (
    lambda at: at,
    lambda at: at.astimezone(SHANGHAI).isoformat(),
    lambda at: f"{at:%Y-%m-%dT%H:%M:%SZ}",
    lambda at: f"{at:%Y-%m-%d %H:%M:%S}",
    lambda at: int(at.timestamp()),
    lambda at: Int64(at.timestamp() * 1000),
    lambda at: at.timestamp(),
    None,
)
OWNER_FORMS = (
    lambda user: {"created_by": user},
    lambda user: {"account": str(user)},
    lambda user: {"meta": {"who": {"ref": user}}},
    lambda user: {"members": [{"id": str(user), "role": "admin"}]},
    lambda user: {"session": f"chat_{user}:1"},
    lambda user: {"scores": {str(user): 1}},
    lambda user: {"ownerId": str(user)},
    lambda user: {"user_id": {ALICE: "alice", BOB: "bob"}[user]},
)


def random_samples(dice: random.Random) -> list[Sample]:
    """Return one collection for each time format, with a random name, time field, kind of `_id` and owner field."""
    samples = accounts()
    id_forms = (lambda n: new_id(BEGIN, dice), lambda n: f"{dice.getrandbits(64):x}", lambda n: n, lambda n: f"k{n}")
    for write_time, write_owner in zip(TIME_FORMATS, dice.sample(OWNER_FORMS, len(OWNER_FORMS)), strict=True):
        name = f"{dice.choice(['notes', 'alerts', 'runs'])}_{dice.randrange(10**6)}"
        *parents, field = dice.choice(["created_at", "eventTime", "ts", "info.logged_at", "a.b.timestamp"]).split(".")
        write_id = dice.choice(id_forms)
        for number in range(dice.randrange(4, 10)):
            user = (ALICE, BOB)[number % 2]
            at = BEGIN + timedelta(seconds=dice.randrange(30 * 86_400)) if write_time else None
            time = {field: write_time(at)} if write_time else {}
            for parent in reversed(parents):
                time = {parent: time}
            secret = {"api_key": SECRET} if dice.random() < 0.2 else {}
            document = {"_id": write_id(number), "number": number} | time | write_owner(user) | secret
            samples.append(Sample(name, document, at, user, is_encrypted=bool(secret)))
    return samples


class FollowedPlatform:
    """An installation that follows one MongoDB server. A twin database on a spare server gets the same changes."""

    def __init__(self, site: Installation, url: SecretStr, spare_url: SecretStr) -> None:
        self.site = site
        self.server = MongoClient(url.get_secret_value(), tz_aware=True)
        self.spare = MongoClient(spare_url.get_secret_value(), tz_aware=True)
        self.live = self.server[DATABASE]
        self.twin = self.spare[TWIN]
        (site.directory / "spare.env").write_text(f"MONGODB_CONNECTION_STRING={spare_url.get_secret_value()}\n")
        self.set_rules("")

    def close(self) -> None:
        for client in (self.server, self.spare):
            for name in set(client.list_database_names()) - {"admin", "config", "local"}:
                client.drop_database(name)
            client.close()

    def set_rules(self, text: str) -> None:
        """Put text in front of the policy."""
        (self.site.directory / "deployments" / "policies.yaml").write_text(f"{text}\n{POLICY}")

    def insert(self, samples: list[Sample]) -> None:
        for database in (self.live, self.twin):
            for sample in samples:
                database[sample.collection].insert_one(sample.document)

    def delete(self, samples: list[Sample], *databases: Any) -> None:
        for database in databases:
            for sample in samples:
                assert database[sample.collection].delete_one({"_id": sample.document["_id"]}).deleted_count

    def follow(self) -> dict[str, Any]:
        return self.site.ok("adopt", "follow", "--once", "--json").json

    def query(self, statement: str) -> list[dict[str, Any]]:
        result = self.site.ok("query", statement, "--json").json
        return [dict(zip(result["columns"], row, strict=True)) for row in result["rows"]]

    def now(self) -> datetime:
        return self.site.sql("SELECT clock_timestamp()")[0][0]

    @contextmanager
    def stores(self):
        with self.site.entered(), open_current_stores() as stores:
            yield stores

    def cool(self) -> None:
        with self.stores() as stores:
            cool(stores)

    def erase(self, user: object, *options: str):
        return self.site.tiering("erase", "--user", user, "--reason", "a request", "--json", *options)

    def assert_restores_twin(self, *options: object) -> None:
        """Restore into the spare server, and compare every collection with the twin's, byte for byte."""
        for name in (DATABASE, "tiering_recovery"):
            self.spare.drop_database(name)
        self.site.ok("adopt", "restore", "spare.env", *options)
        restored, twin = (
            {name.partition(".")[2]: value for name, value in contents(self.spare, database).items()}
            for database in (DATABASE, TWIN)
        )
        differing = sorted(name for name in {*restored, *twin} if restored.get(name) != twin.get(name))
        assert not differing, f"the restore differs from the twin in {differing}"
