"""The benchmarks' environment: a private stack, databases with a known number of bars, and child processes."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from psycopg2 import sql
from pydantic import SecretStr
from pymongo import MongoClient

from benchmarks.moves import bars
from benchmarks.world import DATASET, NOW, PROJECT, YEAR, begin, carry_out, opened
from tiering.embedded import Stack
from tiering.lifecycle import install
from tiering.model import Dataset, Transition, Unit
from tiering.policy.spans import unit_bounds
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import identifier

BIG = "bench_big"
"""The database with all the bench's rows in one warm unit."""

AS_USERS_RUN_THEM = ("move", "documents", "load_csv", "adopt", "tier")
VARIABLES = {"ARROW_DEFAULT_MEMORY_POOL": "system", "MALLOC_ARENA_MAX": "2"}
"""As flow runs and commands have them."""

OLD = bars.day("2020-01-02")
"""Old enough to be due for the lake, young enough to be kept."""


@dataclass(frozen=True)
class BenchmarkContext:
    """Where to measure and how much.

    Attributes:
        stack: the servers that the group requested, used by it alone.
        directory: for files; on the same disk as the stack.
        rows: bars in the big unit.
        is_full: measure at full size.
        say: receives progress messages.
    """

    stack: Stack
    directory: Path
    rows: int
    seed: int
    is_full: bool
    say: Callable[[str], None]
    _warm: dict[str, str] = field(default_factory=dict)

    def size[Size](self, small: Size, full: Size) -> Size:
        """Choose by the size of this run."""
        return full if self.is_full else small

    @property
    def repeats(self) -> int:
        """Pairs that count; a round to warm up may come before them."""
        return self.size(1, 3)

    @property
    def pairs(self) -> int:
        """The number of pairs for a close comparison: five at full size, where others have three."""
        return 2 * self.repeats - 1

    def place(self, name: str) -> Settings:
        """The settings of a database, and of a bucket and a MongoDB database of the same name."""
        url = SecretStr(self.stack.postgres.url(name))
        bucket = f"{name.replace('_', '-')}-lake"
        shared = self.stack.settings()
        mongo = shared.hot_mongo_url and SecretStr(self.stack.mongo.url(name))
        own = {"hot_pg_url": url, "warm_pg_url": url, "hot_mongo_url": mongo, "warm_mongo_url": mongo}
        buckets = {"lake_bucket": bucket, "backup_bucket": f"{bucket}-backup"}
        return shared.model_copy(update=own | buckets | {"scratch_dir": self.directory})

    def create(self, name: str, template: str | None = None) -> Settings:
        """Make a database (empty, or a file copy of another) and an empty bucket."""
        statement = sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name))
        if template:
            statement += sql.SQL(" TEMPLATE {} STRATEGY file_copy").format(sql.Identifier(template))
        self.admin(statement)
        if template:  # the new bucket has not received the template's high-water marks
            truncate = "TRUNCATE tiering.mark_confirmed; EXCEPTION WHEN undefined_table THEN NULL"  # in a release
            self.admin(f"DO $$ BEGIN {truncate}; END $$", name)
        settings = self.place(name)
        for bucket in (settings.lake_bucket, settings.backup_bucket):
            self.stack.s3.client().create_bucket(Bucket=bucket)
        if template:
            with suppress(ModuleNotFoundError):  # in a release
                from tiering.stores.owner.guard import open_ownership
                from tiering.stores.owner.take_over import take_over

                with open_ownership(settings) as ownership:
                    take_over(ownership, "bench", needs_every_store=False)
        return settings

    def drop(self, name: str) -> None:
        """Remove a database and its bucket with everything in it."""
        self.admin(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))
        for bucket in (self.place(name).lake_bucket, self.place(name).backup_bucket):
            self.stack.s3.client().delete_bucket(Bucket=bucket)
        if url := self.place(name).hot_mongo_url:
            with MongoClient[dict[str, Any]](url.get_secret_value()) as client:
                client.drop_database(name)

    def admin(self, statement: str | sql.Composable, database: str = "postgres") -> None:
        """Run one statement outside any transaction."""
        with self.stack.postgres.connect(database) as connection, connection.cursor() as cursor:
            cursor.execute(statement)

    def settle(self) -> None:
        """Write out what earlier work left dirty, so that the next measurement does not pay for it."""
        self.admin("CHECKPOINT")

    def big(self) -> str:
        """Make BIG, once; return the unit's table."""
        return self.warm_database(BIG, self.rows)

    def warm_database(self, name: str, rows: int) -> str:
        """Make a database with one warm unit of that many bars, once; return the unit's table."""
        if name in self._warm:
            return self._warm[name]
        began = time.monotonic()
        settings = self.create(name)
        with opened(settings, YEAR) as (stores, dataset):
            lay_out(stores, dataset)
            unit = Unit(DATASET, *unit_bounds(OLD, YEAR))
            fill(stores, dataset, unit, bars.sessions(OLD, rows, self.seed))
            carry_out(stores, begin(stores, dataset, Transition.HOT_TO_WARM))
            (table,) = [record.location for record in stores.ledger.units(DATASET)]
        # Hint bits and the visibility map are written once, here, and not by whoever reads first.
        self.admin(sql.SQL("VACUUM (ANALYZE, FREEZE) {}").format(identifier(table)), name)
        self.settle()
        self._warm[name] = table
        self.say(f"{rows:,} bars in one warm unit after {time.monotonic() - began:.0f} s")
        return table

    def child(
        self, job: str, variables: Mapping[str, str] | None = None, project: Path = PROJECT, **arguments: Any
    ) -> dict[str, Any]:
        """Run one job of `child.py` in a process of its own; return what it measured, and the process's seconds."""
        began = time.monotonic()
        variables = {**(VARIABLES if job in AS_USERS_RUN_THEM else {}), **(variables or {})}
        done = subprocess.run(
            [sys.executable, "-m", "benchmarks.child", job],
            # Connection strings hold passwords: they go by stdin, which nobody else can read.
            input=json.dumps(arguments),
            stdout=subprocess.PIPE,
            text=True,
            cwd=project,
            env={**os.environ, "GX_ANALYTICS_ENABLED": "false", **variables},
            check=False,
        )
        if done.returncode != 0:
            raise RuntimeError(f"bench child {job} ended with {done.returncode}; its error is above")
        found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
        return found | {"process_seconds": time.monotonic() - began}


