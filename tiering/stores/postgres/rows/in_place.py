"""The SQL statements that measure, read and delete the rows of one unit where they are, in the application's table.

A row version is identified by its `ctid` and `xmin`, which every UPDATE changes. If the same versions are in the table
at two moments, no row was updated or deleted in between. The functions run in the caller's transaction, which
must have locked the table.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Unit
from tiering.stores.postgres import times
from tiering.stores.postgres.connection import fetch, fetch_value, identifier
from tiering.stores.postgres.moved_keys.index import AGE, KeyRecorder
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.rows import catalog
from tiering.stores.postgres.rows.move_when import condition_settings, may_move_condition, waits_condition
from tiering.stores.postgres.rows.transfer import ctid_condition

_VERSION = sql.SQL("hash_record_extended(ROW(ctid, xmin), 0)")

_OBSTACLES = """
    SELECT CASE
        WHEN relhasrules OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 8 <> 0)
            THEN 'a foreign key refers to it, or it has a rule or a DELETE trigger'
        WHEN NOT has_function_privilege(session_user, 'pg_terminate_backend(int, bigint)', 'EXECUTE')
            THEN format('the role %%I may not call pg_terminate_backend, so it cannot give way to your application',
                        session_user)
        ELSE (SELECT format('its column %%I has the type %%s, which is neither built in nor an enum', attname,
                            format_type(atttypid, NULL))
              FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
              WHERE attrelid = c.oid AND attnum > 0 AND typnamespace <> 'pg_catalog'::regnamespace AND typtype <> 'e'
              ORDER BY attnum LIMIT 1) END
    FROM pg_class c WHERE oid = %s::regclass"""


@dataclass(frozen=True, slots=True)
class RowVersions:
    """The rows that a move would take from the table, at one moment.

    Attributes:
        stamp: A text that changes if one of the rows, or the table's definition, changes.
        span_bytes: The size of the table's pages from the first of the rows to the last.
        value_bytes: The size of the rows' values as stored, including compressed values in the TOAST table.
    """

    stamp: str
    row_count: int
    span_bytes: int
    value_bytes: int


def find_obstacle(connection: Connection, dataset: Dataset) -> str:
    """Return why the rows of an unpartitioned table cannot be exported in place, or "" if they can.

    Triggers and foreign keys would make the single DELETE take an unknown time. A domain or a composite type can
    be altered or dropped, after which the saved Parquet file could no longer be loaded into a table.
    """
    if not catalog.has_index(connection, dataset.table, [dataset.time_column]):
        return f"no B-tree index begins with its column {dataset.time_column}"
    return fetch_value(connection, _OBSTACLES, (regclass(dataset.table),)) or ""


def read_versions(connection: Connection, dataset: Dataset, unit: Unit, rows_max: int) -> RowVersions:
    """Measure the rows that a move of this unit would take. Stop counting after one more than `rows_max` rows."""
    names = "SELECT attname FROM pg_attribute WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped"
    sizes: list[sql.Composable] = [sql.SQL("0::bigint")]
    for (name,) in fetch(connection, names, (regclass(dataset.table),)):
        sizes.append(sql.SQL("coalesce(pg_column_size({}), 0)").format(sql.Identifier(name)))
    statement = sql.SQL(
        """SELECT count(*), sum(version), sum(size),
                  ((max(ctid)::text::point)[0] - (min(ctid)::text::point)[0] + 1) * current_setting('block_size')::int
           FROM (SELECT ctid, {} AS version, {} AS size FROM ONLY {} WHERE {} LIMIT {}) measured"""
    ).format(
        _VERSION,
        sql.SQL(" + ").join(sizes),
        identifier(dataset.table),
        _movable_rows(dataset, unit),
        sql.Literal(rows_max + 1),
    )
    with condition_settings(connection, dataset):
        [totals] = fetch(connection, statement)
    row_count, versions, value_bytes, span_bytes = (int(total or 0) for total in totals)
    return RowVersions(_stamp(connection, dataset, row_count, versions), row_count, span_bytes, value_bytes)


def measure_pages(connection: Connection, dataset: Dataset, unit: Unit) -> int:
    """Return the size of the table's pages that have any of the rows that a move of this unit would take."""
    # The first four bytes of a `ctid` are its page number.
    statement = sql.SQL(
        """SELECT count(*) * current_setting('block_size')::int
           FROM (SELECT DISTINCT substr(tidsend(ctid), 1, 4) FROM ONLY {} WHERE {}) pages"""
    ).format(identifier(dataset.table), _movable_rows(dataset, unit))
    with condition_settings(connection, dataset):
        return int(fetch_value(connection, statement))


