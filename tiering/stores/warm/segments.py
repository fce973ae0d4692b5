"""Compress warm data in plain PostgreSQL by packing many rows into one row of arrays, which is called a segment.

A segment has the key columns other than the time, and for each remaining column an array of up to `SEGMENT_ROWS` values
in time order, which TOAST compresses. This design needs no extension. A segment holds at most about 4 MiB, and the
dataset's live view unnests it. lz4 is used where available, which takes 40% less CPU time and a quarter more space.

Columns that are arrays themselves are stored as text, because nested arrays need equal dimensions. Exports read the
arrays without unnesting them, unless there are text or bytes columns, which could exceed the limit of 1 GB per row. The
functions run in the caller's transaction.

Rejected alternatives:

- A compressed tablespace: it needs access to the host.
- `pg_dump` into a large object: it cannot be queried.
- Exporting to Parquet earlier: the warm tier responds within a second, and the cold tier does not guarantee that.
- Columnar extensions: most users' servers do not have them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Kind, Unit
from tiering.stores.postgres.connection import (
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
    typed_literal,
)
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.value_sizes import VARIABLE_KINDS, measure_largest_row, row_size

SEGMENT_ROWS = 1000
"""The maximum number of rows that are packed into one row of a compressed table.

It is large enough to compress well, and small enough that reading one day of one symbol is cheap.
"""

SLICED_ROWS_MAX = 32 * SEGMENT_ROWS
"""The most rows for which a time series is aggregated into whole arrays that are then sliced, which saves a sort.

This only applies if all array columns have fixed-size values.
"""

SEGMENT_BYTES = 4 << 20
"""The maximum bytes packed into one row of a compressed table, not counting the first original row.

