"""What a hot table must be like, told before anything is made or moved.

Every refusal names the object and what to do about it: a table that does not fit is found out here, and not when its
first unit has been sealed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Column, Dataset, Kind
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables


def demand_shape(stores: Stores, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Refuse a hot table that units cannot be taken out of.

    Raises:
        SchemaMismatch: the first reason, with its remedy.
    """
    with stores.hot.transaction("look at", dataset.name, read_only=True) as connection:
        for cause, remedy in misfits(connection, dataset, columns):
            raise errors.SchemaMismatch("install", dataset.name, cause, remedy)


def refuse_references(connection: Connection, dataset: Dataset) -> None:
    """Refuse foreign keys to the hot table: what refers to a row would be deleted, or would keep it from moving."""
    for cause, remedy in _references(connection, dataset):
        raise errors.SchemaMismatch("install", dataset.name, cause, remedy)


def misfits(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> Iterator[tuple[str, str]]:
    """Yield each reason against a hot table, and its remedy."""
    parent, late = tables.hot_parent(dataset.name), tables.late_partition(dataset.name)
    kinds = {column.name: column.kind for column in columns}
    missing = {dataset.time_column, *dataset.key, *dataset.fingerprint, *dataset.sort} - set(kinds)
    if missing:
        cause = f"the policy names columns that the table lacks: {', '.join(sorted(missing))}"
        yield cause, "Correct the dataset's entry in the policy file, or add the columns."
        return
    yield from _references(connection, dataset)
    if tables.partition_column(connection, parent) != dataset.time_column:
        cause = f"{parent} is not partitioned by range of {dataset.time_column}"
        yield cause, "Create it with PARTITION BY RANGE on the dataset's time column."
    if kinds[dataset.time_column] is not Kind.TIMESTAMPTZ:
        cause = f"{dataset.time_column} is no timestamp with time zone, so its units would begin at an unknown hour"
        yield cause, f"Create {parent} with {dataset.time_column} timestamptz, and copy the rows into it."
    default = tables.default_partition(connection, parent)
    if default and default != late:
        remedy = f"ALTER TABLE {default} RENAME TO {late.split('.')[1]}: rows that come late wait there."
        yield f"{parent} has a default partition of another name, {default}", remedy
    if virtual := tables.virtual_columns(connection, parent):
        cause = f"{parent} computes {', '.join(virtual)} when it is read, which no copy can keep"
        yield cause, "Make it GENERATED ALWAYS AS (…) STORED, or compute it in a view."


def _references(connection: Connection, dataset: Dataset) -> Iterator[tuple[str, str]]:
    parent = tables.hot_parent(dataset.name)
    if references := tables.references_to(connection, parent):
        cause = f"foreign keys refer to {parent}, whose rows move away: {', '.join(references)}"
        yield cause, "Drop them, and keep the key's columns."
