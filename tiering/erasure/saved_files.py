"""Search the Parquet files that exports in place have saved in the database as second copies.

A file that has a person's rows is unpacked into an ordinary table, from which tables.py then deletes the rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import IO

from tiering import errors
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import PersonRows
from tiering.erasure.stores.lake import SubjectMatcher
from tiering.lifecycle import pacer_of
from tiering.lifecycle.tables import open_saved_file, unpack_saved_file
from tiering.model import Dataset, State, Unit
from tiering.model.subjects import SubjectColumn
from tiering.stores.ledger.takeover import reset_for_erasure
from tiering.stores.opening import Stores
from tiering.stores.parquet.description import read_footer
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, map_errors
from tiering.stores.postgres.saved_files import is_saved_file, list_saved_files


def iter_saved_files(stores: Stores, dataset: str = "") -> Iterator[tuple[str, Unit, IO[bytes]]]:
    """Yield the table, the time range and the contents of each saved file of a dataset, or of all datasets."""
    with stores.warm.transaction("list", "saved files", read_only=True) as connection:
        tables = list_saved_files(connection, dataset)
    for table in tables:
        with ExitStack() as stack:
            try:
                with stores.warm.transaction("read", table) as connection, map_errors("read", table):
                    partitions.lock_table(connection, table, "ACCESS SHARE")
                    if not is_saved_file(connection, table):  # another erasure has unpacked it
                        continue
                    file = stack.enter_context(open_saved_file(stores, connection, table))
            except errors.NotFound:  # swept, or taken back by an undo
                continue
            description, _ = read_footer(file)
            if description and dataset in ("", description.unit.dataset):
                yield table, description.unit, file


def find_person_rows(stores: Stores, column: SubjectColumn, locator: RowLocator) -> list[PersonRows]:
    """Find the saved files of a dataset that contain the people's rows."""
    name = column.dataset.name
    matcher = SubjectMatcher(column, locator.people)
    places = []
    for table, unit, file in iter_saved_files(stores, name):
        for person, count in matcher.count_rows(file).items():
            places.append(PersonRows("warm", table, name, {unit.begin: count}, person, column.name))
    return places


def unpack_files(stores: Stores, dataset: Dataset, tables: Sequence[str]) -> None:
    """Turn those of the tables that hold a saved file into tables of rows."""
    with stores.warm.transaction("list", "saved files", read_only=True) as connection:
        saved_tables = [table for table in list_saved_files(connection, dataset.name) if table in tables]
    for table in saved_tables:
        pacer_of(stores, stores.warm, dataset).wait()
        with stores.warm.transaction("unpack", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            if is_saved_file(connection, table):
                partitions.lock_table(connection, table, "ACCESS EXCLUSIVE")
                unpack_saved_file(stores, connection, table)


def require_no_running_export(stores: Stores, dataset: Dataset) -> None:
    """Raise LeaseHeld while a move is exporting rows of the dataset in place.

    The move may have read rows that the application has deleted since. Until it has uploaded its file, no search could
    find those rows.
    """
    for move in stores.ledger.moves(dataset.name, [State.SEALED]):
        if move.direct_export.rows_stamp:
            with stores.warm.transaction("erase from", move.unit.name) as connection:
                reset_for_erasure(connection, dataset.name, move.unit.begin)
