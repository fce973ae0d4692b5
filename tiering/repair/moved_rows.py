"""Read a table's rows in the warm and cold tiers for a repair, from the restored backup and from production."""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.schema import column_aligner, read_layout
from tiering.lifecycle.tables import open_stored_unit
from tiering.model import Column, Dataset
from tiering.model.repair import RowState
from tiering.repair.comparison import Comparison
from tiering.repair.stores.rows import find_rows
from tiering.repair.stores.selection import RowSelection
from tiering.repair.units import list_changed_units, list_stored_units, load_earlier_units
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.matching import read_row_filter
from tiering.stores.postgres.partitions import late_partition, relation_exists, sealed_parent


def load_earlier_rows(comparison: Comparison, selection: RowSelection, dataset: Dataset) -> list[UnitRecord]:
    """Add the backup's warm and cold rows to the comparison, as far as they may differ from production.

    Return the records of all time ranges that the backup has in the warm and cold tiers.
    """
    side = comparison.side
    with side.hot.transaction("inspect", dataset.name) as connection:
        if not relation_exists(connection, sealed_parent(dataset.name)):  # it was not tiered yet
            return []
    columns = read_layout(side, dataset).live
    names = [column.name for column in columns]
    loaded = selection.work_table("loaded")

    def load_unit(record: UnitRecord) -> None:
        with open_stored_unit(side, dataset, record, columns) as copy, selection.load_unit(names) as connection:
            copy.load_part(connection, loaded)
        selection.add_moved_rows(identifier(loaded), names)

    with side.hot.transaction("inspect", dataset.name) as connection:
        relations = _list_waiting_relations(connection, dataset, columns)
    for relation in relations:
        selection.add_moved_rows(relation, names)
    load_earlier_units(comparison, dataset, load_unit)
    return list_stored_units(side, dataset)


def find_moved_rows(
    comparison: Comparison, selection: RowSelection, dataset: Dataset, known: Sequence[UnitRecord], state: RowState
) -> list[UnitRecord]:
    """Search production's warm and cold tiers for the selected rows that are missing from the hot table.

    The tiers are read in the order in which rows move through them. So a row that moves during the search is found at
    its destination, and the first version found is the newest.

    Args:
        comparison: The repair that is in progress.
        selection: The rows to search for.
        dataset: The dataset that the rows belong to.
        known: The warm and cold time ranges as of an earlier time. Only ranges that have changed since can have
            received a row, perhaps with another timestamp.
        state: The state for rows that are found with different values. It is CHANGED in the first search, which also
            reads the time ranges of the rows' own timestamps, and OVERTAKEN in later searches.

    Returns:
        The records of the time ranges that production now has in the warm and cold tiers.

    Raises:
        NotFound: A time range moved to another tier while it was read. Retry the search.
    """
    stores = comparison.stores
    shape = selection.shape
    wanted_names = {*shape.key, *shape.compared, dataset.time_column}
    columns = tuple(column for column in read_layout(stores, dataset).live if column.name in wanted_names)
    for rows in selection.read_batches([RowState.MISSING]):
        with stores.hot.transaction("compare", dataset.name) as connection:
            for relation in _list_waiting_relations(connection, dataset, columns):
                selection.record_found(find_rows(connection, shape, relation, rows, selection.time_of("t")), state)
    records = list_stored_units(stores, dataset)
    units = {record.unit for record in list_changed_units(records, known)}
    if state is RowState.CHANGED:
        units.update(selection.find_units([record.unit for record in records], RowState.MISSING))
    searched = [record for record in reversed(records) if record.unit in units]
    if not (searched and selection.has_rows(RowState.MISSING)):
        return records
    require_all_readable(stores, searched, comparison.now)
    with selection.side.transaction("compare", dataset.name) as connection:
        key = [column for column in columns if column.name in shape.key]
        keep_selected = read_row_filter(connection, selection.work_table("selected"), key)
    for record in searched:
        with (
            open_stored_unit(stores, dataset, record, columns, lock_parent=True) as copy,
            selection.load_unit([column.name for column in columns]) as connection,
        ):
            copy.load_part(connection, selection.work_table("loaded"), keep_selected)
        selection.record_loaded(state)
    return records


def _list_waiting_relations(hot: Connection, dataset: Dataset, columns: Sequence[Column]) -> list[sql.Composable]:
    """List the tables that hold rows on their way out of the hot table, in the order in which rows pass through.

    These are a child dataset's table for rows written after their range was moved, and the read-only partitions that
    are waiting to be copied to the warm tier.
    """
    tables = [late_partition(hot, dataset)] if dataset.parent else []
    tables.append(sealed_parent(dataset.name))
    return [column_aligner(hot, table, columns)(identifier(table)) for table in tables if relation_exists(hot, table)]
