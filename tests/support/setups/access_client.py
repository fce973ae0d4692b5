"""Helpers of the access tests: installed databases, a private Redis for failure tests, and a client."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from pydantic import SecretStr
from redis import Redis
from redis.exceptions import RedisError

from tests.support.setups.table_dataset import POLICIES, InstalledTable, open_world
from tests.support.wait import eventually, finish, wait_until
from tiering.access import PREFS, SESSION, Access, Budgets, open_access
from tiering.embedded.binaries import find_redis_server
from tiering.policy.parser import parse_policies
from tiering.settings import Settings

EASY = Budgets(hot=5.0, warm=10.0, cold=60.0, write=10.0)
"""Generous budgets for tests that are not about latency, since the machine may be busy."""

TODAY = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)


@contextmanager
def installed(settings: Settings, journal: Path, redis: SecretStr | None) -> Iterator[tuple[InstalledTable, Settings]]:
    """Install the tables; return the settings with a cache and a journal."""
    with open_world(settings) as world:
        yield world, settings.model_copy(update={"redis_url": redis, "journal_dir": journal, "policies": POLICIES})


@asynccontextmanager
async def client(settings: Settings, budgets: Budgets = EASY, drain: float = 30.0) -> AsyncIterator[Access]:
    """Open the client, with generous budgets by default."""
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    async with open_access(settings, policies=policies, budgets=budgets, drain_seconds=drain) as access:
        await eventually(lambda: access.trust.epoch > 0 or settings.warm_pg_url is None)
        yield access


async def until_values_are_taken(access: Access) -> None:
    """Wait until the newly started cache servers accept values."""
    for server in await access.cache.masters(10):
        await server.wait_until_storing(10)


def run(work: Awaitable[Any]) -> Any:
    """Run a coroutine, and fail if it hangs."""
    return asyncio.run(finish(work))


def bar(symbol: str, minute: int, close: str = "10.5", source: str = "test", **more: Any) -> dict[str, Any]:
    """A bar of the current hour, as an application would write it."""
    from decimal import Decimal

    at = TODAY - timedelta(hours=1) + timedelta(minutes=minute)
    price = Decimal(close)
    row = {"symbol": symbol, "market": "CN", "timeframe": "1m", "ts": at, "open": price, "high": price, "low": price}
    return {**row, "close": price, "volume": 100 + minute, "amount": price * 100, "source": source, **more}


class OneRedis:
    """A standalone redis-server with AOF that can be paused, killed and restarted."""

    def __init__(self, directory: Path, *options: str | Path, program: str = "") -> None:
        self._directory = directory
        self._options = options
        self._program = program or find_redis_server()
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port = free.getsockname()[1]
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> SecretStr:
        return SecretStr(f"redis://127.0.0.1:{self.port}/0")

    def start(self) -> None:
        command = [self._program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir",
                   str(self._directory), "--appendonly", "yes", "--appendfsync", "everysec", "--save", ""]  # fmt: skip
        self.process = subprocess.Popen(
            [*command, *self._options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        wait_until(self.is_up, "redis")

    def is_up(self) -> bool:
        try:
            with Redis(port=self.port, socket_timeout=1) as connection:
                return bool(connection.ping())
        except RedisError:
            return False

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def forget(self) -> None:
        """Delete its data on disk."""
        shutil.rmtree(self._directory / "appendonlydir")


@contextmanager
def one_redis(*options: str | Path, program: str = "") -> Iterator[OneRedis]:
    """Start a private Redis for one test."""
    with tempfile.TemporaryDirectory(prefix="tiering-redis-") as directory:
        redis = OneRedis(Path(directory), *options, program=program)
        redis.start()
        try:
            yield redis
        finally:
            redis.kill()


def configuration(user: str, **settings: Any) -> dict[str, Any]:
    return {"user_id": user, "settings": settings, "updated_at": datetime.now(UTC)}


def client_environment(settings: Settings) -> dict[str, str]:
    """Return the environment in which another process opens a client with these settings."""
    environment = dict(os.environ)
    for name in settings.model_fields_set:
        if (value := getattr(settings, name)) is not None:
            text = value.get_secret_value() if isinstance(value, SecretStr) else str(value)
            environment[f"TIERING_{name.upper()}"] = text
    return environment


async def assert_caches(access):
    await access.put(SESSION.key("rented"), "token")
    assert await access.get(SESSION.key("rented")) == "token"
    await until_values_are_taken(access)
    await access.write("user_configurations", [configuration("rented", v=1)])
    while (answer := await access.look(PREFS.key("rented"))).source != "cache":
        await asyncio.sleep(0.05)
    assert answer.value == {"v": 1}


def cached(access, key):
    """Read a key until it is served from the cache; a new Redis accepts no values for some seconds."""
    wait_until(lambda: access.look(key, budget=30).source != "database", f"{key} to be cached")
    return access.look(key, budget=30).value
