"""Find the TimescaleDB jobs and continuous aggregates that could destroy data after a hypertable's rows are moved.

When a time range changes, a refresh recomputes its aggregates from only the rows that are still in the hypertable.
Moving rows does not itself cause a refresh. However, a single row that is later written into a moved range would cause
that range's aggregates to be replaced with wrong values. This module only reads from the database.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import timedelta

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Span
from tiering.model.table_time import time_of
from tiering.policy.inventory import InventoryItem
from tiering.policy.spans import EPOCH, YEARS_MAX, is_never_longer
from tiering.stores.postgres.connection import fetch
from tiering.stores.postgres.partitions import regclass

_AGGREGATES = """
    SELECT view_name::text, ARRAY(
        SELECT config -> 'start_offset' FROM timescaledb_information.jobs, _timescaledb_catalog.hypertable h
        WHERE proc_name = 'policy_refresh_continuous_aggregate' AND scheduled
          AND config -> 'mat_hypertable_id' = to_jsonb(h.id)
          AND (h.schema_name, h.table_name) = (materialization_hypertable_schema, materialization_hypertable_name))
    FROM timescaledb_information.continuous_aggregates
    WHERE (hypertable_schema, hypertable_name) = (%s, %s) ORDER BY 1"""
_RETENTIONS = """
    SELECT config -> 'drop_after', config ->> 'drop_created_before' FROM timescaledb_information.jobs
    WHERE (hypertable_schema, hypertable_name, proc_name) = (%s, %s, 'policy_retention') AND scheduled"""


def list_aggregates(connection: Connection, table: str) -> list[tuple[str, list[int | str | None]]]:
    """List a hypertable's continuous aggregates, each with the `start_offset` of its refresh policies."""
    return fetch(connection, _AGGREGATES, table.split(".", 1))


def find_unsafe_refreshes(connection: Connection, dataset: Dataset) -> Iterator[InventoryItem]:
    """Yield the continuous aggregates whose refreshes can reach rows that have moved."""
    if (age := dataset.policy.hot_age) is None:
        return
    for name, offsets in list_aggregates(connection, dataset.table):
        windows = [_parse_offset(connection, dataset, offset) for offset in offsets]
        if not windows:
            yield InventoryItem(dataset.table, regclass(dataset.table), "manual refresh", name, str(age))
        elif not all(window and is_never_longer(window, age) for window in windows):
            yield InventoryItem(dataset.table, regclass(dataset.table), "long refresh", name, str(age))


def find_unsafe_retentions(connection: Connection, dataset: Dataset) -> Iterator[InventoryItem]:
    """Yield the hypertable's retention policy, if it drops rows that the dataset's own retention keeps."""
    policy = dataset.policy
    for offset, created_before in fetch(connection, _RETENTIONS, dataset.table.split(".", 1)):
        drop_after = _parse_offset(connection, dataset, offset)
        if drop_after and policy.retention and is_never_longer(policy.retention, drop_after):
            continue
        moves_first = drop_after and policy.hot_age and not is_never_longer(drop_after, policy.hot_age)
        kind = "late retention job" if moves_first else "retention job"
        yield InventoryItem(
            dataset.table, regclass(dataset.table), kind, "retention_job", str(offset or created_before)
        )


def _parse_offset(connection: Connection, dataset: Dataset, offset: int | str | None) -> Span | None:
    """Convert a TimescaleDB job's offset to a `Span`, rounded up to whole hours; None if it is unlimited.

    The offset is an interval, or an integer in the unit of the time column.
    """
    if isinstance(offset, int):
        at = time_of(dataset, offset)
        span = Span(hours=math.ceil((at - EPOCH) / timedelta(hours=1))) if at else None
    else:
        statement = """SELECT (12 * extract(year FROM i) + extract(month FROM i))::int, extract(day FROM i)::int,
                              ceil(extract(epoch FROM i - date_trunc('day', i)) / 3600)::int
                       FROM CAST(%s AS interval) i WHERE isfinite(i)"""
        span = next((Span(*row) for row in fetch(connection, statement, (offset,))), None)
    if span and span.months / 12 + (span.days + span.hours / 24) / 365 <= YEARS_MAX:
        return span
    return None
