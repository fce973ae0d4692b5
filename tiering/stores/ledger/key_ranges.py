"""The lowest and the highest value of each key column in a cold unit's file. Functions join the caller's transaction.

They are the member `key_ranges` of the unit's fingerprint, and are copied to no other record. Every release replaces
the fingerprint with the file, so a range neither describes another file nor outlives an erased row.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.connection import execute, fetch


def put_key_ranges(connection: Connection, record: UnitRecord, ranges: Mapping[int, tuple[Any, Any]]) -> None:
    """Record a file's ranges by field id, unless its unit has another file by now."""
    statement = """UPDATE tiering.unit SET fingerprint = jsonb_set(fingerprint, '{key_ranges}', %s)
                   WHERE dataset = %s AND begin_at = %s AND tier = 'cold' AND location = %s"""
    execute(connection, statement, (json.dumps(ranges), record.unit.dataset, record.unit.begin, record.location))


def read_key_ranges(connection: Connection, records: Sequence[UnitRecord], field_id: int) -> dict[str, list[Any]]:
    """Return a column's range by location, for those files of one dataset that have one."""
    begins = [record.unit.begin for record in records]
    statement = """SELECT location, bounds FROM tiering.unit, jsonb_extract_path(fingerprint, 'key_ranges', %s) bounds
                   WHERE dataset = %s AND begin_at BETWEEN %s AND %s AND bounds IS NOT NULL"""
    rows = fetch(connection, statement, (str(field_id), records[0].unit.dataset, min(begins), max(begins)))
    return dict(rows)


def list_files_without_ranges(connection: Connection, dataset: str) -> set[str]:
    """Return the locations of the cold units for which `put_key_ranges` has yet to be called."""
    statement = """SELECT location FROM tiering.unit
                   WHERE dataset = %s AND tier = 'cold' AND NOT fingerprint ? 'key_ranges'"""
    return {location for (location,) in fetch(connection, statement, (dataset,))}
