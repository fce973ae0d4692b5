"""Store the warm tier in TimescaleDB: `warm.<dataset>` is a hypertable with exactly one chunk per unit (time range).

Chunks are attached with the unit's own bounds, so months and years are single chunks too. Compression converts a chunk
to the columnstore in place, so the chunk keeps its name. Triggers block writes to the hypertable and to each chunk. A
chunk is also frozen, but only until it is compressed, because TimescaleDB refuses pg_dump's COPY from a chunk that is
both frozen and compressed.

The functions run in the caller's transaction. Requires TimescaleDB 2.23 or later under the Timescale licence.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import timedelta
from typing import override

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Column, Dataset, Unit
from tiering.model.table_time import time_axis
from tiering.policy.spans import EPOCH
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    Postgres,
    execute,
    execute_format,
    fetch_one,
    fetch_value,
    identifier,
)
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.value_sizes import has_toast_data, measure_largest_row
from tiering.stores.warm.native import NativeWarm, WarmTables, select_all, table_definition
from tiering.stores.warm.segments import SEGMENT_ROWS

_BATCH_BYTES = 64 << 20
_COMPRESSED_TABLE = """SELECT nspname || '.' || relname FROM _timescaledb_catalog.compression_settings
                       JOIN pg_class c ON c.oid = compress_relid JOIN pg_namespace n ON n.oid = relnamespace
                       WHERE relid = %s::regclass"""


class TimescaleWarm:
    """Stores each warm time range as one chunk of the TimescaleDB hypertable `warm.<dataset>`."""

    def install(self, connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> None:
        """Create the hypertable with the hot table's columns and key, and configure its columnstore."""
        parent = partitions.warm_parent(dataset.name)
        execute_format(connection, "CREATE TABLE IF NOT EXISTS {} ({})", parent, table_definition(dataset, columns))
        if not _is_hypertable(connection, parent):
            _create_hypertable(connection, parent, dataset)

    def compressed_types(self, dataset: Dataset, columns: Sequence[Column]) -> dict[str, str]:
        """Return an empty dict, because TimescaleDB compresses chunks in place and needs no separate table."""
        return {}

    def relation(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, columns: Sequence[Column]
    ) -> sql.Composable:
        """Return SQL for a FROM clause that reads a time range's chunk, including both heap and columnstore rows."""
        if _is_columnstore(connection, record.location):
            return self.compressed_relation(connection, dataset, record.location, columns)
        return identifier(record.location)

    def all_rows_selects(
        self, dataset: Dataset, columns: Sequence[Column], *, within: bool = False
    ) -> list[sql.Composable]:
        """Return one SELECT over the hypertable, which prunes chunks by the rows' time."""
        return [select_all(partitions.warm_parent(dataset.name), columns)]

    def put(self, connection: Connection, dataset: Dataset, unit: Unit, table: str) -> str:
        """Rename the table into the warm schema, attach it as a chunk and freeze it.

        This copies nothing, but TimescaleDB scans the table once to validate the chunk's bounds.
        """
        location = partitions.warm_partition(unit)
        partitions.rename_table(connection, table, location)
        partitions.block_writes(connection, location)
        partitions.align_columns(connection, partitions.warm_parent(dataset.name), location)
        _attach_chunk(connection, dataset, unit, location)
        # If a chunk already covers the range, `attach_chunk` can return without having attached the table.
        if partitions.parent_table(connection, location) != partitions.warm_parent(dataset.name):
            cause = f"{partitions.warm_parent(dataset.name)} already has another chunk for this time range"
            hint = "Rows were written directly to the warm table. Move them to the hot table and drop the chunk."
            raise errors.PermanentError("attach", str(unit), cause, hint)
        _freeze_chunk(connection, location)
        return location

    def take(self, connection: Connection, dataset: Dataset, record: UnitRecord, trash: str) -> str:
        """Detach a time range's chunk, and rename it to `trash`, where it is kept for undo.

        A columnstore chunk cannot be detached, so its rows are copied to `trash` and the chunk is dropped in the same
        transaction. That copy is only read for an undo, so it has no index.
        """
        location = record.location
        _unfreeze_chunk(connection, location)
        # This function (see `protect_columnstore`) would make the DROP below fail.
        execute_format(connection, "DROP FUNCTION IF EXISTS warm.keep_chunk({})", location)
        if _is_columnstore(connection, location):
            execute_format(connection, "CREATE TABLE {} AS TABLE {}", trash, location)
            partitions.drop(connection, location)
        else:
            execute(connection, "CALL detach_chunk(%s::regclass)", (regclass(location),))
            partitions.rename_table(connection, location, trash)
        return trash

    def compress(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, unit: Unit, columns: Sequence[Column]
    ) -> str:
        """Convert the chunk to the columnstore in place, and return its unchanged name. It is safe to call this again.

        The uncompressed rows are gone after the commit, so the caller must compare the rows before and after the
        conversion within the same transaction.
        """
        _unfreeze_chunk(connection, record.location)
        _limit_batch_rows(connection, record.location, columns)
        execute(
            connection, "SELECT compress_chunk(%s::regclass, if_not_compressed => true)", (regclass(record.location),)
        )
        protect_columnstore(connection, record.location)
        execute_format(connection, "ANALYZE {}", record.location)
        return record.location

    def swap_compressed(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, compressed: str, trash: str
    ) -> tuple[str, str | None]:
        """Do nothing: the chunk was compressed in place."""
        return compressed, None

    def compressed_relation(
        self, connection: Connection, dataset: Dataset, compressed: str, columns: Sequence[Column]
    ) -> sql.Composable:
        """Return the chunk as a subquery: columnstore rows have no ctid, so they cannot be read in block ranges."""
        return sql.SQL("({}) AS packed").format(select_all(compressed, columns))

    def size_bytes(self, connection: Connection, dataset: Dataset, location: str) -> int:
        """Return the size of a chunk (heap and columnstore) or of a plain table, including indexes and TOAST."""
        schema, name = location.split(".", 1)
        row = None
        if partitions.parent_table(connection, location) == partitions.warm_parent(dataset.name):
            row = fetch_one(
                connection,
                """SELECT total_bytes FROM chunks_detailed_size(%s::regclass)
                   WHERE chunk_schema = %s AND chunk_name = %s""",
                (regclass(partitions.warm_parent(dataset.name)), schema, name),
            )
        return int(row[0]) if row else partitions.size_bytes(connection, location)


