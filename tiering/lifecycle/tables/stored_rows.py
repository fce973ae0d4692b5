"""Find the rows outside the hot table that have the keys of some given rows, so that a write can be compared with them.

Units are streamed one at a time through a temporary table of the hot database, so memory does not grow with them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.lake import readable
from tiering.lifecycle.move_context import require_equal_fingerprints, retry_policy
from tiering.lifecycle.plan.grid import Bounds, UnitGrid
from tiering.lifecycle.schema.columns import column_aligner, read_layout
from tiering.lifecycle.schema.table_layout import table_layout_of
from tiering.lifecycle.tables.stored_unit import RowFilter, open_stored_unit
from tiering.model import Column, Dataset, Kind, Tier
from tiering.stores.arrow.times import row_times
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import list_unit_records
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, fetch, identifier
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.times import as_timestamptz
from tiering.stores.warm.rehydrate import list_copies

VALUES_MAX = 1000
"""Rows are filtered by a key column before they are copied, if the given rows have at most this many values in it."""

_UNIT_TABLE = "pg_temp.tiering_unit_rows"


def same_key(dataset: Dataset, alias: str, other_alias: str) -> sql.Composable:
    """Return the condition that the rows of two aliases have the same key. In an append-only table none do."""
    if dataset.append_only:
        return sql.SQL("false")
    return sql.SQL(" AND ").join(
        sql.SQL("{} = {}").format(sql.Identifier(alias, name), sql.Identifier(other_alias, name))
        for name in dataset.key
    )


def find_stored_rows(
    stores: Stores, connection: Connection, dataset: Dataset, input_table: str, result_table: str, now: datetime | None
) -> list[UnitRecord]:
    """Create the temporary table `result_table` with the sealed, warm and cold rows whose keys are in `input_table`.

    It has the hot table's columns, and lasts until the end of the transaction. A row in the hot table takes
    precedence over one in `result_table`. Units in deep archive need `now`; without it they are left out and returned.

    Raises:
        InDeepArchive: a unit must be restored first; the restore has been requested.
    """
    table_layout_of(connection, dataset).block_seals(connection)
    layout, sealed = read_layout(stores, dataset), partitions.sealed_parent(dataset.name)
    create = "CREATE TEMP TABLE {} ON COMMIT DROP AS TABLE {} WITH NO DATA"
    execute_format(connection, create, result_table, partitions.hot_parent(dataset))
    live_ids = {column.field_id for column in layout.require_compatible()}
    columns = tuple(column for column in layout.stored if column.field_id in live_ids)

    def insert_matches(relation: sql.Composable) -> None:
        execute_format(
            connection,
            """INSERT INTO {0} ({1}) SELECT {1} FROM (SELECT * FROM {2}) s
               WHERE EXISTS (SELECT FROM {3} g WHERE {4}) AND NOT EXISTS (SELECT FROM {0} f WHERE {5})""",
            result_table, column_list([c.name for c in columns]), relation, input_table,
            same_key(dataset, "g", "s"), same_key(dataset, "f", "s"),
        )  # fmt: skip

    execute_format(connection, "CREATE INDEX ON {} ({})", result_table, column_list(dataset.key))
    if partitions.list_partitions(connection, dataset, sealed):
        insert_matches(column_aligner(connection, sealed, columns)(identifier(sealed)))
    records = _read_unit_records(stores, dataset)
    ranges = _read_time_ranges(connection, dataset, input_table, UnitGrid.of(dataset.unit, records))
    needed_units = [records[bounds] for bounds in ranges if bounds in records]
    skipped_units = [] if now else [record for record in needed_units if readable.is_deep_archived(record)]
    needed_units = [record for record in needed_units if record not in skipped_units]
    if now:
        readable.require_all_readable(stores, [r for r in needed_units if r.tier is Tier.COLD], now)
    values = _key_values(connection, dataset, input_table, columns)
    for record in needed_units:
        bounds = record.unit.begin, record.unit.end
        _copy_unit(stores, connection, dataset, record, columns, _build_key_filter(dataset, ranges[bounds], values))
        insert_matches(identifier(_UNIT_TABLE))
    execute_format(connection, "ANALYZE {}", result_table)
    return skipped_units


def copy_rows(stores: Stores, connection: Connection, dataset: Dataset, record: UnitRecord, now: datetime) -> str:
    """Copy all rows of a warm or cold unit to a temporary table, and return its name."""
    layout = read_layout(stores, dataset)
    readable.require_all_readable(stores, [record] if record.tier is Tier.COLD else [], now)
    columns = layout.stored[: len(layout.live)]
    _empty_unit_table(connection, columns)
    with open_stored_unit(stores, dataset, record, columns, lock_parent=True) as copy:
        copy.load(connection, _UNIT_TABLE, partial(require_equal_fingerprints, str(record.unit)))
    return _UNIT_TABLE


def _read_unit_records(stores: Stores, dataset: Dataset, begin: datetime | None = None) -> dict[Bounds, UnitRecord]:
    """Return where the units' rows are, from `begin` on. A read copy stands for its cold unit."""
    with stores.warm.transaction("list units of", dataset.name, read_only=True) as connection:
        copies = {copy.unit: copy.as_warm for copy in list_copies(connection, dataset.name)}
        records = list_unit_records(connection, dataset.name, (begin, None))
    return {(r.unit.begin, r.unit.end): copies.get(r.unit, r) for r in records if r.tier is not Tier.EXPIRED}


