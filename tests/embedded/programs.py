"""Simulated applications: they read `.env` once and keep using every store, over old and new connections."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.support.setups.access_client import client
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import SESSION
from tiering.embedded import SERVICES
from tiering.embedded.state import StackState
from tiering.settings import Settings, load_settings
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres, fetch

QUIET_POLLS = 20


class StoreClients:
    """Counts the operations on each store, and records failures other than a briefly unavailable server."""

    def __init__(self, state: StackState) -> None:
        self._state = state
        self._is_awaited = False
        self.done: Counter[str] = Counter()
        self.failed: list[BaseException] = []
        self.stop = threading.Event()

    def require_progress(self) -> None:
        """Wait for two more operations on every store, and check that nothing has failed."""
        before = self.done.copy()
        self._is_awaited = True
        wait_until(lambda: self.failed or all(self.done[name] > before[name] + 1 for name in before), "all stores")
        self._is_awaited = False
        assert not self.failed, self.failed

    def pause(self) -> None:
        """Wait between two operations: briefly during a rotation, and otherwise longer, because logins are costly."""
        for _ in range(QUIET_POLLS):
            if self.stop.wait(0.1) or self._is_awaited or any(map(self._state.former_secret, SERVICES)):
                return

    def repeat(self, name: str, work: Callable[[], object]) -> None:
        while not self.stop.is_set():
            try:
                work()
                self.done[name] += 1
                self.pause()
            except errors.TransientError:
                self.stop.wait(0.2)
            except Exception as exc:
                self.failed.append(exc)
                return

    async def use_cache(self, settings: Settings) -> None:
        async with client(settings) as access:
            while not self.stop.is_set():
                assert await access.put(SESSION.key("s1"), self.done["cache"])
                assert await access.get(SESSION.key("s1")) == self.done["cache"]
                self.done["cache"] += 1
                await asyncio.to_thread(self.pause)


@contextmanager
def running_programs(env_file: Path) -> Iterator[StoreClients]:
    """Start them all."""
    settings = load_settings(env_file)
    programs = StoreClients(StackState(env_file.with_name(".stack")))
    assert settings.hot_mongo_url
    hot = Postgres(settings.hot_pg_url, "hot")
    documents = MongoDatabase(settings.hot_mongo_url, "hot")
    keys = settings.s3_access_key, settings.s3_secret_key
    files = S3Objects(settings.s3_url, settings.files_bucket, *keys, settings.s3_region)

    def query(database: Postgres) -> None:
        with database.transaction("query", "it") as connection:
            assert fetch(connection, "SELECT 1") == [(1,)]

    def ask_newly_opened() -> None:
        with closing(Postgres(settings.hot_pg_url, "hot")) as database:
            query(database)

    def ping_newly_opened() -> None:
        assert settings.hot_mongo_url
        with closing(MongoDatabase(settings.hot_mongo_url, "hot")) as opened:
            opened.collections()

    work: dict[str, Callable[[], object]] = {
        "PostgreSQL": lambda: query(hot),
        "PostgreSQL, newly opened": ask_newly_opened,
        "MongoDB": documents.collections,
        "MongoDB, newly opened": ping_newly_opened,
        "S3": lambda: list(files.list("")),
        "cache": lambda: asyncio.run(programs.use_cache(settings)),
    }
    threads = [threading.Thread(target=programs.repeat, args=one) for one in work.items()]
    for thread in threads:
        thread.start()
    try:
        wait_until(lambda: programs.failed or len(programs.done) == len(work), "all programs to begin")
        yield programs
    finally:
        programs.stop.set()
        for thread in threads:
            thread.join()
        hot.close()
        documents.close()
