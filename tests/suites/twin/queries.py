"""Compare `tiering query`, its exports and the Iceberg table with the same SQL on the twin's typed columns."""

from __future__ import annotations

import gzip
import json
import re
from decimal import Decimal

import pyarrow as pa
from pyarrow import csv, parquet
from python_calamine import CalamineWorkbook

from tests.suites.history.world import time_of
from tests.suites.twin.columns import TYPES, listed, literal, quoted, stored
from tests.suites.twin.compare import as_numbers, require_same, types_of
from tests.suites.twin.operations import DAYS, SYMBOLS
from tests.suites.twin.pair import REFUSED, Reader, days_in

SUFFIXES = ("csv", "tsv", "csv.gz", "json", "jsonl", "xlsx")

_RECENT = (
    "WHERE {until} ORDER BY {time} DESC NULLS LAST, {key} LIMIT {count}",
    "WHERE symbol = {symbol} ORDER BY {time} DESC NULLS LAST, {key} LIMIT {count} OFFSET 2",
    "WHERE {range} AND symbol IN (SELECT symbol FROM {table} AS t WHERE {other}) ORDER BY {key}",
    "WHERE {range} ORDER BY {key} LIMIT (SELECT count(*) FROM {table} AS t WHERE {other})",
)
_BY_MAXIMUM = (
    "WHERE {time} = (SELECT max({time}) FROM {table} AS t WHERE {until}) ORDER BY {key}",
    "WHERE {range} AND {time} < (SELECT max({time}) FROM {table} AS t WHERE symbol = {symbol}) ORDER BY {key}",
)
_BY_DATE = (
    "WHERE {time}::date {date} ORDER BY {key}",
    "WHERE date_trunc('month', {time}) {date} ORDER BY {key}",
)


def compare_rows(pair, reader, begin, end, random):
    """Compare the values and types of some columns, through a Parquet file."""
    _compare_columns(pair, reader, _choose_columns(pair, random), _choose_condition(pair, begin, end, random))


def compare_all_rows(pair, reader):
    _compare_columns(pair, reader, pair.columns, "true")


def _compare_columns(pair, reader, columns, condition):
    path = pair.world.directory / "result.parquet"
    rest = f"WHERE {condition} ORDER BY {listed(pair.key)}"
    is_all = len(columns) == len(pair.columns) and "_raw" not in columns
    pair.command("query", f"SELECT {'*' if is_all else listed(columns)} FROM {pair.name} {rest}", "--out", path)
    result = parquet.read_table(path)
    types = [(c, pa.string() if name == "uuid" else TYPES[name].lake or pa.string()) for c, name in columns.items()]
    require_same(f"{reader} has other types", types_of(result.schema), types_of(pa.schema(types)))
    require_same(f"{reader} differs", as_numbers(result), _select(pair, columns, rest))


def compare_postgres_engine(pair, reader, begin, end, random):
    """Compare PostgreSQL's text of every value."""
    rest = f"WHERE {pair.as_sql(begin, end, pair.choose_filter(random, is_for_sql=True))}"
    select = f"SELECT ROW({listed(pair.columns)})::text AS text FROM"
    rows = pair.command("query", f"{select} {pair.name} {rest}", "--engine", "postgres")["rows"]
    expected = [[row["text"]] for row in pair.world.fetch(f"{select} twin {rest}")]
    require_same(f"{reader} differs", sorted(rows), sorted(expected), detail=rest)


def compare_auto_engine(pair, reader, begin, end, random):
    """Compare groups of any ordered column, in PostgreSQL's default order of NULLs and text."""
    column = _choose_column(pair, random)
    value = quoted(column)
    results = {"count(*)": "bigint", f"count({value})": "bigint", "count(DISTINCT symbol) / 2": "bigint"}
    rest = f"WHERE {_choose_condition(pair, begin, end, random)} GROUP BY {value} ORDER BY {value} DESC"
    statement = f"SELECT {', '.join(results)} FROM {pair.name} {rest}"
    ours = _parse(pair, results, pair.command("query", statement, "--engine", "auto")["rows"])
    # Not the typed twin, in which infinity is NULL as in DuckDB: `auto` must give the plain table's answer.
    expected = _as_stored(pair, results, f"(SELECT {', '.join(results)} FROM twin {rest})")
    require_same(f"{reader} differs", ours, expected, detail=statement)


