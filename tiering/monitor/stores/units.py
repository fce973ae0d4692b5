"""Read the ledger for the data map and the dataset pages."""

from __future__ import annotations

from datetime import datetime

import numpy as np
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Tier
from tiering.monitor.plan.data_map import UNIT, LifecycleStage, Units, UnitTotal
from tiering.stores.postgres.connection import fetch

POSTGRES_EPOCH = 946_684_800
"""A binary timestamp counts microseconds from 2000-01-01."""

_UNITS = """
SELECT tier, storage_class, is_compressed, array_send(array_agg(begin_at)), array_send(array_agg(end_at)),
       array_send(array_agg(row_count)), array_send(array_agg(size_bytes))
FROM tiering.unit WHERE dataset = %s GROUP BY 1, 2, 3"""
_ARRAY_HEADER_BYTES, _ELEMENT = 20, np.dtype([("length", ">i4"), ("value", ">i8")])

_WHEN_HOT = """
SELECT count(*), coalesce(sum(row_count), 0)::bigint, coalesce(sum(bytes_before), 0)::bigint
FROM (SELECT row_count, bytes_before FROM tiering.move
      WHERE dataset = %s AND transition = 'hot-to-warm' AND row_count > 0 AND bytes_before > 0
      ORDER BY begin_at DESC LIMIT 30) recent"""

_LAST_RUNS = """
SELECT DISTINCT ON (begin_at) begin_at, lease_owner FROM tiering.move
WHERE dataset = %s AND lease_owner <> '' ORDER BY begin_at, move_id DESC"""


def moved_units(connection: Connection, dataset: Dataset) -> list[Units]:
    """Read the units that have left the hot tier, as one array for each stage."""
    by_stage = []
    for tier, storage_class, is_compressed, *arrays in fetch(connection, _UNITS, (dataset.name,)):
        begins, ends, rows, sizes = (np.frombuffer(a, _ELEMENT, offset=_ARRAY_HEADER_BYTES)["value"] for a in arrays)
        units = np.empty(len(begins), UNIT)
        units["begin"], units["end"] = begins // 10**6 + POSTGRES_EPOCH, ends // 10**6 + POSTGRES_EPOCH
        units["rows"], units["bytes"] = rows, sizes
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
