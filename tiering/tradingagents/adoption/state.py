"""Copy the settings and stock positions of TradingAgents-CN users into Tiering's PostgreSQL tables.

This data is always copied in full, because it is small and changes without timestamps. TradingAgents-CN deletes a
position when it is sold, whereas Tiering keeps the row and sets its quantity to zero.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.ingest import DocumentMatch, invalidate_on_exit, primary_key
from tiering.lifecycle.planning import require_dataset
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, fetch, fetch_one, identifier
from tiering.stores.postgres.partitions import relation_exists
from tiering.tradingagents.adoption.plan.routes import STATE_ROUTES
from tiering.tradingagents.adoption.plan.users import (
    CONFIGURATIONS,
    KEYS,
    POSITIONS,
    Key,
    Row,
    close_sold_positions,
    merge_rows,
    overlay_settings,
)
from tiering.tradingagents.adoption.reading import ConversionCounts, PlatformReader, Progress
from tiering.tradingagents.adoption.set_aside import SetAside


@dataclass(frozen=True, slots=True)
class TableDiff:
    """The result of comparing a table of user settings or positions with the TradingAgents-CN source.

    It has the expected row count, the rows that are missing, and the rows that differ.
    """

    table: str
    expected: int
    missing: list[Row]
    different: list[Row]


def read(
    reader: PlatformReader, present: Iterable[str], progress: Progress, aside: SetAside | None
) -> tuple[dict[str, dict[Key, Row]], list[ConversionCounts]]:
    """Read and convert the collections in `present` that hold users' settings and stock positions.

    Return the rows by table and key, and the conversion statistics.
    """
    existing = set(present)
    counts = list[ConversionCounts]()
    # Always both tables: the positions collection is empty once the last position is sold.
    parts: dict[str, list[Row]] = {table: [] for table in KEYS}
    for route in STATE_ROUTES:
        if route.collection in existing:
            counts.append(ConversionCounts(route.collection, route.dataset))
            set_aside = partial(aside.add, route.collection) if aside else None
            documents = reader.read(route, counts[-1], progress, set_aside)
            parts[route.dataset] += [adopted.values for _, adopted in documents]
    return {table: merge_rows(table, rows) for table, rows in parts.items()} if counts else {}, counts


def compare(stores: Stores, expected: Mapping[str, dict[Key, Row]], *, is_partial: bool) -> list[TableDiff]:
    """Compare the converted user settings and stock positions with the rows that Tiering has stored.

    A position that the source no longer has is expected to have the quantity zero. With `is_partial`, the source is
    incomplete, so settings are merged and no position is set to zero.
    """
    users = sorted({key[0] for rows in expected.values() for key in rows})
    diffs = []
    with stores.hot.transaction("read", "user state", read_only=True) as connection:
        for table, rows in expected.items():
            existing = _read_user_rows(connection, table, users)
            if is_partial and table == CONFIGURATIONS:
                rows = {key: overlay_settings(row, existing.get(key)) for key, row in rows.items()}
            elif not is_partial and table == POSITIONS:
                rows = rows | close_sold_positions(expected.get(CONFIGURATIONS, {}), rows, existing)
            missing = [row for key, row in rows.items() if key not in existing]
            different = [row for key, row in rows.items() if key in existing and not _is_same_row(row, existing[key])]
            diffs.append(TableDiff(table, len(rows), missing, different))
    return diffs


def write(stores: Stores, diff: TableDiff, wanted: frozenset[DocumentMatch]) -> int:
    """Insert the rows that `diff` lists as missing, in one transaction, and return the number of rows written.

    Rows that differ are overwritten too if `wanted` contains `DocumentMatch.DIFFERENT`.
    """
    rows = [*diff.missing, *(diff.different if DocumentMatch.DIFFERENT in wanted else ())]
    if rows:
        dataset = require_dataset(stores, diff.table)
        with invalidate_on_exit(stores, dataset) as changed, stores.hot.transaction("write", diff.table) as connection:
            changed.add(primary_key(connection, f"hot.{diff.table}"), rows)
            for row in rows:
                _upsert_row(connection, diff.table, row)
    return len(rows)


def user_ids(stores: Stores) -> dict[str, str]:
    """Map the names of existing users to their ids."""
    statement = "SELECT settings ->> 'username', user_id FROM hot.user_configurations WHERE settings ? 'username'"
    with stores.hot.transaction("read", "user names", read_only=True) as connection:
        return dict(fetch(connection, statement)) if relation_exists(connection, "hot.user_configurations") else {}


def rows_since(stores: Stores, at: datetime) -> Iterator[tuple[str, int]]:
    """Yield (table, number of rows updated at or after `at`) for the tables of user settings and positions."""
    with stores.hot.transaction("count", "user state", read_only=True) as connection:
        for table in KEYS:
            statement = sql.SQL("SELECT count(*) FROM {} WHERE updated_at >= %s")
            row = fetch_one(connection, statement.format(identifier(f"hot.{table}")), (at,))
            assert row is not None
            yield table, int(row[0])


def _is_same_row(row: Row, existing: Row) -> bool:
    """Return whether `existing` has the same values as `row`. Columns that only `existing` has are ignored."""
    return all(existing[name] == value for name, value in row.items())


def _read_user_rows(connection: Connection, table: str, users: list[str]) -> dict[Key, Row]:
    hot = f"hot.{table}"
    columns = [name for name, _, _ in partitions.described_columns(connection, hot)]
    statement = sql.SQL("SELECT {} FROM {} WHERE user_id = ANY(%s)").format(column_list(columns), identifier(hot))
    rows = {}
    for values in fetch(connection, statement, (users,)):
        row = dict(zip(columns, values, strict=True))
        row |= {name: value.astimezone(UTC) for name, value in row.items() if isinstance(value, datetime)}
        rows[tuple(str(row[name]) for name in KEYS[table])] = row
    return rows


def _upsert_row(connection: Connection, table: str, row: Row) -> None:
    non_key = [name for name in row if name not in KEYS[table]]
    statement = sql.SQL("INSERT INTO {} ({}) VALUES ({}) ON CONFLICT ({}) DO UPDATE SET {}").format(
        identifier(f"hot.{table}"),
        column_list(list(row)),
        sql.SQL(", ").join(sql.Placeholder() for _ in row),
        column_list(KEYS[table]),
        sql.SQL(", ").join(sql.SQL("{0} = excluded.{0}").format(sql.Identifier(name)) for name in non_key),
    )
    values = [json.dumps(value, ensure_ascii=False) if isinstance(value, dict) else value for value in row.values()]
    execute(connection, statement, values)
