"""Decide which time ranges of a TimescaleDB hypertable can be moved as whole chunks instead of row by row.

This module only reads. tables/chunk_export.py moves the chunks.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.lifecycle.planning.direct_exports import allows_direct_export, select_exportable_units
from tiering.model import Dataset, Unit
from tiering.stores.opening import Stores
from tiering.stores.postgres.hypertables import chunks as hypertable
from tiering.stores.postgres.hypertables.chunks import Chunk

UNCOMPRESSED_ROWS_MAX = 50_000
BATCHES_MAX = 1_000_000
"""The maximum number of compressed batches in a time range that is moved as whole TimescaleDB chunks.

The limit exists because the commit reads the batch headers, and any uncompressed rows, while the hypertable is locked.
"""


def find_whole_chunks(stores: Stores, dataset: Dataset, units: Sequence[Unit], now: datetime) -> dict[Unit, int]:
    """Return the time ranges that can be moved as whole TimescaleDB chunks, each with its size on disk."""
    if not units or not allows_direct_export(stores, dataset):
        return {}
    with stores.hot.transaction("list chunks of", dataset.table) as connection:
        all_chunks = hypertable.list_chunks(connection, dataset)
        if not all_chunks or not hypertable.can_drop_chunks(connection, dataset.table):
            return {}
    sizes = {}
    for unit in select_exportable_units(stores, dataset, units, now):
        with stores.hot.transaction("measure chunks of", unit.name) as connection:
            if chunks := select_chunks(connection, all_chunks, unit):
                sizes[unit] = hypertable.measure_chunks(connection, chunks)
    return sizes


def select_chunks(connection: Connection, all_chunks: Sequence[Chunk], unit: Unit) -> list[Chunk]:
    """Return a time range's TimescaleDB chunks if they lie wholly inside it and are nearly all compressed, else an
    empty list.
    """
    chunks = [chunk for chunk in all_chunks if chunk.begin < unit.end and unit.begin < chunk.end]
    batch_tables = hypertable.list_batch_tables(chunks)
    if not batch_tables or any(chunk.begin < unit.begin or unit.end < chunk.end for chunk in chunks):
        return []
    if hypertable.has_more_tuples(connection, [chunk.name for chunk in chunks], UNCOMPRESSED_ROWS_MAX):
        return []
    has_batches = hypertable.has_more_tuples(connection, batch_tables, 0)
    return chunks if has_batches and not hypertable.has_more_tuples(connection, batch_tables, BATCHES_MAX) else []