def compare_order(pair, reader, begin, end, random):
    """Compare the keys of the rows that pass a comparison, in the order of a column."""
    tested, ordered = (_choose_column(pair, random) for _ in range(2))
    type_ = TYPES[pair.columns[tested]]
    tests = [_choose_condition(pair, begin, end, random)]
    if type_.has_literals and random.random() < 0.7:
        operator = random.choice(("<", "<=", "=", "<>", ">=", ">"))
        tests.append(f"{quoted(tested)} {operator} {literal(random.choice(type_.plain))}")
    order = f"{quoted(ordered)} {random.choice(('ASC', 'DESC'))} NULLS LAST, {listed(pair.key)}"
    rest = f"WHERE {' AND '.join(tests)} ORDER BY {order} LIMIT {random.choice((3, 100))}"
    columns = {column: pair.columns[column] for column in pair.key}
    rows = pair.command("query", f"SELECT {listed(columns)} FROM {pair.name} {rest}")["rows"]
    require_same(f"{reader} differs", _parse(pair, columns, rows), _select(pair, columns, rest), detail=rest)


def compare_recent(pair, reader, begin, end, random):
    """Compare a statement that may skip units: for the newest rows, by a date, or with two mentions of the dataset."""
    time = quoted(pair.time)
    time_type = pair.columns[pair.time]
    columns = {column: pair.columns[column] for column in pair.key}
    statements = list(_RECENT)
    if TYPES[time_type].has_extremes:
        statements += _BY_MAXIMUM
    if time_type.startswith(("date", "timestamp")):
        statements += _BY_DATE
    day = random.choice(DAYS)
    template = random.choice(statements)
    parts = {
        "time": time,
        "key": listed(pair.key),
        "until": pair.as_sql(time_of(0), end, pair.choose_filter(random, is_for_sql=True)),
        "range": _choose_condition(pair, begin, end, random),
        "other": _choose_condition(pair, time_of(day), time_of(day + 1), random),
        "symbol": literal(random.choice(SYMBOLS)),
        "count": random.choice((1, 3, 8, 20)),
        "date": f"{random.choice(('=', '=', '<', '<=', '>', '>='))} '{begin:%F}'",
    }
    rest = template.format(table=pair.name, **parts)
    rows = pair.command("query", f"SELECT {listed(columns)} FROM {pair.name} {rest}")["rows"]
    twins = _select(pair, columns, template.format(table=pair.typed_twin(), **parts))
    require_same(f"{reader} differs", _parse(pair, columns, rows), twins, detail=rest)


def compare_aggregates(pair, reader, begin, end, random):
    """Compare counts, minimums, maximums, sums and products per symbol."""
    column = _choose_column(pair, random)
    name = pair.columns[column]
    value = quoted(column)
    results = {"symbol": "text", "count(*)": "bigint", f"count({value})": "bigint"}
    if needs_rows := random.random() < 0.5:  # otherwise PostgreSQL may aggregate its part
        results[f"count(DISTINCT {value})"] = "bigint"
    if TYPES[name].has_extremes:
        results |= dict.fromkeys((f"min({value})", f"max({value})"), "numeric" if name == "broad" else name)
    if TYPES[name].is_number and name not in ("real", "double"):  # their sum depends on the order
        results[f"sum({value})"] = "numeric"
    if name == "price" and needs_rows:
        results[f"max({value} * {value})"] = "numeric"
    rest = f"WHERE {_choose_condition(pair, begin, end, random)} GROUP BY 1 ORDER BY 1"
    statement = f"SELECT {', '.join(results)} FROM {pair.name} {rest}"
    is_unsummable = name in ("numeric", "broad") and _exceeds_decimal(pair, value)
    answer = pair.attempt(lambda: pair.command("query", statement), reader, begin, end, is_beyond=is_unsummable)
    if answer is REFUSED:
        return REFUSED
    ours = _parse(pair, results, answer["rows"])
    twins = _select(pair, results, rest, quote=str)
    return require_same(f"{reader} differs", _by_value(results, ours), _by_value(results, twins), detail=statement)


