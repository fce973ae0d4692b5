"""Load a dataset's moved time ranges from Tiering's metadata tables into NumPy arrays.

The monitor uses the arrays to summarise which tier holds each part of the dataset (`plan/data_map.py`).
"""

from __future__ import annotations

import numpy as np
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Tier
from tiering.monitor.plan.data_map import UNIT, LifecycleStage, Units, UnitTotal
from tiering.stores.ledger.statistics import (
    read_unit_arrays,
    sum_hot_sizes,
)

POSTGRES_EPOCH = 946_684_800
"""2000-01-01 as Unix time. PostgreSQL's binary timestamps count microseconds from that date."""

_ARRAY_HEADER_BYTES = 20
_ELEMENT = np.dtype([("length", ">i4"), ("value", ">i8")])


def moved_units(connection: Connection, dataset: Dataset) -> list[Units]:
    """Read a dataset's time ranges that have left the hot tier, as one array for each `LifecycleStage`."""
    by_stage = []
    for tier, storage_class, is_compressed, *arrays in read_unit_arrays(connection, dataset.name):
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
    """Sum the sizes that a dataset's most recently moved time ranges had in the hot tier."""
    return UnitTotal(*sum_hot_sizes(connection, dataset))
