"""Generate sample user data for `tiering seed`: user activity, an audit log, and tables of users' current state."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

import pyarrow as pa
from psycopg2 import sql

from tiering.model import Unit
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import column_list, execute
from tiering.tradingagents.seed.samples import user_name

ACTIONS = ("view_stock", "run_analysis", "add_favorite", "export_report", "search")
OPERATIONS = (
    ("user_login", "用户登录"),
    ("stock_analysis", "运行分析"),
    ("config_management", "修改配置"),
    ("data_export", "导出报告"),
)
ROWS_PER_USER = 3
MS = timedelta(milliseconds=1)


def activity(unit: Unit, now: datetime, users: int, seed: int) -> Iterator[pa.Table]:
    """Generate the sample rows of the table `user_activity` for one time range."""
    rows = []
    for rng, at, user in _row_inputs(unit, now, users, seed):
        action = rng.choice(ACTIONS)
        rows.append(
            {
                "user_id": user,
                "activity_id": str(UUID(int=rng.getrandbits(128), version=4)),
                "ts": at,
                "action": action,
                "symbol": f"S{rng.randrange(100):05d}" if action != "search" else None,
                "details": _to_json(
                    {"来源": rng.choice(("web", "app")), "seconds": rng.randrange(900), "page": action}
                ),
                "ip": _random_ip(rng),
                "session_id": f"session-{rng.getrandbits(48):012x}",
            }
        )
    yield _to_table(rows)


def audit_log(unit: Unit, now: datetime, users: int, seed: int) -> Iterator[pa.Table]:
    """Generate the sample rows of the table `audit_log` for one time range, including system events and failures."""
    rows = []
    for rng, at, user in _row_inputs(unit, now, users, seed):
        kind, action = rng.choice(OPERATIONS)
        is_system = rng.random() < 0.1
        is_success = rng.random() < 0.95
        rows.append(
            {
                "event_id": str(UUID(int=rng.getrandbits(128), version=4)),
                "ts": at,
                "user_id": None if is_system else user,
                "actor": "system" if is_system else user,
                "action_type": kind,
                "action": action,
                "details": _to_json({"path": f"/api/{kind}", "status": 200 if is_success else 500}),
                "success": is_success,
                "error_message": None if is_success else "连接超时 (timeout)",
                "duration_ms": rng.randrange(5000),
                "ip": _random_ip(rng),
                "user_agent": "Mozilla/5.0 (X11; Linux x86_64)",
            }
        )
    yield _to_table(rows)


STATE_TABLES = {
    "user_configurations": ("user_id", "settings", "updated_at"),
    "positions": ("user_id", "symbol", "quantity", "avg_price", "currency", "opened_at", "updated_at"),
    "alert_triggers": ("alert_id", "user_id", "symbol", "condition", "threshold", "is_active", "updated_at"),
}
"""Maps each table of current user data (settings, positions, alerts) to the columns of its sample rows."""


def state_table(name: str, now: datetime, users: int, seed: int) -> pa.Table:
    """Generate the settings, positions or alerts of all users."""
    rows = []
    for number in range(users):
        for table, values in _state_rows(user_name(number), Random(f"{seed} state {number}"), now.astimezone(UTC)):
            if table == name:
                rows.append(dict(zip(STATE_TABLES[name], values, strict=True)))
    return _to_table(rows)


def load_state(stores: Stores, now: datetime, users: int, seed: int, names: Collection[str] = STATE_TABLES) -> int:
    """Insert sample user settings, positions or alerts into the named tables, and return the number of new rows.

    Existing rows are left unchanged.
    """
    count = 0
    with stores.hot.transaction("seed", "state tables") as connection:
        for name in names:
            statement = sql.SQL("INSERT INTO {} ({}) VALUES %s ON CONFLICT DO NOTHING").format(
                sql.Identifier("hot", name), column_list(STATE_TABLES[name])
            )
            for row in state_table(name, now, users, seed).to_pylist():
                count += execute(connection, statement, (tuple(row.values()),))
    return count


def _state_rows(user: str, rng: Random, now: datetime) -> Iterator[tuple[str, tuple[Any, ...]]]:
    yield "user_configurations", (user, _to_json({"language": "zh-CN", "depth": rng.choice((1, 3, 5))}), now)
    for symbol in sorted({f"S{rng.randrange(100):05d}" for _ in range(2)}):
        price = Decimal(rng.randrange(100, 50_000)) / 100
        quantity = rng.randrange(1, 100) * 100
        opened_at = now - timedelta(days=rng.randrange(400))
        yield "positions", (user, symbol, quantity, price, "CNY", opened_at, now)
    alert = str(UUID(int=rng.getrandbits(128), version=4))
    symbol = f"S{rng.randrange(100):05d}"
    threshold = Decimal(rng.randrange(100, 50_000)) / 100
    yield "alert_triggers", (alert, user, symbol, "price_above", threshold, True, now)


def _row_inputs(unit: Unit, now: datetime, users: int, seed: int) -> Iterator[tuple[Random, datetime, str]]:
    """Yield (random generator, timestamp, user) for each sample row of a time range. No row is dated after `now`."""
    end = min(unit.end, now + MS)
    for number in range(users * ROWS_PER_USER):
        rng = Random(f"{seed} {unit.name} {number}")
        at = unit.begin + rng.randrange(max(1, (end - unit.begin) // MS)) * MS
        yield rng, end - MS if number == 0 else at, user_name(number % users)


def _to_table(rows: list[dict[str, Any]]) -> pa.Table:
    types = {"ts": pa.timestamp("us", "UTC")}
    columns = {}
    for name in rows[0]:
        columns[name] = pa.array([row[name] for row in rows], types.get(name))
    return pa.table(columns)


def _random_ip(rng: Random) -> str:
    return f"10.{rng.randrange(256)}.{rng.randrange(256)}.{rng.randrange(1, 255)}"


def _to_json(value: dict[str, Any]) -> str:
    return json.dumps(value, ensure_ascii=False)
