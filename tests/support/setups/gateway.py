"""A gateway in front of a real server, and an untrimmed twin of the application's database on the same server."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pymongo
import yaml
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.errors import BulkWriteError, ConnectionFailure, OperationFailure

from tests.support.children import Child
from tests.support.wait import wait_until
from tiering.context import load_policies
from tiering.embedded.ports import choose_port, is_port_open
from tiering.settings import Settings
from tiering.stores.opening import open_stores
from tiering.tradingagents.gateway import api
from tiering.tradingagents.gateway.rebuild import RebuildOptions, RebuildResult
from tiering.tradingagents.gateway.service import Gateway

POLICIES = Path(__file__).parents[3] / "deployments" / "policies.yaml"
NOW = datetime(2025, 1, 1, tzinfo=UTC)
"""The time of every trim. It is in the past, so recalled documents count as used until `trim` ages them."""
APP = "tradingagents"
TWIN = "twin"
STATE = "tiering_gateway"
BARS = "stock_daily_quotes"
NEWS = "stock_news"
POSTS = "social_media_messages"
REPORTS = "analysis_reports"
FAIL_POINTS = "--setParameter=enableTestCommands=1"

Db = Database[dict[str, Any]]
Call = Callable[[Db], Any]


def quiet(*_: object) -> None:
    """Discard a report."""


def serve(_line: object, settings: Settings) -> None:
    Gateway(quiet, settings=settings).run(threading.Event())


def outcome(call: Call, database: Db) -> Any:
    """Return a call's result, or the server's error codes."""
    try:
        return call(database)
    except BulkWriteError as exc:
        return "refused", [(one["index"], one["code"]) for one in exc.details["writeErrors"]]
    except OperationFailure as exc:
        if "tiering gateway" in str(exc):
            raise
        return "refused", exc.code


def read_count(collection: Collection[Any], query: dict[str, Any]) -> int:
    """Count in a way that needs the documents themselves: no stub shows which fields they lack."""
    return collection.count_documents(query | {"no_such_field": {"$exists": False}})


def contents(database: Db) -> dict[str, list[bytes]]:
    raw = database.with_options(codec_options=CodecOptions(document_class=RawBSONDocument))
    return {name: sorted(bytes(one.raw) for one in raw[name].find()) for name in (BARS, NEWS, POSTS, REPORTS)}


@cache
def _shipped_policy() -> dict[str, Any]:
    return yaml.safe_load(POLICIES.read_text())


def _close(client: MongoClient[Any]) -> None:
    with pymongo.timeout(0.1):  # it would wait for a killed gateway, to end its sessions
        client.close()


class GatewayWithTwin(ExitStack):
    """`through` is the database by way of the gateway, `direct` the same without it, and `twin` is never trimmed."""

    def __init__(
        self,
        settings: Settings,
        url: SecretStr,
        directory: Path,
        *,
        has_shipped_units: bool = False,
        has_only_originals: bool = False,
    ) -> None:
        super().__init__()
        policy = deepcopy(_shipped_policy())
        del policy["regions"]
        if has_only_originals:
            datasets = {"originals": policy["datasets"]["originals"]}
            policy = {name: policy[name] for name in ("market_data", "hot_windows")} | {"datasets": datasets}
            settings = settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None})
        if not has_shipped_units:
            policy["datasets"]["originals"]["unit"] = "1y"  # fewer moves
        policy["hot_windows"][f"{APP}.{NEWS}"]["keep"] = 10
        reports = {"time": "created_at", "window": "1y", "series": "stock_symbol", "keep": 0}
        policy["hot_windows"][f"{APP}.{REPORTS}"] = reports | {"lookups": ["analysis_id", "task_id"]}
        (file := directory / "policies.yaml").write_text(yaml.safe_dump(policy, sort_keys=False))
        self.port = choose_port(set())
        changed = {"platform_url": url, "policies": file, "gateway_listen": f"127.0.0.1:{self.port}"}
        changed |= {"gateway_recall_documents": 0, "gateway_recall_seconds": 0}
        self.settings = settings.model_copy(update=changed)
        self.stores = self.enter_context(open_stores(self.settings, load_policies(file)))
        self.server = self.enter_context(MongoClient[dict[str, Any]](url.get_secret_value(), appname="tiering test"))
        self.direct, self.twin, self.stubs = self.server[APP], self.server[TWIN], self.server[STATE].stubs
        for name in (APP, TWIN, STATE):
            self.server.drop_database(name)
            self.callback(self.server.drop_database, name)
        self._running = self.enter_context(ExitStack())
        self.log: list[str] = []

    def start(self, *, is_killable: bool = False, waits: bool = True, **changed: Any) -> None:
        """Start the gateway in a thread, or in a process that `stop` kills."""
        self.stop()
        settings = self.settings.model_copy(update=changed)
        if is_killable:
            self.child = Child(serve, settings)
            self._running.callback(self.child.kill)
            is_alive = self.child.process.is_alive
        else:
            stop = threading.Event()
            thread = threading.Thread(target=Gateway(self.log.append, settings=settings).run, args=(stop,))
            thread.start()
            self._running.callback(thread.join)
            self._running.callback(stop.set)
            is_alive = thread.is_alive
        wait_until(lambda: not waits or is_port_open(self.port) or not is_alive(), "the gateway listens")
        assert is_alive()
        self.through = self.client()[APP]
        self._running.callback(_close, self.through.client)

    def stop(self) -> None:
        self._running.close()

    def client(self, **options: Any) -> MongoClient[dict[str, Any]]:
        """Connect as an application would: only the address differs."""
        login = urlsplit(self.settings.platform_url.get_secret_value())
        usual = {"username": login.username, "password": login.password, "retryReads": False, "connect": False}
        return MongoClient("127.0.0.1", self.port, **(usual | options))

    def trim(self, *names: str, is_aging: bool = True) -> list[api.TrimResult]:
        """Trim, by default as if no recalled document had been used for years."""
        if is_aging:
            self.stubs.update_many({"state": "recalled"}, {"$set": {"used_at": NOW.replace(year=2000)}})
        is_first = not self.server[STATE].gateway.find_one({"scheduled.0": {"$exists": True}})
        return api.trim(
            self.stores,
            self.settings,
            [f"{APP}.{name}" for name in names],
            NOW,
            quiet,
            starts=is_first,
            is_unprotected=True,
        )

    def recall_all(self, **options: bool) -> list[api.RecallResult]:
        return api.recall_all(self.stores, self.settings, [], quiet, **options)

    def rebuild(self, **options: Any) -> list[RebuildResult]:
        return api.rebuild(self.stores, self.settings, [], RebuildOptions(**options), datetime.now(UTC), quiet)

    def reconnect(self) -> None:
        """Replace `through`. The gateway checks the stubs for a new connection, so nothing waits for its poll."""
        _close(self.through.client)
        self.through = self.client(heartbeatFrequencyMS=500)[APP]
        self._running.callback(_close, self.through.client)

        def responds() -> bool:
            with suppress(ConnectionFailure):
                return bool(self.through.command("ping"))
            return False

        wait_until(responds, "the gateway answers")

    def trimmed(self) -> int:
        """Count the documents that are trimmed now."""
        return sum(stub["count"] for stub in self.stubs.find({"state": "trimmed"}, ["count"]))

    def same(self, call: Call) -> int:
        """Assert that a call gives what it gives on the twin; return how many documents it recalled."""
        before = self.trimmed()
        ours = outcome(call, self.through)
        expected = outcome(call, self.twin)
        assert ours == expected, f"{str(ours)[:1000]} instead of {str(expected)[:1000]}"
        return before - self.trimmed()

    def count_examined(self, work: Callable[[], object]) -> Counter[str]:
        """Count the documents that the server examines during some work, by collection."""
        databases = (self.direct, self.server[STATE])
        counts = Counter[str]()
        for database in databases:
            database.create_collection("system.profile", capped=True, size=64 << 20)
            database.command("profile", 2)
        work()
        for database in databases:
            database.command("profile", 0)
            for entry in database.system.profile.find():
                counts[entry["ns"].partition(".")[2]] += entry.get("docsExamined", 0)
            database.system.profile.drop()
        return counts

    @contextmanager
    def hanging(self, fail_point: str, skip: int = 0) -> Iterator[Callable[[], object]]:
        """Make the server's operations hang at a fail point. Yields a function that waits until one does."""
        command = self.server.admin.command
        count = command("configureFailPoint", fail_point, mode={"skip": skip})["count"]
        try:
            yield lambda: command("waitForFailPoint", fail_point, timesEntered=count + 1, maxTimeMS=600_000)
        finally:
            command("configureFailPoint", fail_point, mode="off")
