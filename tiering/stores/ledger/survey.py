"""Read-only queries that find where all of a dataset's time ranges are stored, using only a few statements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import compress
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Unit
from tiering.model.table_time import time_of
from tiering.stores.advisory_locks import LEASE_SPACE
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.units import unit_from_row
from tiering.stores.postgres.connection import fetch, fetch_one, fetch_value, identifier
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.times import newest_value_query

PROBES_MAX = 100
"""How many tables one statement checks. Longer statements cost more in planning than they save in round trips."""

SAMPLE_PAGES = 400
"""About how many pages are sampled to estimate a table's row count. The error is below 10% for 95% of tables."""


@dataclass(frozen=True, slots=True)
class PastMove:
    """The size and duration of one finished move."""

    dataset: str
    transition: str
    row_count: int
    bytes_before: int
    bytes_after: int
    stage_seconds: Mapping[str, float]


def tables_with_pages(connection: Connection, tables: Sequence[str]) -> list[str]:
    """Return the given tables except those that occupy no disk pages, and so are certainly empty.

    A table that no longer exists under its name stays in the list.
    """
    by_quoted = {regclass(table): table for table in tables}
    rows = fetch(
        connection,
        """SELECT t FROM unnest(%s::text[]) WITH ORDINALITY AS u(t, at)
           WHERE coalesce(pg_relation_size(to_regclass(t)), 1) > 0 OR pg_relation_filenode(to_regclass(t)) IS NULL
           ORDER BY at""",
        (list(by_quoted),),
    )
    return [by_quoted[quoted] for (quoted,) in rows]


def tables_with_rows(connection: Connection, tables: Sequence[str]) -> set[str]:
    """Return the tables that contain at least one row.

    Raises:
        NotFound: a table has been renamed; list the tables again.
    """
    filled_tables: set[str] = set()
    for start in range(0, len(tables), PROBES_MAX):
        chunk = tables[start : start + PROBES_MAX]
        probes = sql.SQL("), EXISTS (SELECT FROM ").join(map(identifier, chunk))
        [(has_rows,)] = fetch(connection, sql.SQL("SELECT ARRAY[EXISTS (SELECT FROM {})]").format(probes))
        filled_tables.update(compress(chunk, has_rows))
    return filled_tables


def estimate_row_counts(connection: Connection, tables: Sequence[str]) -> dict[str, int]:
    """Estimate the row counts of tables that have no statistics, by sampling their pages.

    The count is exact for a table of up to `SAMPLE_PAGES` pages. Raise NotFound if a table has been renamed.
    """
    pages = """SELECT greatest(pg_relation_size(to_regclass(name)) / current_setting('block_size')::integer, 1)
               FROM unnest(%s::text[]) WITH ORDINALITY AS listed(name, place) ORDER BY place"""
    count = sql.SQL("(SELECT (count(*) / {1})::bigint FROM {0} TABLESAMPLE SYSTEM (100 * {1}) REPEATABLE (0))")
    estimates: dict[str, int] = {}
    for start in range(0, len(tables), PROBES_MAX):
        chunk = tables[start : start + PROBES_MAX]
        shares = [min(1.0, SAMPLE_PAGES / size) for (size,) in fetch(connection, pages, (list(map(regclass, chunk)),))]
        counts = (count.format(identifier(name), sql.Literal(share)) for name, share in zip(chunk, shares, strict=True))
        [(row_counts,)] = fetch(connection, sql.SQL("SELECT ARRAY[{}]").format(sql.SQL(", ").join(counts)))
        estimates.update(zip(chunk, row_counts, strict=True))
    return estimates


def newest_row_time(connection: Connection, table: str, dataset: Dataset) -> datetime | None:
    """Return the newest time in a table, ignoring times outside the supported range of years."""
    return time_of(dataset, fetch_value(connection, newest_value_query(dataset, identifier(table))))


def list_unit_records(
    connection: Connection, dataset: str, within: tuple[datetime | None, datetime | None] = (None, None)
) -> list[UnitRecord]:
    """List a dataset's moved time ranges without their checksums, which are slow to read.

    `within` limits the result to the time ranges that start between those two times.
    """
    rows = fetch(
        connection,
        """SELECT begin_at, end_at, generation, tier, location, is_compressed, row_count, size_bytes, NULL,
                  coalesce(sha256, ''), storage_class, changed_at
           FROM tiering.unit WHERE dataset = %s AND begin_at >= coalesce(%s, '-infinity'::timestamptz)
             AND begin_at < coalesce(%s, 'infinity'::timestamptz) ORDER BY begin_at""",
        (dataset, *within),
    )
    return [unit_from_row(dataset, row) for row in rows]


