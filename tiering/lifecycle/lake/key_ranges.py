"""Record the minimum and maximum key values of each Parquet file, so that queries can skip the file.

A file without recorded ranges is always read.
"""

from __future__ import annotations

import logging
from typing import Any

from tiering import errors
from tiering.lifecycle.integrity.checked_file import open_checked
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.model import Dataset, Form
from tiering.stores.ledger.key_ranges import list_files_without_ranges, put_key_ranges
from tiering.stores.ledger.object_checks import LiveObject, list_damaged
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import list_unit_records
from tiering.stores.opening import Stores
from tiering.stores.parquet.ranges import read_value_ranges
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

log = logging.getLogger(__name__)

_FILES_PER_COMMIT = 200


def measure_key_ranges(stores: Stores, dataset: Dataset, record: UnitRecord) -> dict[int, tuple[Any, Any]]:
    """Read the minimum and maximum of each key column, except the time column, from a Parquet file on S3."""
    with open_checked(stores, LiveObject.of_unit(record)) as file:
        return read_value_ranges(file, set(dataset.key) - {dataset.time_column}, record.location)


def record_missing_ranges(stores: Stores, dataset: Dataset) -> None:
    """Record the minimum and maximum key values of the Parquet files that lack them."""
    if dataset.form is not Form.TABLE:
        return
    with stores.warm.transaction("list key ranges of", dataset.name, read_only=True) as connection:
        locations = list_files_without_ranges(connection, dataset.name).difference(list_damaged(connection))
        records = list_unit_records(connection, dataset.name) if locations else []
    records = [record for record in records if record.location in locations and not is_deep_archived(record)]
    for start in range(0, len(records), _FILES_PER_COMMIT):
        measured = []
        for record in records[start : start + _FILES_PER_COMMIT]:
            try:
                measured.append((record, measure_key_ranges(stores, dataset, record)))
            except (errors.NotFound, errors.InDeepArchive, errors.CorruptCopy) as exc:  # left to `fsck`
                log.warning("The key ranges of the lake file %s were not read: %s", record.location, exc.cause)
        with stores.warm.transaction(
            "record key ranges of", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS
        ) as connection:
            for record, ranges in measured:
                put_key_ranges(connection, record, ranges)