The limit is needed because the server builds and reads each array whole, in memory.
"""


class Segments(sql.Composable):
    """An SQL subquery that unnests the arrays of a compressed table back into the original rows."""

    def __init__(self, table: str, dataset: Dataset, columns: Sequence[Column]) -> None:
        super().__init__(table)
        self.table = table
        self._dataset = dataset
        self._columns = columns

    def as_string(self, context: Any) -> str:
        """Return the subquery's SQL text.

        It is built on demand, because most callers use `stored_relation` instead, some of them for thousands of tables.
        """
        return f"({decompress_query(self.table, self._dataset, self._columns).as_string(context)}) AS unpacked"

    def restrict(self, condition: sql.Composable) -> sql.Composable:
        """Return a subquery that decompresses only the stored rows whose `ctid` meets a condition."""
        segments = sql.SQL("(SELECT * FROM {} WHERE {})").format(identifier(self.table), condition)
        return sql.SQL("({}) AS unpacked").format(_unnest_query(segments, self._dataset, self._columns))

    def stored_relation(self, columns: Sequence[Column]) -> sql.Composable:
        """Return a subquery with the compressed rows as stored: `row_count` and the arrays of the given columns.

        `copy.read_batches` decodes these arrays, so the server does not have to unnest them.
        """
        series = series_columns(self._dataset)
        wanted_names = {column.name for column in columns}
        # A segment that was written before a column was added has no array for it.
        template = sql.SQL("COALESCE({0}, array_fill({1}, ARRAY[row_count])) AS {0}")
        arrays = [
            template.format(sql.Identifier(c.name), typed_literal(c.initial_default, c.pg_type))
            for c in self._columns
            if c.name in wanted_names and c.name not in series
        ]
        select_list = sql.SQL(", ").join([column_list(["ctid", "row_count", *series]), *arrays])
        return sql.SQL("(SELECT {} FROM {}) AS packed").format(select_list, identifier(self.table))

    def change_stamp(self, connection: Connection) -> str:
        """Return a text that changes whenever the compressed table is written to, rewritten or restored.

        It does not need to read the arrays: every write gives a row a new position and transaction ID, and a rewrite
        gives the table a new file.
        """
        statement = sql.SQL(
            """SELECT concat_ws('-', pg_relation_filenode(%s::regclass), count(*),
                                sum(hashtextextended(xmin::text || ctid::text, 0))) FROM {}"""
        ).format(identifier(self.table))
        return str(fetch_value(connection, statement, (regclass(self.table),)))


def series_columns(dataset: Dataset) -> list[str]:
    """Return the key columns other than the time, which identify a time series such as one symbol's prices.

    The list is empty if the table's key identifies a row without its time.
    """
    return [] if dataset.table_key else [name for name in dataset.key if name != dataset.time_column]


def array_columns(dataset: Dataset, columns: Sequence[Column]) -> frozenset[str] | None:
    """Return the names of the columns that a compressed table stores as arrays.

    Returns None if any of them has variable-length values, because a row of such arrays could be too large to send
    whole.
    """
    arrays = [column for column in columns if column.name not in series_columns(dataset)]
    return None if any(c.kind in VARIABLE_KINDS for c in arrays) else frozenset(c.name for c in arrays)


def _array_type(column: Column) -> str:
    return "text[]" if _is_array(column) else f"{column.pg_type}[]"


def column_types(dataset: Dataset, columns: Sequence[Column]) -> dict[str, str]:
    """Return column name → SQL type in a compressed table, where most columns are arrays."""
    series = series_columns(dataset)
    return {c.name: c.pg_type if c.name in series else _array_type(c) for c in columns}


def _is_array(column: Column) -> bool:
    # array_agg over arrays needs equal dimensions and adds one, so arrays are stored as text.
    return column.pg_type.endswith("[]")


def decompress_query(table: str, dataset: Dataset, columns: Sequence[Column]) -> sql.Composed:
    """Build the SELECT that expands a compressed table into the original rows, with the columns in their order."""
    return _unnest_query(identifier(table), dataset, columns)


def _unnest_query(segments: sql.Composable, dataset: Dataset, columns: Sequence[Column]) -> sql.Composed:
    arrays = [c for c in columns if c.name not in series_columns(dataset)]
    values = [
        sql.Identifier("p", c.name) if c.name in series_columns(dataset) else _element_expression(c) for c in columns
    ]
    select_list = [sql.SQL("{} AS {}").format(o, sql.Identifier(c.name)) for o, c in zip(values, columns, strict=True)]
    # In the select list, unnest walks the arrays in step. In FROM it would materialise each one, taking twice as long.
    unnests = [sql.SQL("unnest(p.{0}) AS {0}").format(sql.Identifier(c.name)) for c in arrays]
    return sql.SQL("SELECT {} FROM {} p CROSS JOIN LATERAL (SELECT {}) AS u").format(
        sql.SQL(", ").join(select_list), segments, sql.SQL(", ").join(unnests)
    )


def _element_expression(column: Column) -> sql.Composable:
    """Return the SQL for one column's value in a decompressed row.

    Rows that were compressed before the column was added have no array for it, and get the column's initial default.
    """
    value: sql.Composable = sql.Identifier("u", column.name)
    if _is_array(column):
        value = sql.SQL("{}::{}").format(value, sql.SQL(column.pg_type))
    if column.initial_default is None:
        return value
    array = sql.Identifier("p", column.name)
    default = typed_literal(column.initial_default, column.pg_type)
    return sql.SQL("CASE WHEN {} IS NULL THEN {} ELSE {} END").format(array, default, value)


def write_segments(
    connection: Connection, dataset: Dataset, unit: Unit, source: str, stage: str, columns: Sequence[Column]
) -> None:
    """Compress all rows of the table `source` into the empty table `stage`, and analyze it."""
    append_segments(connection, dataset, unit, identifier(source), stage, columns, 0)
    analyze_segments(connection, dataset, stage, columns)


def append_segments(
    connection: Connection,
    dataset: Dataset,
    unit: Unit,
    source: sql.Composable,
    stage: str,
    columns: Sequence[Column],
    first_number: int,
) -> tuple[int, int]:
    """Compress the rows of a table, or of a part of one, and append them to the table `stage`.

    The segments (compressed rows) are numbered from `first_number`. Returns the number of original rows, and the
    `first_number` for the next call.
    """
    series = series_columns(dataset)
    if not isinstance(source, sql.Identifier):  # to save a sort, the planner might read the whole index for each piece
        execute(connection, "SET LOCAL enable_indexscan = off")
    statement = sql.SQL(
        """WITH written AS (INSERT INTO {stage} (unit_begin, segment, row_count, {names})
                            SELECT {begin}, {first} + segment, row_count, {names}
                            FROM ({segments}) segments (segment, row_count, {names}) RETURNING segment, row_count)
           SELECT coalesce(sum(row_count), 0), coalesce(max(segment) + 1, {first}) FROM written"""
    ).format(
        stage=identifier(stage),
        names=column_list([*series, *(column.name for column in columns if column.name not in series)]),
        begin=sql.Literal(unit.begin),
        first=sql.Literal(first_number),
        segments=_select_segments(connection, dataset, source, columns),
    )
    # pglz takes longer than all the rest of this statement.
    execute(
        connection,
        """SELECT set_config(name, 'lz4', true) FROM pg_settings
           WHERE name = 'default_toast_compression' AND 'lz4' = ANY(enumvals)""",
    )
    if isinstance(source, sql.Identifier) and series[:1] == [dataset.key[0]]:
        _prefer_index(connection, source)
    [(row_count, next_number)] = fetch(connection, statement)
    return row_count, next_number


def analyze_segments(connection: Connection, dataset: Dataset, stage: str, columns: Sequence[Column]) -> None:
    """Run ANALYZE on a compressed table, after permanently disabling statistics for its array columns."""
    arrays = [column for column in columns if column.name not in series_columns(dataset)]
    # Statistics of the arrays would take as long as building them, and no query filters on an array.
    alterations = sql.SQL(", ").join(
        sql.SQL("ALTER {} SET STATISTICS 0").format(sql.Identifier(c.name)) for c in arrays
    )
    execute_format(connection, "ALTER TABLE {0} {1}; ANALYZE {0}", stage, alterations)


def _prefer_index(connection: Connection, source: sql.Identifier) -> None:
    """Make PostgreSQL read a table through its key index instead of sorting it, if the table is probably cached.

    Without this hint, the planner assumes a random disk read for each row of an index scan. The table is assumed to be
    cached by earlier scans if it is smaller than twice `effective_cache_size`, which is commonly set to half of the
    memory.
    """
    statement = """SELECT set_config('enable_seqscan', 'off', true)
                   WHERE pg_relation_size(%s::regclass) < 2 * pg_size_bytes(current_setting('effective_cache_size'))"""
    execute(connection, statement, (source.as_string(connection),))


def _select_segments(
    connection: Connection, dataset: Dataset, source: sql.Composable, columns: Sequence[Column]
) -> sql.Composed:
    """Build the cheapest SELECT that packs the rows of `source` into segments (rows of arrays).

    It returns each segment's number, row count, series columns and arrays. All arrays of a segment are built from the
    same input order, so index i is the same row in each. The ORDER BY only puts similar values together, for
    compression.
    """
    series = series_columns(dataset)
    arrays = [c for c in columns if c.name not in series]
    limit = SEGMENT_ROWS if array_columns(dataset, columns) is None else SLICED_ROWS_MAX
    group, rows_max = _survey_series(connection, dataset, source, columns, limit) if series else ([], limit + 1)
    order = column_list(list(dict.fromkeys([*group, dataset.time_column, *dataset.key])))
    # A series column outside `group` has one value in each group, which min() returns.
    forms = {name: "{0}" if name in group else 'min({0} COLLATE "C") AS {0}' for name in series}
    forms |= {c.name: "array_agg({0}::text) AS {0}" if _is_array(c) else "array_agg({0}) AS {0}" for c in arrays}
    parts = {
        "values": _select_list(forms),
        "source": source,
        "order": order,
        "size": sql.Literal(SEGMENT_ROWS),
    }

    is_wide = measure_largest_row(connection, source, arrays) * SEGMENT_ROWS > SEGMENT_BYTES
    if rows_max > limit or is_wide:
        # A new segment begins wherever the count or the bytes of the rows so far pass a multiple of their limit.
        by_bytes = sql.SQL("+ (sum({}) OVER w)::bigint / {}").format(row_size(arrays), sql.Literal(SEGMENT_BYTES))
        parts["by_bytes"] = by_bytes if is_wide else sql.SQL("")
        return sql.SQL(
            """SELECT segment, count(*), {values}
               FROM (SELECT *, (row_number() OVER w - 1) / {size} {by_bytes} AS segment FROM {source}
                     WINDOW w AS (PARTITION BY {series} ORDER BY {order} ROWS UNBOUNDED PRECEDING)
                     ORDER BY {order}) rows GROUP BY {group}"""
        ).format(series=column_list(group) if group else sql.SQL("1"), group=column_list([*group, "segment"]), **parts)

    # Short series of narrow rows need no window function: each is aggregated whole, and sliced if necessary.
    series_query = sql.SQL(
        """(SELECT count(*)::int AS row_count, {values}
            FROM (SELECT * FROM {source} ORDER BY {order}) rows GROUP BY {}) whole"""
    ).format(column_list(group), **parts)
    if rows_max <= SEGMENT_ROWS:
        return sql.SQL("SELECT 0, * FROM {}").format(series_query)
    slice_template = f"{{}}[segment * {SEGMENT_ROWS} + 1:(segment + 1) * {SEGMENT_ROWS}]"
    return sql.SQL(
        """SELECT segment, least({size}, row_count - segment * {size}), {}
           FROM (SELECT *, generate_series(0, (row_count - 1) / {size}) AS segment FROM {}) numbered"""
    ).format(_select_list({name: "{}" if name in series else slice_template for name in forms}), series_query, **parts)


def _select_list(forms: Mapping[str, str]) -> sql.Composed:
    return sql.SQL(", ").join(sql.SQL(form).format(sql.Identifier(name)) for name, form in forms.items())


def _survey_series(
    connection: Connection, dataset: Dataset, source: sql.Composable, columns: Sequence[Column], limit: int
) -> tuple[list[str], int]:
    """Return the columns that tell a table's time series apart, and an upper bound on the rows in one series.

    Key columns after the time, such as `source`, are left out if the first column determines them. The primary key
    then yields the rows in order, without a sort.
    """
    series = series_columns(dataset)
    texts = {c.name for c in columns if c.kind is Kind.TEXT and not c.nullable}
    leading = list(takewhile(lambda name: name != dataset.time_column, dataset.key))
    trailing = [name for name in series[max(1, len(leading)) :] if name in texts]
    is_same = sql.SQL('min({0} COLLATE "C") = max({0} COLLATE "C")')
    tests = sql.SQL(" AND ").join([sql.SQL("true"), *(is_same.format(sql.Identifier(name)) for name in trailing)])
    statement = sql.SQL(
        "SELECT coalesce(max(n), 0), bool_and(t) FROM (SELECT count(*), {} FROM {} GROUP BY {}) g (n, t)"
    )
    ((rows_max, is_determined),) = fetch(connection, statement.format(tests, source, column_list(series[:1])))
    if rows_max > limit and series[1:]:  # counting by all columns takes twice as long
        rows_max = fetch_value(connection, statement.format(sql.SQL("true"), source, column_list(series)))
    return [name for name in series if not (is_determined and name in trailing)], rows_max