def list_waiting_rows(connection: Connection, dataset: Dataset, unit: Unit, rows_max: int) -> list[str]:
    """List the `ctid`s of the unit's rows that do not meet `move_when`, up to one more than `rows_max`."""
    if not dataset.move_when:
        return []
    statement = sql.SQL("SELECT ctid FROM ONLY {} WHERE {} AND {} LIMIT {}").format(
        identifier(dataset.table),
        times.unit_condition(unit, dataset),
        waits_condition(dataset),
        sql.Literal(rows_max + 1),
    )
    with condition_settings(connection, dataset):
        return [position for (position,) in fetch(connection, statement)]


def select_rows(
    dataset: Dataset, unit: Unit, live: Sequence[Column], dropped: Sequence[Column], waiting: Sequence[str]
) -> sql.Composable:
    """Return a subquery of the unit's rows, without those at the `ctid`s in `waiting`. Dropped columns are NULL.

    The subquery does not evaluate `move_when` itself, because an export must run in UTC and not in the database's zone.
    """
    values: list[sql.Composable] = [sql.Identifier(column.name) for column in live]
    values += [sql.SQL("NULL::{} AS {}").format(sql.SQL(c.pg_type), sql.Identifier(c.name)) for c in dropped]
    where = times.unit_condition(unit, dataset)
    if waiting:
        where += sql.SQL(" AND NOT {}").format(ctid_condition(waiting))
    return sql.SQL("(SELECT {} FROM ONLY {} WHERE {}) AS unit_rows").format(
        sql.SQL(", ").join(values), identifier(dataset.table), where
    )


def delete_rows(connection: Connection, dataset: Dataset, unit: Unit, recorder: KeyRecorder | None) -> str:
    """Delete the rows that a move of this unit takes, record their keys, and return the stamp of their versions."""
    returned: sql.Composable = sql.SQL("")
    record: sql.Composable = sql.NULL
    if recorder:
        returned = sql.SQL(", {}, {} AS keys").format(AGE, recorder.keys)
        record = recorder.record(keys=sql.SQL("keys"))
    # The default `work_mem` would spill the hashes to a temporary file.
    statement = sql.SQL(
        """SET LOCAL work_mem = '64MB';
           WITH deleted AS (DELETE FROM ONLY {} WHERE {} RETURNING {} AS v{})
           SELECT count(*), sum(v), {} FROM deleted"""
    ).format(identifier(dataset.table), _movable_rows(dataset, unit), _VERSION, returned, record)
    with condition_settings(connection, dataset):
        [(row_count, versions, _)] = fetch(connection, statement)
    return _stamp(connection, dataset, row_count, int(versions or 0))


def count_stamped_rows(stamp: str) -> int:
    """Return the number of rows that a stamp stands for."""
    return int(stamp.split()[0])


def _movable_rows(dataset: Dataset, unit: Unit) -> sql.Composable:
    return sql.SQL("{} AND {}").format(times.unit_condition(unit, dataset), may_move_condition(dataset))


def _stamp(connection: Connection, dataset: Dataset, row_count: int, versions: int) -> str:
    # Renaming a label of an enum changes no row version, but does change the value that an export would write.
    labels = """SELECT array_agg(e.xmin::text ORDER BY e.oid)::text
                FROM pg_attribute JOIN pg_enum e ON enumtypid = atttypid WHERE attrelid = %s::regclass"""
    signature = catalog.schema_signature(connection, [dataset.table])
    signature += fetch_value(connection, labels, (regclass(dataset.table),)) or ""
    return f"{row_count} {versions} {hashlib.sha256(signature.encode()).hexdigest()[:32]}"
