"""An installation with one dataset, an open client, and the plain drivers with which the twin is read."""

from __future__ import annotations

import json
import re
import tempfile
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import asyncpg
from anyio.from_thread import start_blocking_portal
from pyiceberg.catalog.sql import SqlCatalog
from redis import Redis

from tests.suites.history.shared_world import SharedServerEnvironment
from tests.suites.history.world import EAST
from tests.support.servers.azurite import run_azurite
from tests.support.servers.prefect_server import OnDemandPrefectServer
from tests.support.setups.access_client import OneRedis, until_values_are_taken
from tiering.access import Budgets, open_access
from tiering.embedded import Stack

DUE_AFTER_DAYS = {"hot-to-warm": 1, "merge": 1, "compress": 2, "warm-to-cold": 3}
POLICY = """
market_data: {hot_to_warm: 1d, compression: 2d, warm_to_cold: 3d, retention: 100y}
sweep: {undo_window: 1d, grace: 0h}
datasets:
"""
SETTINGS = {
    "DateStyle": "German, DMY",
    "IntervalStyle": "sql_standard",
    "TimeZone": "Asia/Kathmandu",
    "timezone_abbreviations": "Australia",
    "extra_float_digits": "-5",
    "bytea_output": "escape",
    "array_nulls": "off",
    "xmloption": "document",
    "standard_conforming_strings": "off",
    "backslash_quote": "off",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
    "search_path": "",
    "default_transaction_isolation": "serializable",
    "client_encoding": "LATIN1",
}
"""What an owner may have set on a database. None of it may change an answer."""

PATIENT = Budgets(hot=120.0, warm=120.0, cold=120.0, write=120.0)


@dataclass(frozen=True)
class Servers:
    stack: Stack
    redis: OneRedis
    prefect: OnDemandPrefectServer


