"""Read the ledger for the data map, the dataset pages and the check for stalled units."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import numpy as np
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Tier, Transition
from tiering.monitor.plan.data_map import UNIT, LifecycleStage, Units, UnitTotal
from tiering.stores.postgres.connection import fetch, fetch_value

POSTGRES_EPOCH = 946_684_800
"""A binary timestamp counts microseconds from 2000-01-01."""

_UNITS = """
SELECT tier, storage_class, is_compressed, array_send(array_agg(begin_at)), array_send(array_agg(end_at)),
       array_send(array_agg(row_count)), array_send(array_agg(size_bytes))
FROM tiering.unit WHERE dataset = %s GROUP BY 1, 2, 3"""
_ARRAY_HEADER_BYTES = 20
_ELEMENT = np.dtype([("length", ">i4"), ("value", ">i8")])

_WHEN_HOT = """
SELECT count(*), coalesce(sum(row_count), 0)::bigint, coalesce(sum(bytes_before), 0)::bigint
FROM (SELECT row_count, bytes_before FROM tiering.move
      WHERE dataset = %s AND transition = 'hot-to-warm' AND row_count > 0 AND bytes_before > 0
      ORDER BY begin_at DESC LIMIT 30) recent"""

_LAST_RUNS = """
SELECT DISTINCT ON (begin_at) begin_at, lease_owner FROM tiering.move
WHERE dataset = %s AND lease_owner <> '' ORDER BY begin_at, move_id DESC"""

# The sweep sets `changed_at` again, so the start of a reclaimed move stands in for its commit.
_COMMITTED_MOVES = """(
SELECT transition, begin_at, CASE state WHEN 'COMMITTED' THEN changed_at ELSE planned_at END AS at
FROM tiering.move WHERE dataset = %s AND state IN ('COMMITTED', 'RECLAIMED')) committed"""

# Only the end of the audit trail, which has no index on these columns.
_LAST_RELEASE = """
SELECT max(at) FROM (SELECT at, action, dataset FROM tiering.audit ORDER BY audit_id DESC LIMIT 10000) recent
WHERE action IN ('lift-hold', 'release', 'undo') AND dataset = ANY(%s)"""


def moved_units(connection: Connection, dataset: Dataset) -> list[Units]:
    """Read the units that have left the hot tier, as one array for each stage."""
    by_stage = []
    for tier, storage_class, is_compressed, *arrays in fetch(connection, _UNITS, (dataset.name,)):
        begins, ends, rows, sizes = (np.frombuffer(a, _ELEMENT, offset=_ARRAY_HEADER_BYTES)["value"] for a in arrays)
        units = np.empty(len(begins), UNIT)
        units["begin"] = begins // 10**6 + POSTGRES_EPOCH
        units["end"] = ends // 10**6 + POSTGRES_EPOCH
        units["rows"] = rows
        units["bytes"] = sizes
        units["stage"] = LifecycleStage.of(dataset, Tier(tier), storage_class, is_compressed)
        by_stage.append(units)
    return by_stage


def size_when_hot(connection: Connection, dataset: str) -> UnitTotal:
    """Sum the sizes that the most recently moved units had in the hot tier."""
    return UnitTotal(*fetch(connection, _WHEN_HOT, (dataset,))[0])


def quarantine_counts(connection: Connection) -> dict[str, int]:
    """Return dataset → the number of its quarantined units."""
    return dict(fetch(connection, "SELECT dataset, count(*) FROM tiering.move WHERE state = 'QUARANTINED' GROUP BY 1"))


def last_runs(connection: Connection, dataset: str) -> dict[datetime, str]:
    """Return unit start → the run that last worked on the unit."""
    return dict(fetch(connection, _LAST_RUNS, (dataset,)))


def last_moved_at(connection: Connection, dataset: str) -> datetime | None:
    """Return when a dataset's policy last moved any of its rows."""
    statement = f"SELECT max(at) FROM {_COMMITTED_MOVES} WHERE transition NOT IN ('delete', 'untier')"
    at: datetime | None = fetch_value(connection, statement, (dataset,))
    return at


def move_times(connection: Connection, dataset: str, since: datetime) -> dict[Transition, dict[datetime, datetime]]:
    """Return transition → unit start → the time of its last such move, for the moves since a time."""
    statement = f"SELECT transition, begin_at, max(at) FROM {_COMMITTED_MOVES} WHERE at >= %s GROUP BY 1, 2"
    times: dict[Transition, dict[datetime, datetime]] = {}
    for transition, begin, at in fetch(connection, statement, (dataset, since)):
        times.setdefault(Transition(transition), {})[begin] = at
    return times


def last_released_at(connection: Connection, datasets: Sequence[str]) -> datetime | None:
    """Return when an operator last made a unit of these datasets due: by ending a hold or quarantine, or by an undo."""
    at: datetime | None = fetch_value(connection, _LAST_RELEASE, (list(datasets),))
    return at


def waits_for_budget(connection: Connection, datasets: Sequence[str]) -> bool:
    """Return whether a move of one of these datasets waits for disk space or WAL."""
    return bool(fetch(connection, "SELECT FROM tiering.budget_wait WHERE dataset = ANY(%s)", (list(datasets),)))
