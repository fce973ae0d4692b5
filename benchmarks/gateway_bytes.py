"""The platform's bars, and the bytes that they take in every store before and after tiering."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from pymongo import IndexModel, MongoClient

from benchmarks.world import OWNER, carry_out
from tests.support.setups.gateway import BARS, NOW, STATE, Db, GatewayWithTwin
from tests.tradingagents.gateway.shapes import UNIQUE, symbol_of
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.maintenance.compact import compact_dataset
from tiering.lifecycle.plan.moves import plan_moves
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import fetch

DAYS = [f"{day:%F}" for back in range(3653, 0, -1) if (day := NOW - timedelta(days=back)).weekday() < 5]
DATASETS = ("originals", "index_bars")
_TABLE_BYTES = """SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class
                  WHERE relkind = 'r' AND starts_with(relname, %s)"""


def fill_bars(database: Db, shares: int, chance: random.Random) -> int:
    """Insert ten years of bars, and count them. The platform's indexes are built afterwards, which makes them small."""
    for share in range(shares):
        database[BARS].insert_many(_walk_bars(share, chance))
    keys: list[Any] = ["symbol", [("trade_date", -1)], [("symbol", 1), ("trade_date", -1)]]
    database[BARS].create_indexes([IndexModel(list(UNIQUE[BARS]), unique=True), *map(IndexModel, keys)])
    return shares * len(DAYS)


def _walk_bars(share: int, chance: random.Random) -> Iterator[dict[str, Any]]:
    """Yield a random walk with the platform's fields, whose volume and amount fit its prices."""
    symbol = symbol_of(share)
    close = round(chance.uniform(5, 60), 2)
    names = {"symbol": symbol, "code": symbol, "full_symbol": f"{symbol}.SH", "market": "CN"}
    for number, day in enumerate(DAYS):
        previous = close
        written = NOW + timedelta(seconds=10 * share, milliseconds=number // 4)
        first, close = (max(1.0, round(previous * chance.gauss(1, spread), 2)) for spread in (0.005, 0.02))
        high = round(max(first, close) * chance.uniform(1, 1.02), 2)
        low = round(min(first, close) * chance.uniform(0.98, 1), 2)
        volume = round(chance.lognormvariate(16, 0.6), 0)
        bar: dict[str, Any] = names | {"trade_date": day, "period": "daily", "data_source": "tushare"}
        bar |= {"created_at": written, "updated_at": written, "version": 1}
        bar |= {"open": first, "high": high, "low": low, "close": close, "pre_close": previous}
        bar |= {"volume": volume, "amount": round(volume * chance.uniform(low, high), 0)}
        yield bar | {"change": round(close - previous, 4), "pct_chg": round(100 * (close / previous - 1), 4)}


def settle_datasets(stores: Stores, at: datetime) -> None:
    """Run the policy's moves that are due at a time, the lake's compaction, and a sweep without an undo window."""
    for name in DATASETS:
        dataset = lifecycle.require_dataset(stores, name)
        while (plan := plan_moves(dataset, lifecycle.survey_dataset(stores, dataset)[0], at, at)).moves:
            carry_out(stores, lifecycle.begin_moves(stores, plan), at)
        compact_dataset(stores, dataset, OWNER)
    policies = replace(
        stores.policies, undo_window=Span(), grace=Span(), restore_window=Span(), backup_window=timedelta()
    )
    run_sweep(replace(stores, policies=policies), datetime.now(UTC), OWNER)


def return_disk_space(world: GatewayWithTwin) -> None:
    """Run the commands of docs/tradingagents/adopting.md#disk-space."""
    options = {"freeSpaceTargetMB": 1} if world.server.server_info()["versionArray"][0] >= 8 else {}
    for collection in (world.direct[BARS], world.stubs):
        world.server.admin.command("fsync")
        collection.database.command("compact", collection.name, **options)
        collection.database.command("reIndex", collection.name)


def mongo_mb(database: Db) -> float:
    """Return the size of a database's files, with their free space."""
    database.client.admin.command("fsync")
    return float(database.command("dbStats")["totalSize"]) / 1e6


def stores_mb(world: GatewayWithTwin) -> dict[str, float]:
    """Return the size of all stores by part, without WAL, journals and the catalog of an empty PostgreSQL database."""
    sizes = {"MongoDB": mongo_mb(world.direct), "stubs": mongo_mb(world.server[STATE])}
    objects = list(world.stores.objects.list(""))
    with world.stores.warm.transaction("measure", "the database") as connection:
        ((rest,),) = fetch(connection, "SELECT pg_database_size(current_database()) - pg_database_size('template1')")
        rest += sum(stat.size for stat in objects)
        for name in DATASETS:
            ((in_tables,),) = fetch(connection, _TABLE_BYTES, (name,))
            in_lake = sum(stat.size for stat in objects if name in stat.key and stat.key.endswith(".parquet"))
            sizes |= {f"{name} in PostgreSQL": in_tables / 1e6, f"{name} in the lake": in_lake / 1e6}
            rest -= in_tables + in_lake
    with MongoClient[dict[str, Any]](world.settings.hot_mongo_url.get_secret_value()) as client:
        return sizes | {"ledger, metadata and empty datasets": rest / 1e6 + mongo_mb(client.get_default_database())}