def peak_mb(pid: int | None) -> float:
    """The peak resident memory of a process."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1024 / 1e6


def as_values(settings: Settings) -> dict[str, str]:
    """Write settings as plain values for a child's stdin."""
    values = settings.model_dump(exclude_none=True)
    return {k: v.get_secret_value() if isinstance(v, SecretStr) else str(v) for k, v in values.items()}


def libpq_environment(url: str) -> dict[str, str]:
    """Write a URL as the variables that psql and every other libpq reads."""
    parts = urlsplit(url)
    return {
        "PGHOST": parts.hostname or "",
        "PGPORT": str(parts.port),
        "PGUSER": parts.username or "",
        "PGPASSWORD": parts.password or "",
        "PGDATABASE": parts.path.lstrip("/"),
    }


def lay_out(stores: Stores, dataset: Dataset) -> None:
    """Create the tables, and bars of today."""
    install.install_tables(stores)
    install.install_dataset(stores, dataset)
    reach(stores, dataset, NOW)


def reach(stores: Stores, dataset: Dataset, now: datetime) -> None:
    """Load one minute of now. The releases that are compared count ages from the newest row."""
    install.prepare_units(stores, dataset, now)
    with stores.hot.transaction("load", "today") as connection:
        bars.load(connection, f"hot.{DATASET}", bars.Walk(0).chunk(now, 1))


def fill(stores: Stores, dataset: Dataset, unit: Unit, chunks: Iterable[Any]) -> int:
    """Create a unit's hot partition and load it."""
    install.create_units(stores, dataset, [(unit.begin, unit.end)])
    with stores.hot.transaction("load", str(unit)) as connection:
        return sum(bars.load(connection, f"hot.{DATASET}", chunk) for chunk in chunks)
