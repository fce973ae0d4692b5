"""Drop the read copy of a cold unit, which is a partition of the warm table."""

from __future__ import annotations

from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.ledger.read_copies import (
    lock_copy,
    pop_copy_record,
)
from tiering.stores.postgres import partitions
from tiering.stores.warm.native import WarmTables


def drop_read_copy(connection: Connection, warm: WarmTables, dataset: Dataset, begin: datetime) -> None:
    """Drop a unit's read copy of any generation, and its record, under the copy's lock.

    Every merge, expiry and erasure of a cold unit calls this before it updates the ledger.
    """
    lock_copy(connection, dataset.name, begin)
    for copy in pop_copy_record(connection, dataset.name, begin):
        if partitions.relation_exists(connection, copy.location):
            trash = partitions.trash_table(copy.unit, 0, "copy")
            partitions.drop(connection, warm.take(connection, dataset, copy.as_warm, trash))
