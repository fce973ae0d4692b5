"""Look up rows by key in the warm and cold tiers, so that a write can be compared with the rows already stored.

One time range at a time is streamed through a temporary table in the hot database, so memory use stays constant.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from functools import partial

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lake import readable
from tiering.lifecycle.move_context import require_equal_fingerprints
from tiering.lifecycle.plan.grid import Bounds, UnitGrid
from tiering.lifecycle.retries import retry_not_found
from tiering.lifecycle.schema.columns import column_aligner, read_layout
from tiering.lifecycle.schema.table_layout import table_layout_of
from tiering.lifecycle.tables.stored_unit import RowFilter, open_stored_unit
from tiering.model import Column, Dataset, Tier
from tiering.stores.ledger.read_copies import list_copies
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import list_unit_records
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, fetch, identifier
from tiering.stores.postgres.matching import read_row_filter
from tiering.stores.postgres.times import as_timestamptz

_UNIT_TABLE = "pg_temp.tiering_unit_rows"


def same_key(dataset: Dataset, alias: str, other_alias: str) -> sql.Composable:
    """Return the SQL condition that two aliased rows have the same key; always false for append-only tables."""
    if dataset.append_only:
        return sql.SQL("false")
    return sql.SQL(" AND ").join(
        sql.SQL("{} = {}").format(sql.Identifier(alias, name), sql.Identifier(other_alias, name))
        for name in dataset.key
    )


def rows_by_keys(dataset: Dataset, relation: sql.Composable, table: str, *, are_listed: bool) -> sql.Composable:
    """Return a subquery of the rows whose keys occur in `table` or, if `are_listed` is false, do not occur there."""
    return sql.SQL("(SELECT * FROM (SELECT * FROM {}) r WHERE {} EXISTS (SELECT FROM {} l WHERE {})) AS chosen").format(
        relation, sql.SQL("" if are_listed else "NOT"), identifier(table), same_key(dataset, "r", "l")
    )


def find_stored_rows(
    stores: Stores, connection: Connection, dataset: Dataset, input_table: str, result_table: str, now: datetime | None
) -> list[UnitRecord]:
    """Create the temporary table `result_table` with the moved rows whose keys occur in `input_table`.

    This searches the warm tier, the cold tier and the rows that are being moved. The result has the hot table's columns
    and lasts until the transaction ends. A row in the hot table takes precedence over one in the result. If `now` is
    None, time ranges in deep archive are skipped, and their records are returned.

    Raises:
        InDeepArchive: A time range must first be restored from deep archive. The restore has been requested.
    """
    # A row that was sealed after this search would be neither in the result nor in the hot table.
    table_layout_of(connection, dataset).block_seals(connection)
    layout = read_layout(stores, dataset)
    sealed = partitions.sealed_parent(dataset.name)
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
    # The first match of a key wins, and sealed rows are newer than their unit's warm or cold copy.
    if partitions.list_partitions(connection, dataset, sealed):
        insert_matches(column_aligner(connection, sealed, columns)(identifier(sealed)))

    records = _read_unit_records(stores, dataset)
    unit_bounds = _list_unit_bounds(connection, dataset, input_table, UnitGrid.of(dataset.unit, records))
    needed_units = [records[bounds] for bounds in unit_bounds if bounds in records]
    skipped_units = [] if now else [record for record in needed_units if readable.is_deep_archived(record)]
    needed_units = [record for record in needed_units if record not in skipped_units]
    if now:
        readable.require_all_readable(stores, [r for r in needed_units if r.tier is Tier.COLD], now)
    if needed_units:
        narrow = read_row_filter(connection, input_table, [column for column in columns if column.name in dataset.key])
        for record in needed_units:
            _copy_unit(stores, connection, dataset, record, columns, narrow)
            insert_matches(identifier(_UNIT_TABLE))
    execute_format(connection, "ANALYZE {}", result_table)
    return skipped_units


def copy_rows(stores: Stores, connection: Connection, dataset: Dataset, record: UnitRecord, now: datetime) -> str:
    """Copy all rows of a warm or cold time range to a temporary table, and return the table's name."""
    layout = read_layout(stores, dataset)
    readable.require_all_readable(stores, [record] if record.tier is Tier.COLD else [], now)
    columns = layout.stored[: len(layout.live)]
    _empty_unit_table(connection, columns)
    with open_stored_unit(stores, dataset, record, columns, lock_parent=True) as copy:
        copy.load(connection, _UNIT_TABLE, partial(require_equal_fingerprints, str(record.unit)))
    return _UNIT_TABLE


def _read_unit_records(stores: Stores, dataset: Dataset, begin: datetime | None = None) -> dict[Bounds, UnitRecord]:
    """Return the records of the warm and cold time ranges from `begin` on, keyed by their start and end.

    If a cold time range has a temporary copy in PostgreSQL, the record points to that copy.
    """
    with stores.warm.transaction("list units of", dataset.name, read_only=True) as connection:
        copies = {copy.unit: copy.as_warm for copy in list_copies(connection, dataset.name)}
        records = list_unit_records(connection, dataset.name, (begin, None))
    return {(r.unit.begin, r.unit.end): copies.get(r.unit, r) for r in records if r.tier is not Tier.EXPIRED}


def _list_unit_bounds(connection: Connection, dataset: Dataset, input_table: str, grid: UnitGrid) -> list[Bounds]:
    """List the start and end of each time range that contains a row of `input_table`."""
    time = sql.Identifier(dataset.time_column)
    select = sql.SQL("SELECT min({}) FROM {} WHERE {} GROUP BY {}").format(
        as_timestamptz(dataset, time),
        identifier(input_table),
        partitions.dated_condition(dataset),
        partitions.period_start(time, dataset, grid.odd_edges),
    )
    return sorted({grid.unit_at(first) for (first,) in fetch(connection, select)})


def _copy_unit(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    record: UnitRecord,
    columns: tuple[Column, ...],
    batch_filter: RowFilter,
) -> None:
    """Load a time range's rows into the temporary lookup table. If the rows have just been moved, read their new
    location.
    """
    _empty_unit_table(connection, columns)
    for attempt in retry_not_found.copy():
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
