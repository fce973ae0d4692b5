"""Build and run the SQL for `tiering convert`, which updates moved rows after the application has migrated its table.

The methods run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import NamedTuple

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Column, Dataset, Fingerprint, Kind
from tiering.model.migration import ChangeKind, Conversion, ValueChange
from tiering.model.time_settings import TIERING_TIMES
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch, identifier
from tiering.stores.postgres.fingerprint import fingerprint
from tiering.stores.postgres.matching import POSITION, mentions_name
from tiering.stores.postgres.rows.sealed import allow_writes
from tiering.stores.postgres.time_settings import use_times

LOADED_TABLE = "pg_temp.tiering_unconverted"
CONVERTED_TABLE = "pg_temp.tiering_converted"
PREVIEW_ROWS = 5


class ConvertedValue(NamedTuple):
    """One column value before and after a conversion, as text, together with the key of its row."""

    key: str
    column: str
    old: str | None
    new: str | None


@dataclass(frozen=True, slots=True)
class RowConverter:
    """Applies the column expressions and type changes of `tiering convert` to moved rows, using PostgreSQL."""

    columns: Sequence[Column]
    conversion: Conversion
    changes: Sequence[ValueChange]

    @property
    def text_changes(self) -> dict[int, ValueChange]:
        """The column changes after which the text stored in Parquet files is invalid for the column's type, by field
        ID.
        """
        return {change.field_id: change for change in self.changes if change.kind is ChangeKind.TEXT}

    @property
    def targets(self) -> list[Column]:
        """The columns that the conversion changes in every tier, because they get a new value or a new type."""
        return [c for c in self.columns if c.field_id in (*self.conversion.expressions, *self.conversion.retyped)]

    @property
    def has_work(self) -> bool:
        """Whether any stored row would change."""
        return bool(self.targets or self.text_changes or self.conversion.discards_rows)

    @property
    def segment_text_ids(self) -> set[int]:
        """The field IDs of the array columns whose stored text must be converted.

        Compressed warm tables store arrays as text, so they need this conversion just as Parquet files do.
        """
        return {c.field_id for c in self.columns if c.field_id in self.text_changes and c.pg_type.endswith("[]")}

    def with_text(self, text_ids: Collection[int]) -> tuple[Column, ...]:
        """Return the columns with those in `text_ids` retyped as `text`, for reading a copy with outdated text."""
        columns = []
        for column in self.columns:
            if column.field_id in text_ids:
                labels = self.text_changes[column.field_id].renamed_labels.items()
                default = next((old for old, new in labels if new == column.initial_default), column.initial_default)
                column = replace(column, pg_type="text", initial_default=default)
            columns.append(column)
        return tuple(columns)

    def changes_any(self, names: Collection[str]) -> bool:
        """Return whether the conversion changes the values of any of these columns in a Parquet file."""
        return any(c in self.targets or c.field_id in self.text_changes for c in self.columns if c.name in names)

    def with_needed_columns(self, key: Collection[str]) -> RowConverter:
        """Return a converter limited to the key, the changed columns, and the columns that expressions may read."""
        expressions = " ".join(self.conversion.expressions.values())
        # The key seeds the hash of every column, and `moved` is the whole row.
        if self.changes_any(key) or mentions_name(expressions, "moved"):
            return self
        needed_ids = {c.field_id for c in self.columns if c.name in key or mentions_name(expressions, c.name)}
        needed_ids.update(self.conversion.expressions, self.text_changes)
        needed_ids.update(self.conversion.retyped.keys(), self.conversion.retyped.values())
        return replace(self, columns=[column for column in self.columns if column.field_id in needed_ids])

    def create_loaded_table(self, connection: Connection, on_commit: str = "DROP") -> None:
        """Create the temporary table into which a Parquet file's rows are loaded before they are converted."""
        parts = (
            sql.SQL("{} {}").format(sql.Identifier(c.name), sql.SQL(c.pg_type))
            for c in (*self.with_text(self.text_changes), POSITION)
        )
        statement = "CREATE TEMP TABLE {} ({}) ON COMMIT {}"
        execute_format(connection, statement, LOADED_TABLE, sql.SQL(", ").join(parts), sql.SQL(on_commit))

    def _select_trial(self, column: Column) -> sql.Composed:
        statement = sql.SQL("SELECT FROM (SELECT {} FROM {}) moved WHERE {} IS NULL")
        return statement.format(self._inputs(self.text_changes), identifier(LOADED_TABLE), self._output(column))

    def validate(self, connection: Connection, dataset_name: str) -> None:
        """Have PostgreSQL check the conversion's expressions, and raise BadArgument if one is invalid.

        As in any UPDATE, aggregates and set-returning functions are rejected.
        """
        self.create_loaded_table(connection)
        for column in self.targets:
            try:
                with use_times(connection, self.conversion.times):
                    execute(connection, self._select_trial(column))
            except (psycopg2.DataError, psycopg2.ProgrammingError, psycopg2.NotSupportedError) as exc:
                names = ", ".join(c.name for c in self.columns if c.field_id not in self.conversion.retyped.values())
                cause = f"{column.name} cannot be computed: {exc.diag.message_primary}"
                hint = f"Pass one --set for each column. An expression can use these columns: {names}."
                raise errors.BadArgument("convert", dataset_name, cause, hint) from exc

    def insert(
        self, connection: Connection, stage: str, rows: sql.Composable, text_ids: Collection[int], key: Sequence[str]
    ) -> tuple[int, Fingerprint]:
        """Insert the converted `rows` into the table `stage`. Return their number, and how their checksum changed."""
        needed = self.with_needed_columns(key)
        # An expression such as gen_random_uuid() cannot be evaluated twice, so the results are kept to be hashed.
        statements = """CREATE TEMP TABLE {0} (LIKE {1}) ON COMMIT DROP;
                        INSERT INTO {0} ({2}) SELECT {3} FROM (SELECT {4} FROM {5}) moved;
                        INSERT INTO {1} ({2}) SELECT {2} FROM {0}"""
        names = column_list([column.name for column in self.columns])
        outputs = sql.SQL(", ").join(map(self._output, self.columns))
        with map_value_errors(stage), use_times(connection, self.conversion.times):
            execute_format(connection, statements, CONVERTED_TABLE, stage, names, outputs, self._inputs(text_ids), rows)
        with use_times(connection, TIERING_TIMES):  # the caller may have set the application's time zone
            after = fingerprint(connection, identifier(CONVERTED_TABLE), needed.columns, key)
            return after.row_count, after - fingerprint(connection, rows, needed.with_text(text_ids), key)

    def select_outer_row(self, columns: Sequence[Column], text_ids: Collection[int]) -> sql.Composed:
        """Return a subquery for the converted values of the enclosing statement's current row."""
        outputs = sql.SQL(", ").join(map(self._output, columns))
        return sql.SQL("SELECT {} FROM (SELECT {}) moved").format(outputs, self._inputs(text_ids))

    def preview(
        self,
        connection: Connection,
        dataset: Dataset,
        relation: sql.Composable,
        text_ids: Collection[int],
        live: Sequence[Column],
    ) -> list[ConvertedValue]:
        """Return a few example values per converted column, before and after the conversion, with changed values first.

        `live` gives the columns' current types in the application's table.
        """
        template = sql.SQL(
            """SELECT * FROM (SELECT concat_ws(', ', {}), {}, {}::text, {}::text FROM (SELECT {} FROM {}) moved)
                             preview (key, name, before, after)
               ORDER BY before COLLATE "C" IS NOT DISTINCT FROM after, key LIMIT {}"""
        )
        live_by_id = {column.field_id: column for column in live}
        values = []
        for column in self.targets:
            statement = template.format(
                column_list(dataset.table_key or dataset.key),
                sql.Literal(column.name),
                sql.Identifier(column.name),
                self._output(live_by_id.get(column.field_id, column)),
                self._inputs(text_ids),
                relation,
                sql.Literal(PREVIEW_ROWS),
            )
            try:
                with use_times(connection, self.conversion.times):
                    values += [ConvertedValue(*row) for row in fetch(connection, statement)]
            except (psycopg2.DataError, psycopg2.ProgrammingError) as exc:
                hint = f"Pass --set with a different expression for {column.name}."
                raise errors.BadArgument("convert", dataset.name, str(exc.diag.message_primary), hint) from exc
        return values

    def update_once(self, connection: Connection, table: str) -> None:
        """Convert a table's rows in place, unless the table's comment shows that this was already done.

        The table holds rows that are in the middle of a move, or a child dataset's rows that were written after their
        time range was moved.
        """
        comment = f"tiering conversion {self.conversion.number}"
        partitions.lock_table(connection, table, "SHARE ROW EXCLUSIVE")
        if partitions.read_comment(connection, table) == comment:
            return
        statement = "SELECT FROM pg_trigger WHERE tgrelid = %s::regclass AND tgname = 'sealed_rows'"
        is_fenced = bool(fetch(connection, statement, (partitions.regclass(table),)))
        allow_writes(connection, table)
        if self.conversion.discards_rows:
            execute_format(connection, "DELETE FROM {}", table)
        elif self.targets:
            names = column_list([column.name for column in self.targets])
            values = self.select_outer_row(self.targets, ())
            with use_times(connection, self.conversion.times):
                execute_format(connection, "UPDATE {} SET ({}) = ({})", table, names, values)
        if is_fenced:
            partitions.block_writes(connection, table)
        execute_format(connection, "COMMENT ON TABLE {} IS {}", table, sql.Literal(comment))

    def _inputs(self, text_ids: Collection[int]) -> sql.Composed:
        """Return the select list that supplies the column values for the user's conversion expressions.

        As in `ALTER COLUMN … USING`, the name of a column whose type changes refers to its old value.
        """
        by_id = {column.field_id: column for column in self.columns}
        select_list = []
        for column in self.columns:
            source = by_id[self.conversion.retyped.get(column.field_id, column.field_id)]
            value: sql.Composable = sql.Identifier(source.name)
            change = self.text_changes.get(source.field_id)
            if change and not change.is_relabelling:
                value = sql.SQL("{}::text").format(value)
            elif change and source.field_id in text_ids:
                value = sql.SQL("({})::{}").format(_corrected_text(source, change), sql.SQL(source.pg_type))
            select_list.append(sql.SQL("{} AS {}").format(value, sql.Identifier(column.name)))
        return sql.SQL(", ").join(select_list)

    def _output(self, column: Column) -> sql.Composable:
        expression = self.conversion.expressions.get(column.field_id)
        value = sql.SQL(f"{expression}\n") if expression else sql.Identifier(column.name)
        # An explicit cast would cut a text that is too long, where the assignment refuses it.
        pg_type = "text" if column.kind is Kind.TEXT else column.pg_type
        # In mere parentheses, `1, b = 2` would be a row, which has a cast to text.
        return sql.SQL("CAST({} AS {})").format(value, sql.SQL(pg_type))