class ChosenWarm(WarmTables):
    """Delegates to TimescaleDB for the datasets that can use it, and to native partitions for the others.

    Each dataset's backend is chosen on first use.
    """

    def __init__(self, database: Postgres) -> None:
        self._database = database
        self._chosen: dict[str, WarmTables] = {}

    def compressed_types(self, dataset: Dataset, columns: Sequence[Column]) -> dict[str, str]:
        """Return the column types of the table of compressed data, from the backend that `install` chose."""
        return self._chosen[dataset.name].compressed_types(dataset, columns)

    def all_rows_selects(
        self, dataset: Dataset, columns: Sequence[Column], *, within: bool = False
    ) -> list[sql.Composable]:
        """Return the SELECTs for all of a dataset's warm rows. Connects only if its backend has not been chosen yet."""
        if dataset.name not in self._chosen:
            with self._database.transaction("inspect", dataset.name) as connection:
                self._backend_for(connection, dataset)
        return self._chosen[dataset.name].all_rows_selects(dataset, columns, within=within)

    @override
    def install(self, connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> None:
        self._backend_for(connection, dataset).install(connection, dataset, columns)

    @override
    def relation(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, columns: Sequence[Column]
    ) -> sql.Composable:
        return self._backend_for(connection, dataset).relation(connection, dataset, record, columns)

    @override
    def put(self, connection: Connection, dataset: Dataset, unit: Unit, table: str) -> str:
        return self._backend_for(connection, dataset).put(connection, dataset, unit, table)

    @override
    def take(self, connection: Connection, dataset: Dataset, record: UnitRecord, trash: str) -> str:
        return self._backend_for(connection, dataset).take(connection, dataset, record, trash)

    @override
    def compress(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, unit: Unit, columns: Sequence[Column]
    ) -> str:
        return self._backend_for(connection, dataset).compress(connection, dataset, record, unit, columns)

    @override
    def swap_compressed(
        self, connection: Connection, dataset: Dataset, record: UnitRecord, compressed: str, trash: str
    ) -> tuple[str, str | None]:
        return self._backend_for(connection, dataset).swap_compressed(connection, dataset, record, compressed, trash)

    @override
    def compressed_relation(
        self, connection: Connection, dataset: Dataset, compressed: str, columns: Sequence[Column]
    ) -> sql.Composable:
        return self._backend_for(connection, dataset).compressed_relation(connection, dataset, compressed, columns)

    @override
    def size_bytes(self, connection: Connection, dataset: Dataset, location: str) -> int:
        return self._backend_for(connection, dataset).size_bytes(connection, dataset, location)

    def _backend_for(self, connection: Connection, dataset: Dataset) -> WarmTables:
        if dataset.name not in self._chosen:
            self._chosen[dataset.name] = choose_backend(connection, dataset)
        return self._chosen[dataset.name]


def choose_backend(connection: Connection, dataset: Dataset) -> WarmTables:
    """Choose a dataset's backend: that of its existing warm table, or else TimescaleDB if it is usable.

    The extension being installed is not enough. A dataset that started on native partitions stays on them; without the
    Timescale licence there is no columnstore; and versions before 2.23 cannot attach a table.
    """
    parent = partitions.warm_parent(dataset.name)
    if partitions.partition_column(connection, parent) is not None or not time_axis(dataset).is_native:
        return NativeWarm()
    is_usable = fetch_value(
        connection,
        """SELECT to_regprocedure('attach_chunk(regclass,regclass,jsonb)') IS NOT NULL
                  AND current_setting('timescaledb.license', true) = 'timescale'
           FROM pg_extension WHERE extname = 'timescaledb'""",
    )
    return TimescaleWarm() if is_usable else NativeWarm()


def _is_hypertable(connection: Connection, table: str) -> bool:
    statement = """SELECT compression_enabled FROM timescaledb_information.hypertables
                   WHERE hypertable_schema = %s AND hypertable_name = %s"""
    return bool(fetch_value(connection, statement, tuple(table.split(".", 1))))


def _create_hypertable(connection: Connection, table: str, dataset: Dataset) -> None:
    execute(
        connection,
        """SELECT create_hypertable(%s::regclass,
               by_range(%s, make_interval(months => %s, days => %s, hours => %s)),
               create_default_indexes => false, if_not_exists => true)""",
        (regclass(table), dataset.time_column, dataset.unit.months, dataset.unit.days, dataset.unit.hours),
    )
    key = (dataset.time_column, *dataset.table_key) if dataset.table_key else dataset.key
    time_index = key.index(dataset.time_column)
    # A segment is one series, identified by the key columns before the time. Later key columns only break ties.
    segment = key[:time_index]
    order = key[time_index:]
    options = sql.SQL("timescaledb.enable_columnstore, timescaledb.orderby = {}").format(
        sql.Literal(_quote_columns(order))
    )
    if segment:
        options += sql.SQL(", timescaledb.segmentby = {}").format(sql.Literal(_quote_columns(segment)))
    execute_format(connection, "ALTER TABLE {} SET ({})", table, options)
    # A statement trigger on the hypertable: before 2.29 a frozen columnstore chunk still allows DELETE, and a row
    # outside any unit would create an unrecorded chunk. Applications write to the hot table.
    _refuse_statements(connection, table)


def _refuse_statements(connection: Connection, table: str) -> None:
    trigger = """CREATE OR REPLACE TRIGGER sealed_table BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {}
                 FOR EACH STATEMENT EXECUTE FUNCTION tiering.refuse_sealed_write()"""
    execute_format(connection, trigger, table)


def _attach_chunk(connection: Connection, dataset: Dataset, unit: Unit, location: str) -> None:
    """Attach a table to the warm hypertable as a chunk that covers exactly the given time range."""
    bounds = [(instant - EPOCH) // timedelta(microseconds=1) for instant in (unit.begin, unit.end)]
    execute(
        connection,
        "CALL attach_chunk(%s::regclass, %s::regclass, %s::jsonb)",
        (regclass(partitions.warm_parent(dataset.name)), regclass(location), json.dumps({dataset.time_column: bounds})),
    )


def _limit_batch_rows(connection: Connection, location: str, columns: Sequence[Column]) -> None:
    """Limit the rows per compressed batch, so that batches of the chunk's largest rows stay within `_BATCH_BYTES`.

    The setting lasts until the transaction ends.
    """
    row_bytes = measure_largest_row(connection, location, columns) if has_toast_data(connection, location) else 0
    if row_bytes * SEGMENT_ROWS > _BATCH_BYTES:
        statement = """SELECT set_config(name, %s, true) FROM pg_settings
                       WHERE name = 'timescaledb.compression_batch_size_limit' AND context = 'user'"""
        execute(connection, statement, (str(max(1, _BATCH_BYTES // row_bytes)),))


def protect_columnstore(connection: Connection, location: str) -> None:
    """Protect a compressed chunk with triggers instead of freezing it, so that pg_dump can read it.

    An empty function that depends on the chunk's row type makes `drop_chunks` and retention policies fail.
    """
    if not fetch_value(connection, "SELECT to_regprocedure(%s)", (f"warm.keep_chunk({regclass(location)})",)):
        execute_format(connection, "CREATE FUNCTION warm.keep_chunk({}) RETURNS void LANGUAGE sql AS ''", location)
        _unfreeze_chunk(connection, location)
        _refuse_statements(connection, location)  # row triggers do not see compressed rows
        # A TRUNCATE of the chunk becomes one of the internal table that has those rows.
        _refuse_statements(connection, fetch_value(connection, _COMPRESSED_TABLE, (regclass(location),)))


def _freeze_chunk(connection: Connection, location: str) -> None:
    execute(connection, "SELECT _timescaledb_functions.freeze_chunk(%s::regclass)", (regclass(location),))


def _unfreeze_chunk(connection: Connection, location: str) -> None:
    execute(connection, "SELECT _timescaledb_functions.unfreeze_chunk(%s::regclass)", (regclass(location),))


def _is_columnstore(connection: Connection, location: str) -> bool:
    """Return whether TimescaleDB reports a chunk as compressed.

    Tiering's own metadata may be out of date, because a move may have compressed the chunk and then stopped before
    recording that.
    """
    statement = "SELECT is_compressed FROM timescaledb_information.chunks WHERE chunk_schema = %s AND chunk_name = %s"
    return bool(fetch_value(connection, statement, tuple(location.split(".", 1))))


def _quote_columns(columns: Sequence[str]) -> str:
    return ", ".join('"' + name.replace('"', '""') + '"' for name in columns)