def compare_export(pair, reader, begin, end, random):
    """Compare a text file or a workbook: PostgreSQL must read each cell as the twin's value."""
    columns = _choose_columns(pair, random)
    suffix = random.choice(SUFFIXES)
    rest = f"WHERE {_choose_condition(pair, begin, end, random)} ORDER BY {listed(pair.key)}"
    path = pair.world.directory / f"result.{suffix}"
    words = "query", f"SELECT {listed(columns)} FROM {pair.name} {rest}", "--out", path, "--raw"
    is_binary = "sv" in suffix and "bytea" in columns.values()
    if pair.attempt(lambda: pair.command(*words), reader, begin, end, is_beyond=is_binary) is REFUSED:
        return REFUSED
    ours = _parse(pair, columns, _read_file(path, columns))
    twins = _select(pair, columns, rest)
    if suffix == "xlsx":  # its numbers have no scale, and the reader takes empty text for an empty cell
        ours, twins = (
            [{c: v if v != "" else None for c, v in row.items()} for row in _by_value(columns, rows)]
            for rows in (ours, twins)
        )
    return require_same(f"{reader} to {suffix} differs", ours, twins)


def compare_iceberg(pair, reader, begin, end, random):
    """Compare the range's cold units that have no late rows, which the lake gets only with the next merge."""
    days = [day for day in days_in(begin, end) if pair.tier(day) == "cold" and not pair.has_late_rows(day)]
    if not days:
        return False
    begin = time_of(day := random.choice(days))
    end = time_of(day + 1)
    columns, is_comparable = pair.in_iceberg(day)
    rows = pair.in_range(begin, end)
    result = pair.world.catalog.load_table(f"lake.{pair.name}").scan(rows).to_arrow().select(list(columns))
    types = [(column, TYPES[name].lake or pa.string()) for column, name in columns.items()]
    require_same(f"{reader} has other types", types_of(result.schema), types_of(pa.schema(types)))
    ours, twins = (filter(is_comparable, one) for one in (as_numbers(result), _select(pair, columns, f"WHERE {rows}")))
    require_same(f"{reader} differs", ours, twins, is_ordered=False)
    return begin, end


READERS = {
    "query rows": Reader(compare_rows, (0.4, 0.8)),
    "query order": Reader(compare_order, (0.4, 0.8)),
    "query recent": Reader(compare_recent, (0.6, 1.2)),
    "query aggregates": Reader(compare_aggregates, (0.4, 0.8)),
    "export": Reader(compare_export, (0.3, 0.6)),
    "iceberg": Reader(compare_iceberg, (0, 4)),
}


def _choose_columns(pair, random):
    chosen = set(random.sample(list(pair.columns), 4)) if random.random() < 0.4 else pair.columns
    return {column: name for column, name in pair.columns.items() if column in chosen or column in pair.key}


def _choose_column(pair, random):
    return random.choice([column for column, name in pair.columns.items() if TYPES[name].is_ordered])


def _choose_condition(pair, begin, end, random):
    """Choose a range and a filter. A query of all days has none, so that it includes the undated documents."""
    is_everything = len(days_in(begin, end)) == len(DAYS)
    return "true" if is_everything else pair.as_sql(begin, end, pair.choose_filter(random, is_for_sql=True))


def _select(pair, columns, rest, quote=quoted):
    """Run a query on the twin. The values get their representation last, so that they sort by their own type."""
    inner = f"SELECT {', '.join(map(quote, columns))} FROM {pair.typed_twin()} AS twin {rest}"
    return _as_stored(pair, columns, f"({inner})")


