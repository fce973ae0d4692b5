"""The requirements for a hot table, checked before anything is created or moved.

An unsuitable table is rejected here, with a remedy, rather than after its first unit has been sealed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.schema.row_obstacles import obstacles_of, require_movable
from tiering.model import Column, Dataset, Kind
from tiering.model.document_time import MICROS_PER
from tiering.model.table_time import is_epoch
from tiering.model.text import plural
from tiering.schemas import is_shipped_table
from tiering.stores.opening import Stores
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.rows.catalog import moves_by_rows

_NUMBERS = (Kind.INT4, Kind.INT8, Kind.FLOAT8)

COUNTED_MAX = 1_000_000
"""A report gives the planner's estimate for a table with more rows, instead of counting them."""


def require_tierable(stores: Stores, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Raise SchemaMismatch, with the first problem and its remedy, if the hot table cannot be tiered."""
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        if moves_by_rows(connection, dataset):
            require_movable(connection, dataset)
        for cause, remedy in find_problems(connection, dataset, columns):
            raise errors.SchemaMismatch("install", dataset.name, cause, remedy)


def describe_missing(connection: Connection, datasets: Sequence[Dataset]) -> str:
    """Return the remedy for hot tables that do not exist, with statements that have the columns the policy names."""
    if all(dataset.schema or is_shipped_table(dataset) for dataset in datasets):
        return "Run `tiering install`, which creates it."
    if named := [dataset.table for dataset in datasets if dataset.table and not dataset.schema]:
        alike = """SELECT min(schemaname || '.' || tablename) FROM pg_tables
                   WHERE lower(tablename) = lower(split_part(%s, '.', 2))"""
        found = fetch_value(connection, alike, (named[0],))
        return f"Correct `table` in the policy file; letter case counts.{f' Did you mean {found}?' if found else ''}"
    statements = " ".join(_sketch(connection, dataset) for dataset in datasets)
    return (
        f"Start from `CREATE SCHEMA IF NOT EXISTS hot; {statements}` with your own columns and types. Run that "
        "yourself, or save it in a file that the dataset names with `schema:`. Then run `tiering install`."
    )


def _sketch(connection: Connection, dataset: Dataset) -> str:
    names = dict.fromkeys(filter(None, (*dataset.key, *dataset.sort, *dataset.fingerprint, dataset.subject)))
    quoted = {name: fetch_value(connection, "SELECT quote_ident(%s)", (name,)) for name in (*names, dataset.name)}
    columns = [f"{quoted[name]} {'timestamptz' if name == dataset.time_column else 'text'}" for name in names]
    key = f"PRIMARY KEY ({', '.join(quoted[name] for name in dataset.key)})"
    body = ", ".join([*columns, key])
    return f"CREATE TABLE hot.{quoted[dataset.name]} ({body}) PARTITION BY RANGE ({quoted[dataset.time_column]});"


def reject_foreign_keys(connection: Connection, dataset: Dataset) -> None:
    """Reject foreign keys that reference the hot table: a move would cascade to their rows or be blocked by them."""
    for cause, remedy in _references(connection, dataset):
        raise errors.SchemaMismatch("install", dataset.name, cause, remedy)


def find_problems(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> Iterator[tuple[str, str]]:
    """Yield each problem with a hot table, and its remedy."""
    parent, late = partitions.hot_parent(dataset), partitions.late_partition(connection, dataset)
    kinds = {column.name: column.kind for column in columns}
    missing = {dataset.time_column, *dataset.key, *dataset.fingerprint, *dataset.sort} - set(kinds)
    if missing:
        cause = f"the policy names columns that the table lacks: {', '.join(sorted(missing))}"
        yield cause, "Correct the dataset's entry in the policy file, or add the columns."
        return
    if is_epoch(dataset) and not dataset.parent and kinds[dataset.time_column] in _NUMBERS:
        yield from _wrong_epoch(connection, dataset)
    if moves_by_rows(connection, dataset):
        yield from _time_problems(dataset, next(column for column in columns if column.name == dataset.time_column))
        yield from ((one.cause, one.remedy) for one in obstacles_of(connection, dataset) if one.is_blocking)
        return
    yield from _references(connection, dataset)
    if partitions.partition_column(connection, parent) != dataset.time_column:
        cause = f"{parent} is not partitioned by range of {dataset.time_column}"
        yield cause, "Create it with PARTITION BY RANGE on the dataset's time column."
    yield from _time_problems(dataset, next(column for column in columns if column.name == dataset.time_column))
    default = partitions.default_partition(connection, parent)
    if default and default != late:
        remedy = f"Write `table: {parent}` in the policy, or name the partition {late} (RENAME TO, SET SCHEMA)."
        yield f"{parent} has a default partition with another name, {default}", remedy
    if virtual := partitions.virtual_columns(connection, parent):
        cause = f"{parent} has virtual generated columns, which cannot be copied: {', '.join(virtual)}"
        yield cause, "Make it GENERATED ALWAYS AS (…) STORED, or compute it in a view."


def _wrong_epoch(connection: Connection, dataset: Dataset) -> Iterator[tuple[str, str]]:
    """Refuse a `time_format` by which typical values are in 1970 or the far future, while another format fits them."""
    median = sql.SQL("SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY {0}) FROM (SELECT {0} FROM {1} LIMIT 1000) t")
    value = fetch_value(connection, median.format(sql.Identifier(dataset.time_column), identifier(dataset.hot_table)))
    for other, micros in MICROS_PER.items():
        if value and other is not dataset.time_format and 3e14 <= value * micros < 9e15:  # the years 1979 to 2255
            cause = f"values of {dataset.time_column} such as {value} are not {dataset.time_format}"
            yield cause, f"Write time_format: {other}."


def _time_problems(dataset: Dataset, column: Column) -> Iterator[tuple[str, str]]:
    found = f"{column.name} has the type {column.pg_type}"
    if column.kind in _NUMBERS:
        if not is_epoch(dataset):
            yield f"{found}, and its unit is unknown", "Write time_format: epoch_seconds, epoch_millis or epoch_micros."
    elif column.kind not in (Kind.TIMESTAMPTZ, Kind.TIMESTAMP, Kind.DATE):
        yield found, "Choose a time_column of type timestamptz, timestamp, date, integer, bigint or double precision."
    elif is_epoch(dataset):
        yield f"{found}, but the policy has time_format: {dataset.time_format}", "Remove time_format."
    elif column.kind is Kind.TIMESTAMPTZ and dataset.time_zone:
        yield f"{found}, whose values need no time_zone", "Remove time_zone."
    elif column.kind is Kind.TIMESTAMP and not dataset.time_zone:
        cause = f"{column.name} is not a timestamp with time zone, so the age of its rows would be ambiguous"
        yield cause, "Declare the zone of its values in the policy, for example `time_zone: UTC`."
    elif column.kind is Kind.DATE and dataset.unit.hours:
        yield f"{found}, which cannot be divided into units of {dataset.unit}", "Write unit: 1d or longer."


def find_unmovable(connection: Connection, dataset: Dataset) -> Iterator[tuple[str, str]]:
    """Yield each partition that can never move, and each job that removes rows beside us; and the remedy."""
    parent = partitions.hot_parent(dataset)
    yield from owner_partitions.rival_jobs(connection, parent)
    if not moves_by_rows(connection, dataset):
        yield from owner_partitions.stuck_partitions(connection, parent).values()
    for part in partitions.partitions(connection, dataset, parent):
        if part.begin is None or part.is_bounded:
            continue
        is_large = part.row_estimate > COUNTED_MAX
        count = sql.SQL("SELECT count(*) FROM {}").format(identifier(part.name))
        if rows := part.row_estimate if is_large else fetch_value(connection, count):
            listed = "SELECT string_agg(quote_ident(name), ', ') FROM unnest(%s) AS name"
            stored = [name for name, how in partitions.generated_kinds(connection, parent).items() if not how]
            columns = fetch_value(connection, listed, (stored,))
            table, whole = (
                fetch_value(connection, "SELECT %s::regclass::text", (partitions.regclass(name),))
                for name in (part.name, parent)
            )
            yield (
                f"{part.name} has {'about ' * is_large}{plural(rows, 'row')} that can never move, "
                "because the partition is from MINVALUE or to MAXVALUE",
                f"Run `BEGIN; ALTER TABLE {whole} DETACH PARTITION {table}; INSERT INTO {whole} ({columns}) "
                f"OVERRIDING SYSTEM VALUE SELECT {columns} FROM {table}; COMMIT`, and `tiering install` to divide "
                "the rows into units. See docs/runbooks/stuck-unit.md.",
            )


def _references(connection: Connection, dataset: Dataset) -> Iterator[tuple[str, str]]:
    parent = partitions.hot_parent(dataset)
    if references := partitions.references_to(connection, parent):
        cause = f"foreign keys refer to {parent}, whose rows will move to other tiers: {', '.join(references)}"
        yield cause, "Drop the constraints; their columns can stay."
