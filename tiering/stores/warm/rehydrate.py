"""Drop a read copy: a temporary copy of cold data that was loaded into the warm table as a partition."""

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
    """Drop the temporary warm copy of the cold time range that starts at `begin`, and delete the record of that copy.

    This takes the copy's lock, and drops the copy whichever version of the data it holds. Every merge, expiry and
    erasure of cold data calls this before it updates Tiering's metadata tables.
    """
    lock_copy(connection, dataset.name, begin)
    for copy in pop_copy_record(connection, dataset.name, begin):
        if partitions.relation_exists(connection, copy.location):
            trash = partitions.trash_table(copy.unit, 0, "copy")
            partitions.drop(connection, warm.take(connection, dataset, copy.as_warm, trash))
