"""Choose the Parquet files on S3 that a query reads.

Each time range has its own file, and small files may also have been combined into a larger, compacted file. A query
uses a compacted file only if it needs every file that was combined into it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from tiering import errors
from tiering.lifecycle.plan import FindingCode
from tiering.query.engine import ColumnDefaults, DatasetScan
from tiering.query.stores import duck
from tiering.stores.ledger.compacted import CompactedFile, list_compacted
from tiering.stores.ledger.object_checks import LiveObject, list_damaged
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

CACHED_BYTES_MAX = 64 << 20
"""If a query reads more bytes of Parquet files than this, DuckDB's file cache is disabled to save memory."""


def open_files(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, cold: Sequence[UnitRecord]
) -> tuple[list[str], ColumnDefaults]:
    """Choose the Parquet files for the time ranges `cold`, and add them to the files that DuckDB may read.

    Return the files, and the default values of the columns that older files lack.
    """
    files, defaults = choose_files(engine, stores, scan, cold)
    if files:
        duck.allow_files(engine, files)
    return files, defaults


def choose_files(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, cold: Sequence[UnitRecord]
) -> tuple[list[str], ColumnDefaults]:
    """Return the Parquet files for the time ranges `cold`, and default values for the columns that older files lack.

    Unlike `open_files`, this does not add the files to DuckDB's list of allowed paths. Use it if DuckDB runs no user
    SQL, so that its file access is never restricted.
    """
    files = [record.location for record in cold]
    if not files:
        return files, ColumnDefaults()
    with stores.warm.transaction("query", scan.dataset.name, read_only=True) as connection:
        suspects = list_damaged(connection)
        compacted = list_compacted(connection, scan.dataset.name)
    objects = [LiveObject.of_unit(record) for record in cold]
    objects = [replace(file, problem=FindingCode.WRONG_HASH) if file.location in suspects else file for file in objects]
    duck.add_lake_files(engine, stores, objects)
    defaults = scan.lake_defaults(engine, stores, files)
    # A location contains its content's hash, so this holds whatever has moved since `cold` was listed.
    unit_files = set(files)
    usable_files = [file for file in compacted if unit_files.issuperset(file.parts) and file.location not in suspects]
    # A compacted file has the defaults and column names of the day it was written, which may since have changed.
    if defaults.typed or defaults.renamed or not (usable_files and _are_files_readable(engine, stores, usable_files)):
        usable_files = []
    replaced_parts = {part for file in usable_files for part in file.parts}
    files = [*(file.location for file in usable_files), *(file for file in files if file not in replaced_parts)]
    if sum(record.size_bytes for record in cold) > CACHED_BYTES_MAX:
        with duck.map_errors("open", "DuckDB"):
            engine.execute("SET enable_external_file_cache = false")
    return files, defaults


def _are_files_readable(engine: duck.Connection, stores: Stores, files: Sequence[CompactedFile]) -> bool:
    """Return whether compacted Parquet files have an intact footer with their recorded row count.

    A bad file is not an error, because the query can read the smaller files that it was made from. DuckDB caches the
    footers that this check reads.
    """
    objects = [LiveObject(file.dataset, None, file.location, file.size_bytes, file.sha256) for file in files]
    duck.add_lake_files(engine, stores, objects)
    try:
        with duck.map_errors("read", files[0].dataset):
            statement = "SELECT sum(num_rows) FROM parquet_file_metadata($1)"
            (count,) = engine.execute(statement, [[file.location for file in files]]).fetchall()[0]
    except errors.TieringError as exc:
        if isinstance(exc, errors.StoreUnavailable) and not duck.is_missing_file(exc):
            raise
        log.info("reading the parts of compacted files dataset=%s cause=%s", files[0].dataset, exc.cause)
        return False
    return bool(count == sum(file.row_count for file in files))
