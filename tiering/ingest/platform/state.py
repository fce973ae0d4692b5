"""What the platform's users have now into our state tables, whole each time: it is little, and changes without a date.

The platform deletes a position that was sold, and nothing is deleted here: its quantity becomes zero.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.ingest.platform.documents import Aside, Found
from tiering.ingest.platform.plan.routes import STATE_ROUTES
from tiering.ingest.platform.plan.users import CONFIGURATIONS, KEYS, POSITIONS, Key, Row, added_to, closed, joined
from tiering.ingest.platform.reading import Count, Progress, Reader
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import execute, fetch, fetch_one, identifier, names


@dataclass(frozen=True, slots=True)
class Held:
    """A state table beside what the platform has: the rows that are to be there, and those that are not there so."""

    table: str
    expected: int
    missing: list[Row]
    different: list[Row]


def read(
    reader: Reader, present: Iterable[str], progress: Progress, aside: Aside | None
) -> tuple[dict[str, dict[Key, Row]], list[Count]]:
    """Read what users have, by state table and key; and count what came of each collection that is `present`."""
    there, counts = set(present), list[Count]()
    # Both: where the last position was sold, its collection is empty.
    parts: dict[str, list[Row]] = {table: [] for table in KEYS}
    for route in STATE_ROUTES:
        if route.collection in there:
            counts.append(Count(route.collection, route.dataset))
            keep = partial(aside.take, route.collection) if aside else None
            found = reader.read(route, counts[-1], progress, keep)
            parts[route.dataset] += [adopted.values for _, adopted in found]
    return {table: joined(table, rows) for table, rows in parts.items()} if counts else {}, counts


def compare(stores: Stores, wanted: Mapping[str, dict[Key, Row]], *, is_part: bool) -> list[Held]:
    """Hold what users have there against our tables; also positions that are open here alone.

    `is_part`: there may be more than was read, and it says nothing of the rest.
    """
    users = sorted({key[0] for rows in wanted.values() for key in rows})
    found = []
    with stores.hot.transaction("read", "what users have", read_only=True) as connection:
        for table, rows in wanted.items():
            there = _rows(connection, table, users)
            if is_part and table == CONFIGURATIONS:
                rows = {key: added_to(row, there.get(key)) for key, row in rows.items()}
            elif not is_part and table == POSITIONS:
                rows = rows | closed(wanted.get(CONFIGURATIONS, {}), rows, there)
            missing = [row for key, row in rows.items() if key not in there]
            different = [row for key, row in rows.items() if key in there and not _is_same(row, there[key])]
            found.append(Held(table, len(rows), missing, different))
    return found


def write(stores: Stores, held: Held, wanted: frozenset[Found]) -> int:
    """Write the rows that are `wanted`, all or none; return how many."""
    rows = [*held.missing, *(held.different if Found.DIFFERENT in wanted else ())]
    if rows:
        with stores.hot.transaction("write", held.table) as connection:
            for row in rows:
                _put(connection, held.table, row)
    return len(rows)


def users_there(stores: Stores) -> dict[str, str]:
    """Read the names of users that are known here, with their identities."""
    statement = "SELECT settings ->> 'username', user_id FROM hot.user_configurations WHERE settings ? 'username'"
    with stores.hot.transaction("read", "names of users", read_only=True) as connection:
        return dict(fetch(connection, statement))


def rows_since(stores: Stores, at: datetime) -> Iterator[tuple[str, int]]:
    """Count in each state table the rows that were changed since."""
    with stores.hot.transaction("count", "what users have", read_only=True) as connection:
        for table in KEYS:
            statement = sql.SQL("SELECT count(*) FROM {} WHERE updated_at >= %s")
            row = fetch_one(connection, statement.format(identifier(tables.hot_parent(table))), (at,))
            assert row is not None
            yield table, int(row[0])


def _is_same(row: Row, there: Row) -> bool:
    """Compare the columns that the platform fills: a table may have more."""
    return all(there[name] == value for name, value in row.items())


def _rows(connection: Connection, table: str, users: list[str]) -> dict[Key, Row]:
    hot = tables.hot_parent(table)
    columns = [name for name, _, _ in tables.described_columns(connection, hot)]
    statement = sql.SQL("SELECT {} FROM {} WHERE user_id = ANY(%s)").format(names(columns), identifier(hot))
    found = {}
    for values in fetch(connection, statement, (users,)):
        row = dict(zip(columns, values, strict=True))
        row |= {name: value.astimezone(UTC) for name, value in row.items() if isinstance(value, datetime)}
        found[tuple(str(row[name]) for name in KEYS[table])] = row
    return found


def _put(connection: Connection, table: str, row: Row) -> None:
    others = [name for name in row if name not in KEYS[table]]
    statement = sql.SQL("INSERT INTO {} ({}) VALUES ({}) ON CONFLICT ({}) DO UPDATE SET {}").format(
        identifier(tables.hot_parent(table)),
        names(list(row)),
        sql.SQL(", ").join(sql.Placeholder() for _ in row),
        names(KEYS[table]),
        sql.SQL(", ").join(sql.SQL("{0} = excluded.{0}").format(sql.Identifier(name)) for name in others),
    )
    values = [json.dumps(value, ensure_ascii=False) if isinstance(value, dict) else value for value in row.values()]
    execute(connection, statement, values)
