"""Put rows into PostgreSQL by COPY, exactly once: the journal's position moves in the same transaction.

Rows go straight into their table, as a hand-written COPY would. Where a key is there already, the transaction is
taken back, and they go through a temporary table and an upsert; of rows of one key the last counts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import asyncpg

from tiering.access.stores.postgres import AsyncPostgres, quoted

_POSITION = "SELECT position FROM tiering.journal WHERE journal = $1"
_ADVANCE = """INSERT INTO tiering.journal (journal, position) VALUES ($1, $2) ON CONFLICT (journal)
              DO UPDATE SET position = EXCLUDED.position, changed_at = clock_timestamp()
              WHERE journal.position < EXCLUDED.position RETURNING position"""


@dataclass(frozen=True, slots=True)
class Lines:
    """Rows of one table as COPY takes them (stores/postgres/copy/text.py), and the columns that they give."""

    schema: str
    table: str
    columns: tuple[str, ...]
    key: tuple[str, ...]
    text: bytes


async def position_of(database: AsyncPostgres, journal: str, seconds: float) -> int:
    """How far a journal is written: the number of its last record, 0 if none; raises as `AsyncPostgres.fetch`."""
    rows = await database.fetch(_POSITION, journal, seconds=seconds, subject="journal")
    return int(rows[0][0]) if rows else 0


async def put_lines(
    database: AsyncPostgres,
    tables: Sequence[Lines],
    journal: str,
    position: int | None,
    *,
    merge: bool,
    seconds: float,
) -> bool:
    """Write rows and the position up to which they come, or nothing of it.

    Args:
        database: of the tables.
        tables: their rows, to be written in this order.
        journal: its name.
        position: of the last record among them. Where the database has come further already, nothing is done.
            None: more of the record follows, and the position stays.
        merge: expect keys that are there.
        seconds: to wait.

    Returns:
        False where a key was there and `merge` was not expected: nothing was written.

    Raises:
        TieringError: as `AsyncPostgres.fetch`.
    """

    async def write(connection: Any) -> bool:
        try:
            async with connection.transaction():
                if position is None or await connection.fetchval(_ADVANCE, journal, position) is not None:
                    for lines in tables:
                        await (_merge if merge else _copy)(connection, lines)
        except asyncpg.UniqueViolationError:
            if merge:
                raise
            return False
        return True

    return await database.run(write, seconds, "write", "journal")


async def copy_lines(connection: Any, schema: str, table: str, columns: Sequence[str], text: bytes) -> None:
    """Give lines to a table."""
    # Bare bytes would be taken for a file's name.
    await connection.copy_to_table(table, schema_name=schema, columns=columns, source=memoryview(text))


async def _copy(connection: Any, lines: Lines) -> None:
    await copy_lines(connection, lines.schema, lines.table, lines.columns, lines.text)


async def _merge(connection: Any, lines: Lines) -> None:
    target, stage = quoted(lines.schema, lines.table), quoted("pg_temp", "journal_rows")
    listed, key = ", ".join(map(quoted, lines.columns)), ", ".join(map(quoted, lines.key))
    changed = [name for name in lines.columns if name not in lines.key] or list(lines.key[:1])
    await connection.execute(f"CREATE TEMP TABLE {stage} AS SELECT {listed} FROM {target} WITH NO DATA")
    await copy_lines(connection, "pg_temp", "journal_rows", lines.columns, lines.text)
    await connection.execute(
        # A new table keeps rows in the order in which they come.
        f"INSERT INTO {target} ({listed}) SELECT DISTINCT ON ({key}) {listed} FROM {stage} ORDER BY {key}, ctid DESC "
        f"ON CONFLICT ({key}) DO UPDATE SET "
        + ", ".join(f"{quoted(name)} = EXCLUDED.{quoted(name)}" for name in changed)
    )
    await connection.execute(f"DROP TABLE {stage}")