def count_overlapping_units(connection: Connection, unit: Unit) -> int:
    """Count the dataset's moved time ranges that overlap the given time range."""
    statement = "SELECT count(*) FROM tiering.unit WHERE dataset = %s AND begin_at < %s AND end_at > %s"
    return int(fetch_value(connection, statement, (unit.dataset, unit.end, unit.begin)))


def previous_unit_rows(connection: Connection, unit: Unit) -> int | None:
    """Return the row count of the time range that immediately precedes the given time range.

    Return None unless the earlier range has been moved, or its move has passed the data quality check.
    """
    row = fetch_one(
        connection,
        """SELECT row_count FROM tiering.unit WHERE dataset = %(dataset)s AND end_at = %(at)s AND tier <> 'expired'
           UNION ALL
           SELECT row_count FROM tiering.move WHERE dataset = %(dataset)s AND end_at = %(at)s
              AND transition = 'hot-to-warm' AND state IN ('SEALED', 'COPIED', 'VERIFIED') AND details ? 'checked'
           LIMIT 1""",
        {"dataset": unit.dataset, "at": unit.begin},
    )
    return int(row[0]) if row else None


def lease_owners(connection: Connection, dataset: str) -> dict[int, str]:
    """Return the name of the run that is working on each move right now, by move ID, according to PostgreSQL's
    locks.
    """
    rows = fetch(
        connection,
        """SELECT m.move_id, m.lease_owner FROM pg_locks l JOIN tiering.move m ON m.move_id = l.objid::bigint
           WHERE l.locktype = 'advisory' AND l.classid = %s AND l.objsubid = 2 AND l.granted AND m.dataset = %s
             AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())""",
        (LEASE_SPACE, dataset),
    )
    return {move_id: owner or "another run" for move_id, owner in rows}


def past_moves(connection: Connection, limit: int) -> list[PastMove]:
    """List the most recent finished moves of all datasets, newest first. Estimates are based on them."""
    rows = fetch(
        connection,
        """SELECT dataset,  -- a direct export counts as an export
                  CASE WHEN transition = 'hot-to-warm' AND details ? 'key' THEN 'warm-to-cold' ELSE transition END,
                  row_count, bytes_before, bytes_after, stage_seconds
           FROM (SELECT * FROM tiering.move ORDER BY move_id DESC LIMIT %s) recent
           WHERE state IN ('COMMITTED', 'RECLAIMED') ORDER BY move_id DESC""",
        (limit,),
    )
    return [PastMove(*row) for row in rows]


def latest_move_id(connection: Connection) -> int:
    """Return the highest move id, or 0 if there are no moves."""
    return int(fetch_value(connection, "SELECT coalesce(max(move_id), 0) FROM tiering.move"))


def list_unit_moves(connection: Connection, dataset: str, begins: Sequence[datetime]) -> list[tuple[Any, ...]]:
    """List the moves of the time ranges that start at `begins`, oldest first.

    Each entry holds the move ID, the start of the range, the version of its data, the type of move and the state.
    """
    return fetch(
        connection,
        """SELECT move_id, begin_at, generation, transition, state FROM tiering.move
           WHERE dataset = %s AND begin_at = ANY(%s) ORDER BY move_id""",
        (dataset, list(begins)),
    )


def list_stale_moves(
    connection: Connection, dataset: str, before: datetime
) -> list[tuple[int, str, datetime, str, datetime]]:
    """List the unfinished moves that have made no progress since the time `before`.

    Each entry holds the move ID, the type of move, the start of the time range, the state and the time of the last
    change.
    """
    return fetch(
        connection,
        """SELECT move_id, transition, begin_at, state, changed_at FROM tiering.move
           WHERE dataset = %s AND state IN ('PLANNED', 'SEALED', 'COPIED', 'VERIFIED') AND changed_at < %s""",
        (dataset, before),
    )


def read_ledger_state(connection: Connection) -> object:
    """Return a value that changes whenever a move or the audit trail is written, or None if Tiering is not
    installed.
    """
    # Each write gives a row a new xmin, also where it leaves `changed_at` as it is.
    statement = "SELECT (SELECT sum(xmin::text::bigint) FROM tiering.move), (SELECT count(*) FROM tiering.audit)"
    return fetch_value(connection, "SELECT to_regclass('tiering.move')") and fetch(connection, statement)
