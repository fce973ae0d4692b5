"""Check that an application's table is suitable for tiering, before anything is created or moved.

An unsuitable table is rejected here, with advice, instead of failing in the middle of its first move.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.context.schemas import is_shipped_table
from tiering.lifecycle.schema.table_layout import table_layout_of
from tiering.model import ColdRows, Column, Dataset
from tiering.model.table_time import time_axis
from tiering.model.time_axis import NUMBER_KINDS
from tiering.stores.opening import Stores
from tiering.stores.postgres.collations import column_sorts_bytewise, sorts_bytewise
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.history_views import view_name


def require_tierable(stores: Stores, dataset: Dataset, columns: Sequence[Column]) -> None:
    """Raise SchemaMismatch, with the first problem and its remedy, if the hot table cannot be tiered."""
    if not stores.is_one_database and any(member.append_only for member in dataset.family):
        cause = (
            "`append_only` needs the hot and warm tiers in one database. With two databases, Tiering needs a key to "
            "recognize the rows that it has already copied"
        )
        hint = (
            "Give the table a unique column, such as an identity column. In the policy file, set `key` to that "
            "column and remove `append_only`."
        )
        raise errors.SchemaMismatch("install", dataset.name, cause, hint)
    if dataset.cold_rows is ColdRows.READ:
        _require_history_view_possible(stores, dataset)
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        for cause, remedy in find_problems(connection, dataset, columns):
            raise errors.SchemaMismatch("install", dataset.name, cause, remedy)
    if not stores.is_one_database and time_axis(dataset).alphabet:
        with stores.warm.transaction("inspect", dataset.name, read_only=True) as connection:
            for cause, remedy in _collation_problems(connection, dataset):
                raise errors.SchemaMismatch("install", dataset.name, cause, remedy)


def _require_history_view_possible(stores: Stores, dataset: Dataset) -> None:
    if not stores.is_one_database:
        cause = (
            "`cold_rows: read` needs the hot and warm tiers in one database, because a view cannot read two "
            "databases in one snapshot"
        )
        hint = "Write `cold_rows: error` in the policy file. To read the rows of all tiers, use `tiering query SQL`."
        raise errors.SchemaMismatch("install", dataset.name, cause, hint)
    for other in stores.policies.datasets:
        if other.cold_rows is ColdRows.READ and other.name != dataset.name and view_name(other) == view_name(dataset):
            cause = f"the view of this dataset, {view_name(dataset)}, would also be the view of {other.name}"
            raise errors.SchemaMismatch(
                "install",
                dataset.name,
                cause,
                "In the policy file, give one of the two datasets a different `history_schema`.",
            )


def missing_tables_remedy(connection: Connection, datasets: Sequence[Dataset]) -> str:
    """Return the hint for missing hot tables, where useful with a CREATE TABLE sketch based on the policy."""
    if all(dataset.schema or is_shipped_table(dataset) for dataset in datasets):
        return "Run `tiering install`, which creates the table."
    if tables := [dataset.table for dataset in datasets if dataset.table and not dataset.schema]:
        # Only the same name in another case. A table of another schema could be ours, or another tenant's.
        similar_query = """SELECT min(name) FROM pg_tables, concat(schemaname, '.', tablename) name
                           WHERE lower(name) = lower(%s)"""
        suggestion = fetch_value(connection, similar_query, (tables[0],))
        question = f" Did you mean {suggestion}?" if suggestion else ""
        return f"Correct `table` in the policy file. The name is case-sensitive.{question}"
    statements = " ".join(_sketch_create_table(connection, dataset) for dataset in datasets)
    return (
        f"Create the table: start from `CREATE SCHEMA IF NOT EXISTS hot; {statements}` and use your own columns "
        "and types. Run that SQL yourself, or save it in a file and set the dataset's `schema:` to that file. "
        "Then run `tiering install`."
    )


def _sketch_create_table(connection: Connection, dataset: Dataset) -> str:
    names = dict.fromkeys(filter(None, (*dataset.key, *dataset.sort, *dataset.fingerprint, dataset.subject)))
    quoted = {name: fetch_value(connection, "SELECT quote_ident(%s)", (name,)) for name in (*names, dataset.name)}
    columns = [f"{quoted[name]} {'timestamptz' if name == dataset.time_column else 'text'}" for name in names]
    key = f"PRIMARY KEY ({', '.join(quoted[name] for name in dataset.key)})"
    body = ", ".join([*columns, key])
    return f"CREATE TABLE hot.{quoted[dataset.name]} ({body}) PARTITION BY RANGE ({quoted[dataset.time_column]});"


def find_problems(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> Iterator[tuple[str, str]]:
    """Yield each problem with a hot table, and its remedy."""
    kinds = {column.name: column.kind for column in columns}
    missing = {dataset.time_column, *dataset.key, *dataset.fingerprint, *dataset.sort} - set(kinds)
    if missing:
        cause = f"the policy file refers to columns that the table lacks: {', '.join(sorted(missing))}"
        yield cause, "Correct the dataset's entry in the policy file, or add the columns."
        return
    axis = time_axis(dataset)
    if axis.rival_formats and not dataset.parent and kinds[dataset.time_column] in NUMBER_KINDS:
        yield from _epoch_problems(connection, dataset)
    if axis.alphabet:
        yield from _collation_problems(connection, dataset)
    time_column = next(column for column in columns if column.name == dataset.time_column)
    yield from table_layout_of(connection, dataset).find_problems(connection, axis.find_problems(dataset, time_column))


def _collation_problems(connection: Connection, dataset: Dataset) -> Iterator[tuple[str, str]]:
    """Yield a problem if the column's or the database's collation does not sort the keys in time order.

    The database's collation matters because Tiering's own tables use it.
    """
    alphabet = time_axis(dataset).alphabet
    failure = f"does not sort the values of {dataset.time_column} in time order"
    if not sorts_bytewise(connection, alphabet):
        yield f"the collation of the database {connection.info.dbname} {failure}", "Choose another time_column."
    elif not column_sorts_bytewise(connection, alphabet, dataset.hot_table, dataset.time_column):
        hint = 'Change the type of the column to `text COLLATE "C"`, or choose another time_column.'
        yield f"the column's collation is nondeterministic, or {failure}", hint


def _epoch_problems(connection: Connection, dataset: Dataset) -> Iterator[tuple[str, str]]:
    """Yield a problem if the column's values look like a different epoch unit than `time_format` declares.

    With the wrong unit, typical values would fall in 1970 or in the far future.
    """
    median = sql.SQL("SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY {0}) FROM (SELECT {0} FROM {1} LIMIT 1000) t")
    value = fetch_value(connection, median.format(sql.Identifier(dataset.time_column), identifier(dataset.hot_table)))
    for time_format, micros in time_axis(dataset).rival_formats.items():
        if value and 3e14 <= value * micros < 9e15:  # the years 1979 to 2255
            cause = f"values of {dataset.time_column} such as {value} are not {dataset.time_format}"
            yield cause, f"Write time_format: {time_format}."