def _read_time_ranges(
    connection: Connection, dataset: Dataset, input_table: str, grid: UnitGrid
) -> dict[Bounds, Bounds]:
    """Return the first and the last time of the given rows in each unit."""
    time = sql.Identifier(dataset.time_column)
    select = sql.SQL("SELECT min({0}), max({0}) FROM {1} WHERE {2} GROUP BY {3} ORDER BY 1").format(
        as_timestamptz(dataset, time),
        identifier(input_table),
        partitions.dated_condition(dataset),
        partitions.period_start(time, dataset, grid.odd_edges),
    )
    ranges: dict[Bounds, Bounds] = {}
    for first, last in fetch(connection, select):
        bounds = grid.unit_at(first)
        ranges[bounds] = ranges.get(bounds, (first, last))[0], last
    return ranges


def _key_values(
    connection: Connection, dataset: Dataset, input_table: str, columns: Iterable[Column]
) -> dict[str, list[str]]:
    """Return the values of those text columns of the key that have few, and that are compared byte by byte."""
    inexact_columns = fetch(
        connection,
        """SELECT attname FROM pg_attribute JOIN pg_collation c ON c.oid = attcollation
           WHERE attrelid = %s::regclass AND NOT collisdeterministic""",
        (regclass(partitions.hot_parent(dataset)),),
    )
    values = {}
    for name in (
        c.name for c in columns if c.name in dataset.key and c.kind is Kind.TEXT and (c.name,) not in inexact_columns
    ):
        select = sql.SQL("SELECT DISTINCT {} FROM {} LIMIT {}")
        rows = fetch(
            connection, select.format(sql.Identifier(name), identifier(input_table), sql.Literal(VALUES_MAX + 1))
        )
        if len(rows) <= VALUES_MAX:
            values[name] = [value for (value,) in rows]
    return values


def _build_key_filter(dataset: Dataset, times: Bounds, values: Mapping[str, list[str]]) -> RowFilter:
    """Return a function that drops the rows of a batch which cannot have one of the given keys."""

    def filter_batch(batch: pa.RecordBatch) -> pa.RecordBatch:
        at = row_times(batch, dataset)
        first, last = (pa.scalar(time, at.type) for time in times)
        mask = pc.and_(pc.greater_equal(at, first), pc.less_equal(at, last))
        for name, allowed in values.items():
            mask = pc.and_(mask, pc.is_in(batch.column(name), pa.array(allowed, pa.string())))
        return batch.filter(mask)

    return filter_batch


def _copy_unit(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    record: UnitRecord,
    columns: tuple[Column, ...],
    batch_filter: RowFilter,
) -> None:
    """Fill the table of one unit's rows. If the unit has moved since it was listed, read it at its new location."""
    _empty_unit_table(connection, columns)
    for attempt in retry_policy(errors.NotFound, attempts=4, pause=0.05):
        with attempt:
            current_record: UnitRecord | None = record
            if attempt.retry_state.attempt_number > 1:
                current_record = _read_unit_records(stores, dataset, record.unit.begin).get(
                    (record.unit.begin, record.unit.end)
                )
            if current_record:
                with open_stored_unit(stores, dataset, current_record, columns, lock_parent=True) as copy:
                    copy.load_part(connection, _UNIT_TABLE, batch_filter)


def _empty_unit_table(connection: Connection, columns: Sequence[Column]) -> None:
    definition = sql.SQL(", ").join(
        sql.SQL("{} {}").format(sql.Identifier(c.name), sql.SQL(c.pg_type)) for c in columns
    )
    execute_format(connection, "CREATE TEMP TABLE IF NOT EXISTS {} ({}) ON COMMIT DROP", _UNIT_TABLE, definition)
    execute_format(connection, "TRUNCATE {}", _UNIT_TABLE)
