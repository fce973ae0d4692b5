"""COPY journal rows into PostgreSQL exactly once, by advancing the journal's position in the same transaction.

Rows are copied directly into their table. On a duplicate key the transaction is rolled back, and the rows are upserted
through a temporary table instead. The last row for each key wins.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import asyncpg

from tiering.access.stores.postgres import AsyncPostgres, quote_name

_POSITION = "SELECT position FROM tiering.journal WHERE journal = $1"
_ADVANCE = """INSERT INTO tiering.journal (journal, position) VALUES ($1, $2) ON CONFLICT (journal)
              DO UPDATE SET position = EXCLUDED.position, changed_at = clock_timestamp()
              WHERE journal.position < EXCLUDED.position RETURNING position"""


@dataclass(frozen=True, slots=True)
class CopyLines:
    """Rows for one table, in COPY text format (stores/postgres/copy_text.py)."""

    schema: str
    table: str
    columns: tuple[str, ...]
    key: tuple[str, ...]
    text: bytes


async def position_of(database: AsyncPostgres, journal: str, seconds: float) -> int:
    """Return the number of a journal's last applied record, or 0. Raises like `AsyncPostgres.fetch`."""
    rows = await database.fetch(_POSITION, journal, seconds=seconds, subject="journal")
    return int(rows[0][0]) if rows else 0


async def put_lines(
    database: AsyncPostgres,
    tables: Sequence[CopyLines],
    journal: str,
    position: int | None,
    *,
    merge: bool,
    seconds: float,
) -> bool:
    """Atomically write `tables`, in order, and advance the journal's position. Raises like `AsyncPostgres.fetch`.

    `position` is the number of the last record included; if the database has already reached it, nothing is written.
    None leaves the position unchanged, because more of the record follows. `merge` upserts instead of inserting.

    Returns:
        False if a duplicate key was found without `merge`. Nothing was written then.
    """

    async def write(connection: Any) -> bool:
        try:
            async with connection.transaction():
                if position is None or await connection.fetchval(_ADVANCE, journal, position) is not None:
                    # These rows are upserts, whatever the dataset's `late` says about a plain COPY.
                    await connection.execute("SET LOCAL tiering.late = 'upsert'")
                    for lines in tables:
                        if merge:
                            await _upsert_lines(connection, lines)
                        else:
                            await copy_lines(connection, lines.schema, lines.table, lines.columns, lines.text)
        except asyncpg.UniqueViolationError:
            if merge:
                raise
            return False
        return True

    return await database.run(write, seconds, "write", "journal")


async def copy_lines(connection: Any, schema: str, table: str, columns: Sequence[str], text: bytes) -> None:
    """COPY text into a table."""
    # asyncpg would interpret plain bytes as a file name.
    await connection.copy_to_table(table, schema_name=schema, columns=columns, source=memoryview(text))


async def _upsert_lines(connection: Any, lines: CopyLines) -> None:
    target, stage = quote_name(lines.schema, lines.table), quote_name("pg_temp", "journal_rows")
    names, key = ", ".join(map(quote_name, lines.columns)), ", ".join(map(quote_name, lines.key))
    updated_columns = [name for name in lines.columns if name not in lines.key] or list(lines.key[:1])
    await connection.execute(f"CREATE TEMP TABLE {stage} AS SELECT {names} FROM {target} WITH NO DATA")
    await copy_lines(connection, "pg_temp", "journal_rows", lines.columns, lines.text)
    await connection.execute(
        # In a new table, ctid order is insertion order.
        f"INSERT INTO {target} ({names}) SELECT DISTINCT ON ({key}) {names} FROM {stage} ORDER BY {key}, ctid DESC "
        f"ON CONFLICT ({key}) DO UPDATE SET "
        + ", ".join(f"{quote_name(name)} = EXCLUDED.{quote_name(name)}" for name in updated_columns)
    )
    await connection.execute(f"DROP TABLE {stage}")
