"""Store the minimum and maximum of each key column in a Parquet file, so that searches can skip the file.

The values are stored inside the file's checksum record, `tiering.unit.fingerprint`. Every release of Tiering replaces
that record whenever it replaces the file. The values therefore always describe the current file, and never retain the
key of a row that was erased. The functions run in the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.connection import execute, fetch


def put_key_ranges(connection: Connection, record: UnitRecord, ranges: Mapping[int, tuple[Any, Any]]) -> None:
    """Record the minimum and maximum of each key column in a Parquet file. Do nothing if the file has been replaced.

    `ranges` maps a column's field ID to (minimum, maximum).
    """
    statement = """UPDATE tiering.unit SET fingerprint = jsonb_set(fingerprint, '{key_ranges}', %s)
                   WHERE dataset = %s AND begin_at = %s AND tier = 'cold' AND location = %s"""
    execute(connection, statement, (json.dumps(ranges), record.unit.dataset, record.unit.begin, record.location))


def read_key_ranges(connection: Connection, records: Sequence[UnitRecord], field_id: int) -> dict[str, list[Any]]:
    """Map each Parquet file's location to the recorded [minimum, maximum] of a key column, if there is one.

    All `records` must belong to one dataset.
    """
    begins = [record.unit.begin for record in records]
    statement = """SELECT location, bounds FROM tiering.unit, jsonb_extract_path(fingerprint, 'key_ranges', %s) bounds
                   WHERE dataset = %s AND begin_at BETWEEN %s AND %s AND bounds IS NOT NULL"""
    rows = fetch(connection, statement, (str(field_id), records[0].unit.dataset, min(begins), max(begins)))
    return dict(rows)


def list_files_without_ranges(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the Parquet files whose minimum and maximum keys have not been recorded yet."""
    statement = """SELECT location FROM tiering.unit
                   WHERE dataset = %s AND tier = 'cold' AND NOT fingerprint ? 'key_ranges'"""
    return {location for (location,) in fetch(connection, statement, (dataset,))}