class TwinEnvironment(SharedServerEnvironment):
    """Attributes:
    access: the client. Run its methods, and those of the connections, with `call`.
    postgres: an asyncpg connection to the `hot` and to the `warm` database.
    """

    def __init__(self, directory, servers, databases, *, lake="s3"):
        super().__init__(directory, servers.stack, is_one_database=databases == 1)
        self.lake = lake
        self.prefect = servers.prefect
        self._redis_url = servers.redis.url.get_secret_value()
        self._open = ExitStack()
        self._azurite = self._open.enter_context(run_azurite()) if lake == "azure" else None
        self._redis = self._open.enter_context(Redis.from_url(self._redis_url))
        self._loop = self._open.enter_context(start_blocking_portal())
        self._connections = self._open.enter_context(ExitStack())
        self.postgres = {}
        self._time_settings = []

    def open(self):
        for database in self.databases.values():
            self._administer("CREATE DATABASE {} STRATEGY file_copy", database)
        self.site = self._open_region(EAST)
        self.clear_cache()
        self._connect_twin()

    def _connect_twin(self):
        self.postgres = {}
        for side in self.databases:
            self.postgres[side] = self.call(_connect, self.site.setting(f"{side}_pg_url"))
            self._connections.callback(self.call, self.postgres[side].close)
        self.postgres.setdefault("warm", self.postgres["hot"])

    def alter_databases(self, names):
        """Apply some of SETTINGS to all later sessions. The twin's are open already, and keep the defaults."""
        for database in self.databases.values():
            for name in names:
                self._administer(f"ALTER DATABASE {{}} SET {name} = '{SETTINGS[name]}'", database)
        self._time_settings = [name for name in names if name in ("TimeZone", "DateStyle")]

    @contextmanager
    def database_times(self):
        """Let the twin use the database's time zone and date style in the block, as Tiering does for a user's SQL."""
        for name in self._time_settings:
            self.execute(f"SET {name} = '{SETTINGS[name]}'")
        try:
            yield
        finally:
            for name in self._time_settings:
                self.execute(f"RESET {name}")

    def write_settings(self, region, settings):
        more = {"redis_url": self._redis_url, "journal_dir": self.directory / "journal"}
        if self.lake != "s3":
            settings = {name: value for name, value in settings.items() if not re.search("^s3_|_bucket$|^backup", name)}
        if self._azurite:
            more |= {"lake": self._azurite.address("lake/twin"), "azure_connection_string": self._azurite.login}
        elif self.lake == "directory":
            more["lake"] = self.directory / "冷 lake"
        return super().write_settings(region, settings | more)

    def install(self, name, entry, at):
        """Install a dataset with this entry in the policy file, and open the client."""
        entry = {"class": "market_data", "unit": "1d"} | entry
        (self.directory / "policies.yaml").write_text(f"{POLICY}  {name}: {json.dumps(entry)}\n")
        self.site.ok("install", "--at", at)
        self._open_client()

    def _open_client(self):
        with self.site.entered():
            client = self._loop.wrap_async_context_manager(open_access(budgets=PATIENT))
            self.access = self._connections.enter_context(client)
        self.call(until_values_are_taken, self.access)

    def back_up_postgres(self):
        self._copy_databases("{}", "{}-backup")

    def restore_postgres(self, sides=None):
        self._copy_databases("{}-backup", "{}", sides)

    def _copy_databases(self, source, target, sides=None):
        """Nobody may be connected to a database that is copied."""
        has_lake_service = self.lake_service.counts is not None
        self._connections.close()
        self.disconnect()
        vars(self).pop("catalog", None)
        for database in map(self.databases.get, sides or self.databases):
            ending = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s"
            self.cluster.query(ending, database)
            self._copy_database(source.format(database), target.format(database))
        self._connect_twin()
        self._open_client()
        if has_lake_service:
            self.lake_service.start(self.site)

    def close(self):
        self._open.close()
        super().close()

    def call(self, function, /, *arguments, **options):
        """Run a function or a coroutine function in the client's event loop."""
        return self._loop.call(partial(function, *arguments, **options))

    def fetch(self, statement, *values, side="hot"):
        """Run one statement, and return its rows as dicts."""
        return [dict(row) for row in self.call(self.postgres[side].fetch, statement, *values)]

    def execute(self, statements, *values, side="hot"):
        """Run statements, and return the tag of the last one, such as `INSERT 0 2`."""
        return self.call(self.postgres[side].execute, statements, *values)

    def clear_cache(self):
        """Drop the cached values, as their TTL does. The client cannot know of a write with a plain driver."""
        if keys := [key for kind in ("row", "quote", "ohlcv", "news") for key in self._redis.keys(f"{kind}:*")]:
            self._redis.delete(*keys)

    @cached_property
    def catalog(self):
        """The Iceberg catalog, opened as docs/reference/queries.md#reading-the-lake shows."""
        url = self.site.setting("warm_pg_url").replace("postgresql://", "postgresql+psycopg2://")
        properties = {"uri": f"{url}{'&' if '?' in url else '?'}options=-csearch_path%3Dtiering", "s3.region": EAST}
        if self._azurite:
            properties["adls.connection-string"] = self._azurite.login
        elif self.lake == "directory":  # its path is not in LATIN1, which SETTINGS may have made this reader's encoding
            properties["uri"] += "&client_encoding=utf8"
        for name, setting in (
            ("endpoint", "url"),
            ("access-key-id", "access_key"),
            ("secret-access-key", "secret_key"),
        ):
            if self.lake == "s3":
                properties[f"s3.{name}"] = self.site.setting(f"s3_{setting}")
        catalog = SqlCatalog("tiering", **properties)
        self._connections.callback(catalog.engine.dispose)
        return catalog


@contextmanager
def open_world(servers, databases, *, lake="s3"):
    with (
        tempfile.TemporaryDirectory(prefix="tiering-twin-") as name,
        closing(TwinEnvironment(Path(name), servers, databases, lake=lake)) as world,
    ):
        world.open()
        yield world


async def _connect(url):
    connection = await asyncpg.connect(url, statement_cache_size=0, server_settings={"TimeZone": "UTC"})
    for kind in ("json", "jsonb"):
        await connection.set_type_codec(kind, schema="pg_catalog", encoder=str, decoder=json.loads)
    return connection
