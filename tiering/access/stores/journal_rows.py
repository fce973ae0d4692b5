"""Copy buffered rows from the client's on-disk journal into PostgreSQL, so that each row is written exactly once.

The transaction that writes the rows also records how far the journal has been written. Rows are copied directly into
their table. On a duplicate key the transaction is rolled back, and the rows are upserted through a temporary table
instead. The last row for each key wins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import asyncpg

from tiering import errors
from tiering.access.plan.replay import ABSENT
from tiering.access.stores.postgres import AsyncConnection, AsyncPostgres, quote_name
from tiering.stores.postgres.time_settings import SET_DATABASE_TIMES

_POSITION = "SELECT position, xmin FROM tiering.journal WHERE journal = $1"
_ADVANCE = """INSERT INTO tiering.journal (journal, position) VALUES ($1, $2) ON CONFLICT (journal)
              DO UPDATE SET position = EXCLUDED.position, changed_at = clock_timestamp()
              WHERE journal.position < EXCLUDED.position RETURNING position"""
# The rows are upserts, whatever the dataset's `late` says about a plain COPY.
_BEGIN_ROWS = f"SELECT pg_current_xact_id()::xid, set_config('tiering.late', 'upsert', true), {SET_DATABASE_TIMES}"


@dataclass(frozen=True, slots=True)
class KeyLookup:
    """A query for the versions of rows, given their primary keys.

    `relation` is a quoted name. `names` and `types` describe the key columns, and `texts` holds each column's values as
    text.
    """

    relation: str
    names: Sequence[str]
    types: Sequence[str]
    texts: Sequence[Sequence[str | None]]
    has_index: bool

    async def versions(self, connection: AsyncConnection, *, locks: bool = False) -> list[int]:
        """Return the `xmin` of the row with each key, or ABSENT."""
        places = range(1, len(self.names) + 1)
        arrays = ", ".join(f"${n}::text::text[]" for n in places)
        aliases = ", ".join(f"k{n}" for n in places)
        values = ", ".join(f"k{n}::{self.types[n - 1]}" for n in places)
        matches = " AND ".join(f"t.{quote_name(self.names[n - 1])} = k.k{n}" for n in places)
        locking = "FOR NO KEY UPDATE" if locks else ""
        limit = "LIMIT 1" if self.has_index else ""
        # OFFSET 0 casts each value once. LIMIT 1 makes it one index lookup for each key, whatever the statistics say.
        statement = f"""
            SELECT k.place, r.version
            FROM (SELECT place, {values} FROM unnest({arrays}) WITH ORDINALITY u ({aliases}, place) OFFSET 0) k,
            LATERAL (SELECT t.xmin AS version FROM {self.relation} t WHERE {matches}
                     {limit} {locking}) r"""
        versions = [ABSENT] * len(self.texts[0])
        for place, version in await connection.fetch(statement, *map(_array_literal, self.texts)):
            versions[place - 1] = version
        return versions


@dataclass(frozen=True, slots=True)
class CopyLines:
    """Rows for one table, in COPY text format (stores/postgres/copy_text.py)."""

    schema: str
    table: str
    columns: tuple[str, ...]
    key: tuple[str, ...]
    text: bytes
    expected: tuple[KeyLookup, list[int]] | None = None
    """When a dead process's journal is replayed, the query for the rows' versions and what it must return."""


def _array_literal(texts: Sequence[str | None]) -> str:
    """Format strings as a PostgreSQL `text[]` literal, faster than asyncpg would. They must not contain NUL."""
    present = [text for text in texts if text is not None]
    if len(present) < len(texts):
        return "{" + ",".join("NULL" if text is None else _array_literal([text])[1:-1] for text in texts) + "}"
    escaped = "\0".join(present).replace("\\", "\\\\").replace('"', '\\"')
    return '{"' + escaped.replace("\0", '","') + '"}'


def is_constraint_violation(problem: errors.TieringError) -> bool:
    """Return whether an error is a violation of a foreign key, unique or exclusion constraint."""
    kinds = asyncpg.ForeignKeyViolationError, asyncpg.UniqueViolationError, asyncpg.ExclusionViolationError
    return isinstance(problem.__cause__, kinds)


async def position_of(database: AsyncPostgres, journal: str, seconds: float) -> tuple[int, int]:
    """Return the number and transaction ID of a journal's last applied record, or (0, 0) if there is none.

    Raises like `AsyncPostgres.fetch`.
    """
    rows = await database.fetch(_POSITION, journal, seconds=seconds, subject="journal")
    return (rows[0][0], rows[0][1]) if rows else (0, 0)


async def read_versions(database: AsyncPostgres, lookup: KeyLookup, seconds: float) -> list[int]:
    """Return the `xmin` of each row in `lookup`, or ABSENT for a missing row. Raises like `AsyncPostgres.fetch`."""
    return await database.run(lookup.versions, seconds, "read", lookup.relation)


async def put_lines(
    database: AsyncPostgres,
    tables: Sequence[CopyLines],
    journal: str,
    position: int | None,
    note_transaction: Callable[[int], None],
    *,
    merge: bool,
    seconds: float,
) -> bool:
    """Write the rows in `tables`, in order, and advance the journal's position in the same transaction.

    `position` is the number of the last journal record included. If the database has already reached it, nothing is
    written. None leaves the position unchanged, because more of the record follows. `merge` upserts the rows instead of
    inserting them. Database errors are raised as by `AsyncPostgres.fetch`.

    Returns:
        False if a duplicate key was found without `merge`. Nothing was written then.

    Raises:
        CommitConflict: A row does not have its expected version.
    """
    expectations = [lines.expected for lines in tables if lines.expected]

    async def write(connection: AsyncConnection) -> bool:
        try:
            # At this level, an upsert fails if its key was inserted after the check.
            async with connection.transaction(isolation="repeatable_read" if expectations else None):
                is_due = position is None or await connection.fetchval(_ADVANCE, journal, position) is not None
                if not is_due or not tables:
                    return True
                xid = await connection.fetchval(_BEGIN_ROWS)
                for lookup, versions in expectations:
                    if await lookup.versions(connection, locks=True) != versions:
                        raise errors.CommitConflict(
                            "replay",
                            "journal",
                            "another writer has just changed a row that a buffered write also changes",
                            "The buffered write is kept. Try again when the other writer has finished.",
                        )
                for lines in tables:
                    if merge:
                        await _upsert_lines(connection, lines)
                    else:
                        await copy_lines(connection, lines.schema, lines.table, lines.columns, lines.text)
                note_transaction(xid)
        except asyncpg.UniqueViolationError:
            if merge:
                raise
            return False
        return True

    return await database.run(write, seconds, "write", "journal")


async def copy_lines(connection: AsyncConnection, schema: str, table: str, columns: Sequence[str], text: bytes) -> None:
    """COPY text into a table."""
    # asyncpg would interpret plain bytes as a file name.
    await connection.copy_to_table(table, schema_name=schema, columns=columns, source=memoryview(text))


async def _upsert_lines(connection: AsyncConnection, lines: CopyLines) -> None:
    target = quote_name(lines.schema, lines.table)
    stage = quote_name("pg_temp", "journal_rows")
    names = ", ".join(map(quote_name, lines.columns))
    key = ", ".join(map(quote_name, lines.key))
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
