"""Copy moved rows back into a partition, and set aside the rows that its constraints reject.

Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Callable

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch_value, identifier
from tiering.stores.postgres.rows.constraints import find_violations
from tiering.stores.postgres.time_settings import database_times

_POSITIONS_PER_PAGE = 2048
"""An upper bound for the number of rows in one PostgreSQL page, whatever the block size."""


def sift_rows(
    connection: Connection,
    dataset: Dataset,
    table: str,
    piece: sql.Composable,
    refused_table: str,
    insert: Callable[[sql.Composable], int],
) -> tuple[int, list[str]]:
    """Insert the rows of `table` that match `piece`, and copy any rows that violate a constraint to `refused_table`.

    `insert` is called with subqueries that select the rows. If a call fails, its rows are split in half repeatedly to
    find the rejected ones.

    Returns:
        The number of inserted rows, and the reasons why rows were rejected.
    """
    causes, violation_condition = find_violations(connection, dataset, table, piece)
    columns = column_list(list(partitions.generated_kinds(connection, refused_table)))
    select = sql.SQL("SELECT {} FROM {} {} WHERE {} AND ").format(
        columns, identifier(table), sql.Identifier(dataset.name), piece
    )

    def set_aside(rows: sql.Composable) -> None:
        with database_times(connection):
            execute_format(connection, "INSERT INTO {} {}", refused_table, rows)

    set_aside(select + violation_condition)

    # A deferred constraint would fail only at the commit, where no savepoint can isolate the row.
    execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")
    pages = "SELECT pg_relation_size(%s::regclass) / current_setting('block_size')::integer"
    count = 0
    # A position numbers a `ctid` as page * _POSITIONS_PER_PAGE + item, so that a range of rows can be halved.
    ranges = [(0, fetch_value(connection, pages, (partitions.regclass(table),)) * _POSITIONS_PER_PAGE)]
    while ranges:
        begin, end = ranges.pop()
        bounds = [sql.Literal("({},{})".format(*divmod(position, _POSITIONS_PER_PAGE))) for position in (begin, end)]
        rows = sql.SQL("({} ctid >= {} AND ctid < {} AND NOT {})").format(select, *bounds, violation_condition)
        execute(connection, "SAVEPOINT sift")
        try:
            count += insert(rows)
        except psycopg2.IntegrityError as exc:
            execute(connection, "ROLLBACK TO sift")
            if (middle := (begin + end) // 2) > begin:
                ranges += [(middle, end), (begin, middle)]
            else:
                set_aside(rows)
                causes = list(dict.fromkeys([*causes, str(exc.diag.message_primary)]))
        execute(connection, "RELEASE sift")
    return count, causes