@contextmanager
def map_value_errors(subject: str) -> Iterator[None]:
    """Raise a PermanentError with a hint if an expression fails on a value or its result violates a constraint."""
    try:
        yield
    except (psycopg2.DataError, psycopg2.IntegrityError) as exc:
        hint = (
            "Run `tiering convert DATASET --set 'COLUMN = EXPRESSION'` with an expression that handles this "
            "value. Time ranges that are already converted are not converted again."
        )
        raise errors.PermanentError("convert rows for", subject, str(exc.diag.message_primary), hint) from exc


def _corrected_text(column: Column, change: ValueChange) -> sql.Composed:
    name = sql.Identifier(column.name)
    if change.added_attributes:
        return sql.SQL("left({}, -1) || {}").format(name, sql.Literal("," * change.added_attributes + ")"))
    is_array = column.pg_type.endswith("[]")
    labels = sql.SQL("{}::text[]" if is_array else "ARRAY[{}]").format(name)
    # Through texts that are too long for a label, because two labels may have swapped names.
    steps = [(old, "_" * 64 + old) for old in change.renamed_labels]
    steps += [("_" * 64 + old, new) for old, new in change.renamed_labels.items()]
    for old, new in steps:
        labels = sql.SQL("array_replace({}, {}, {})").format(labels, sql.Literal(old), sql.Literal(new))
    return labels if is_array else sql.SQL("({})[1]").format(labels)
