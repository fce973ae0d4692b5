"""Detect a table whose random keys look like UUIDv7 or ULID values, and would be misread as timestamps.

One in 64 values of `md5(…)::uuid` looks like a UUIDv7, and every random UUID can be written as a ULID. The time read
from such a key is arbitrary, so a new row could be moved and expired at once. A single key cannot be recognised as
random, but a sample can, because nine in ten random keys decode to a time after the year 3000. This module only reads
from the database.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, TimeFormat
from tiering.model.table_time import time_axis
from tiering.policy.obstacles import Obstacle
from tiering.stores.postgres.connection import fetch, fetch_value, identifier
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.rows.catalog import has_index
from tiering.stores.postgres.times import bound_literal

_OBSTACLE_NAME = "random_keys"
_FAR_FUTURE = datetime(3000, 1, 1, tzinfo=UTC)
_SAMPLE_ROWS = 5000
_SENTINELS_MAX = 2
"""The number of far-future keys to tolerate. Applications make up a few keys, such as the greatest ULID."""


def find_random_key_obstacles(connection: Connection, dataset: Dataset) -> Iterator[Obstacle]:
    """Yield an obstacle if a sample of a table's UUIDv7 or ULID keys includes too many dated after the year 3000."""
    is_well_formed = time_axis(dataset).well_formed_sql("value")
    if not is_well_formed or _OBSTACLE_NAME in dataset.acknowledge or not _can_sample(connection, dataset):
        return
    if _count_far_future_keys(connection, dataset, sql.SQL(is_well_formed)) > _SENTINELS_MAX:
        cause = (
            f"{dataset.table} has values of {dataset.time_column} that seem to be hashes or random: as "
            f"{dataset.time_format}, they are dated after the year {_FAR_FUTURE.year}. Other such values can look "
            "old, so their rows would move and expire too early"
        )
        remedy = (
            "Choose another time_column. If every key with a past time was made at that time, add "
            f"`acknowledge: [{_OBSTACLE_NAME}]` to the dataset {dataset.name}."
        )
        yield Obstacle(cause, remedy, name=_OBSTACLE_NAME)


def _count_far_future_keys(connection: Connection, dataset: Dataset, is_well_formed: sql.Composable) -> int:
    key = sql.Identifier(dataset.time_column)
    bound = bound_literal(dataset, _FAR_FUTURE)
    sample = sql.SQL("SELECT {} FROM {}").format(key, identifier(dataset.table))
    if has_index(connection, dataset.table, [dataset.time_column]):  # otherwise this would scan the table
        sample += sql.SQL(" WHERE {} >= {} ORDER BY 1").format(key, bound)
    statement = sql.SQL("SELECT count(*) FROM ({} LIMIT {}) sample (value) WHERE value >= {} AND {}")
    return int(fetch_value(connection, statement.format(sample, sql.Literal(_SAMPLE_ROWS), bound, is_well_formed)))


def _can_sample(connection: Connection, dataset: Dataset) -> bool:
    """Return whether this role can sample the time column, and the column's type is suitable.

    Other checks report a missing privilege or an unsuitable column.
    """
    statement = """SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                   WHERE attrelid = to_regclass(%s) AND attname = %s
                     AND CASE WHEN %s THEN typsend = 'uuid_send'::regproc ELSE typcategory = 'S' END
                     AND has_table_privilege(attrelid, 'SELECT') AND NOT row_security_active(attrelid)"""
    is_uuid = dataset.time_format is TimeFormat.UUID7
    return bool(fetch(connection, statement, (regclass(dataset.table), dataset.time_column, is_uuid)))