def _as_stored(pair, columns, relation, *parameters, is_text=False):
    names = [f"v{place}" for place in range(len(columns))]
    casts = [f"{v}::{TYPES[name].sql}" if is_text else v for v, name in zip(names, columns.values(), strict=True)]
    values = (f"{stored(cast, name)} AS {v}" for v, cast, name in zip(names, casts, columns.values(), strict=True))
    rows = pair.world.fetch(f"SELECT {', '.join(values)} FROM {relation} AS t ({', '.join(names)})", *parameters)
    return [dict(zip(columns, map(_without_sort_prefix, row.values()), strict=True)) for row in rows]


def _without_sort_prefix(value):
    """Undo `fields.sortable_id`."""
    return re.sub("^\x01[0-9.]{30}\x01", "", value) if isinstance(value, str) else value


def _parse(pair, columns, rows):
    """Let PostgreSQL read each cell as a value of its column's type."""
    texts = [[_as_text(row[place], name) for row in rows] for place, name in enumerate(columns.values())]
    arrays = ", ".join(f"${place}::text[]" for place in range(1, len(columns) + 1))
    return _as_stored(pair, columns, f"unnest({arrays})", *texts, is_text=True)


def _as_text(cell, name):
    if cell is None:
        return None
    if name == "bytea":
        return "\\x" + (cell.hex() if isinstance(cell, bytes) else cell.removeprefix("\\x"))
    if name.startswith(("date", "timestamp")) and (early := re.fullmatch(r"(-\d+|0000)(-.*)", str(cell))):
        return f"{1 - int(early[1]):04}{early[2]} BC"  # ISO 8601 has a year 0, and PostgreSQL does not
    return str(int(cell)) if isinstance(cell, float) and name.endswith(("int", "integer")) else str(cell)


def _by_value(columns, rows):
    """Give equal numbers one spelling. Which of 1.0 and 1.00, or of 0 and -0, is the minimum is not defined."""
    numbers = [column for column, name in columns.items() if TYPES[name].is_number]
    return [row | {c: _number(row[c]) for c in numbers if row[c] is not None} for row in rows]


def _number(value):
    number = Decimal(value)
    return number.as_integer_ratio() if number.is_finite() else str(number)


def _exceeds_decimal(pair, column):
    """Return whether one DECIMAL of 38 digits cannot hold all values of a `numeric` column."""
    digits = f"max(length(trunc(abs({column}))::text)) + max(scale({column})) > 38"
    statement = f"SELECT bool_or(scale({column}) IS NULL) OR {digits} AS is_beyond FROM twin WHERE {column} IS NOT NULL"
    return bool(pair.world.fetch(statement)[0]["is_beyond"])


def _read_file(path, columns):
    """Read the cells of an exported file, and check its header."""
    if path.suffix == ".xlsx":
        header, *rows = CalamineWorkbook.from_path(path).get_sheet_by_index(0, load_merged_cells=False).to_python()
        rows = [[None if cell == "" else cell for cell in row] for row in rows]
    elif path.suffix in (".json", ".jsonl"):
        text = path.read_text("utf-8")
        objects = json.loads(text) if path.suffix == ".json" else [json.loads(line) for line in text.split("\n")[:-1]]
        header = list(objects[0] if objects else columns)
        rows = [list(one.values()) for one in objects]
    else:
        content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        types = {column: pa.binary() if name == "bytea" else pa.string() for column, name in columns.items()}
        table = csv.read_csv(
            pa.BufferReader(content),
            parse_options=csv.ParseOptions(delimiter="\t" if path.suffix == ".tsv" else ",", newlines_in_values=True),
            convert_options=csv.ConvertOptions(
                column_types=types, null_values=[""], strings_can_be_null=True, quoted_strings_can_be_null=False
            ),
        )
        header = table.column_names
        rows = [list(row.values()) for row in table.to_pylist()]
    require_same("an export has another header", header, columns)
    return rows
