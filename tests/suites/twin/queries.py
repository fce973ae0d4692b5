"""Compare `tiering query`, its exports and the Iceberg table with the same SQL on the twin.

The default engine must give the plain twin's answer for a table. The lake and every query of a collection must
give that of the twin's typed columns.
"""

from __future__ import annotations

import gzip
import json
import re
from decimal import Decimal
from functools import partial
from typing import NamedTuple

import pyarrow as pa
from pyarrow import csv, parquet
from python_calamine import CalamineWorkbook

from tests.suites.history.world import time_of
from tests.suites.twin.columns import TYPES, exact, listed, literal, quoted, stored
from tests.suites.twin.compare import as_numbers, require_same, types_of
from tests.suites.twin.operations import DAYS, SYMBOLS, Table
from tests.suites.twin.pair import REFUSED, Failed, Reader, days_in

SUFFIXES = ("csv", "tsv", "csv.gz", "json", "jsonl", "xlsx")

_ANY_TYPE = "(_exact IS NULL OR true)"
_TEXT_FIELD = re.compile(r'(?:"(?:symbol|title|extra)"|(?<!")\bsymbol\b)(?! COLLATE)')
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


class Engine(NamedTuple):
    """Whether `tiering query` must give the plain twin's answer or the typed one's."""

    is_plain: bool

    def twin(self, pair):
        return "twin" if self.is_plain else pair.typed_twin()

    def run(self, pair, statement, *options):
        """Run a statement. If a collection refuses it, ask by name for what the typed twin does."""
        try:
            return pair.command("query", statement, *options)
        except Failed as exc:
            if "would treat it as NULL" in str(exc) and _ANY_TYPE not in statement:
                statement = statement.replace("SELECT *", "SELECT * EXCLUDE (_exact)")
                statement = statement.replace(" WHERE ", f" WHERE {_ANY_TYPE} AND ", 1)
            elif "has a default collation" in str(exc) and pair.setup.strength and _TEXT_FIELD.search(statement):
                statement = _TEXT_FIELD.sub(r'\g<0> COLLATE "C"', statement)
            else:
                raise
        return self.run(pair, statement, *options)


ON_TABLE = Engine(is_plain=True)
TYPED = Engine(is_plain=False)


def compare_rows(pair, reader, begin, end, random):
    """Compare the values and types of some columns, through a Parquet file."""
    _compare_columns(pair, reader, _choose_columns(pair, random), _choose_condition(pair, begin, end, random))


def compare_all_rows(pair, reader):
    _compare_columns(pair, reader, pair.columns, "true")


def _compare_columns(pair, reader, columns, condition):
    path = pair.world.directory / "result.parquet"
    rest = f"WHERE {condition} ORDER BY {listed(pair.key)}"
    is_all = len(columns) == len(pair.columns) and "_raw" not in columns
    engine = _engine_of(pair)
    engine.run(pair, f"SELECT {'*' if is_all else listed(columns)} FROM {pair.name} {rest}", "--out", path)
    result = parquet.read_table(path)
    twins = _select(pair, engine, columns, rest)
    if engine.is_plain:
        ours = _parse(pair, engine, columns, [list(row.values()) for row in result.to_pylist()])
        types = _find_plain_types(pair, columns, rest, result.schema)
    else:
        ours = as_numbers(result)
        types = [(column, _type_in_duckdb(name)) for column, name in columns.items()]
    require_same(f"{reader} differs", ours, twins, detail=engine)
    require_same(f"{reader} has other types", types_of(result.schema), types_of(pa.schema(types)), detail=engine)


def _type_in_duckdb(name):
    return pa.string() if name == "uuid" else TYPES[name].lake or pa.string()


def _find_plain_types(pair, columns, rest, schema):
    """List the types of docs/reference/queries.md#the-postgresql-engine. A column is text if one value needs that."""
    selected = ", ".join(f"{quoted(column)}::text" for column in columns)
    rows = pair.world.fetch(f"SELECT {selected} FROM (SELECT * FROM twin {rest}) AS t")
    types = []
    for column, name in columns.items():
        texts = [row[column] for row in rows if row[column] is not None]
        type_ = _type_in_duckdb(name)
        if name.startswith(("date", "timestamp")):
            type_ = type_ if all(re.fullmatch(r"\d{4}-[^B]*", text) for text in texts) else pa.string()
        elif TYPES[name].is_number and TYPES[name].sql.startswith("numeric"):
            # Without a value, any scale is right.
            type_ = _find_decimal_type(texts) if texts else pa.decimal128(38, schema.field(column).type.scale)
        types.append((column, type_))
    return types


def _find_decimal_type(texts):
    parts = [text.lstrip("-0").partition(".") for text in texts]
    scale = max(len(fraction) for _, _, fraction in parts)
    fits = all(Decimal(text).is_finite() for text in texts) and all(len(whole) + scale <= 38 for whole, _, _ in parts)
    return pa.decimal128(38, scale) if fits else pa.string()


def compare_postgres_engine(pair, reader, begin, end, random):
    """Compare PostgreSQL's text of every value."""
    rest = f"WHERE {pair.as_sql(begin, end, pair.choose_filter(random, is_for_sql=True))}"
    select = f"SELECT ROW({listed(pair.columns)})::text AS text FROM"
    rows = pair.command("query", f"{select} {pair.name} {rest}", "--engine", "postgres")["rows"]
    with pair.world.database_times():
        expected = [[row["text"]] for row in pair.world.fetch(f"{select} twin {rest}")]
    require_same(f"{reader} differs", sorted(rows), sorted(expected), detail=rest)


def compare_auto_engine(pair, reader, begin, end, random):
    """Compare groups of any ordered column, in PostgreSQL's default order of NULLs and text."""
    column = _choose_column(pair, random)
    value = quoted(column)
    results = {"count(*)": "bigint", f"count({value})": "bigint", "count(DISTINCT symbol) / 2": "bigint"}
    rest = f"WHERE {_choose_condition(pair, begin, end, random)} GROUP BY {value} ORDER BY {value} DESC"
    statement = f"SELECT {', '.join(results)} FROM {pair.name} {rest}"
    ours = _parse(pair, ON_TABLE, results, ON_TABLE.run(pair, statement)["rows"])
    require_same(f"{reader} differs", ours, _select(pair, ON_TABLE, results, rest, quote=str), detail=statement)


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
    engine = _engine_of(pair)
    rows = engine.run(pair, f"SELECT {listed(columns)} FROM {pair.name} {rest}")["rows"]
    ours = _parse(pair, engine, columns, rows)
    twins = _select(pair, engine, columns, _with_text_ids(rest))
    require_same(f"{reader} differs", ours, twins, detail=(engine, rest))


def _with_text_ids(clauses):
    """Let a comparison of `fields.sortable_id` with a text match only text `_id`s, except for `<>`."""
    sort_prefix = """split_part("_id", chr(1), 2)"""
    clauses = clauses.replace('"_id" <> ', f"{sort_prefix} <> 'a' || ")
    return re.sub('"_id" ([<>=]+) ', rf"{sort_prefix} LIKE 'a%' AND {sort_prefix} \1 'a' || ", clauses)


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
    engine = _engine_of(pair)
    rows = engine.run(pair, f"SELECT {listed(columns)} FROM {pair.name} {rest}")["rows"]
    with pair.world.database_times():
        twins = _select(pair, engine, columns, template.format(table=engine.twin(pair), **parts))
        require_same(f"{reader} differs", _parse(pair, engine, columns, rows), twins, detail=(engine, rest))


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
    engine = _engine_of(pair)
    answer = engine.run(pair, statement)
    ours = _by_value(results, _parse(pair, engine, results, answer["rows"]))
    twins = _by_value(results, _select(pair, engine, results, rest, quote=str))
    require_same(f"{reader} differs", ours, twins, detail=(engine, statement))


def compare_export(pair, reader, begin, end, random):
    """Compare a text file or a workbook: PostgreSQL must read each cell as the twin's value."""
    columns = _choose_columns(pair, random)
    suffix = random.choice(SUFFIXES)
    rest = f"WHERE {_choose_condition(pair, begin, end, random)} ORDER BY {listed(pair.key)}"
    path = pair.world.directory / f"result.{suffix}"
    words = f"SELECT {listed(columns)} FROM {pair.name} {rest}", "--out", path, "--raw"
    is_binary = "sv" in suffix and "bytea" in columns.values()
    engine = _engine_of(pair)
    if pair.attempt(partial(engine.run, pair, *words), reader, begin, end, is_beyond=is_binary) is REFUSED:
        return REFUSED
    ours = _parse(pair, engine, columns, _read_file(path, columns))
    twins = _select(pair, engine, columns, rest)
    if suffix == "xlsx":  # its numbers have no scale, and the reader takes empty text for an empty cell
        ours, twins = (
            [{c: v if v != "" else None for c, v in row.items()} for row in _by_value(columns, rows)]
            for rows in (ours, twins)
        )
    require_same(f"{reader} to {suffix} differs", ours, twins, detail=engine)
    return None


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
    ours = filter(is_comparable, as_numbers(result))
    twins = filter(is_comparable, _select(pair, TYPED, columns, f"WHERE {rows}"))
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


def _engine_of(pair):
    return ON_TABLE if isinstance(pair.setup, Table) else TYPED


def _choose_columns(pair, random):
    chosen = set(random.sample(list(pair.columns), 4)) if random.random() < 0.4 else pair.columns
    return {column: name for column, name in pair.columns.items() if column in chosen or column in pair.key}


def _choose_column(pair, random):
    return random.choice([column for column, name in pair.columns.items() if TYPES[name].is_ordered])


def _choose_condition(pair, begin, end, random):
    """Choose a range and a filter. A query of all days has none, so that it includes the undated documents."""
    is_everything = len(days_in(begin, end)) == len(DAYS)
    return "true" if is_everything else pair.as_sql(begin, end, pair.choose_filter(random, is_for_sql=True))


def _select(pair, engine, columns, rest, quote=quoted):
    """Run a query on the twin. The values get their representation last, so that they sort by their own type."""
    inner = f"SELECT {', '.join(map(quote, columns))} FROM {engine.twin(pair)} AS twin {rest}"
    return _represent(pair, engine, columns, f"({inner})")


def _represent(pair, engine, columns, relation, *parameters, is_text=False):
    names = [f"v{place}" for place in range(len(columns))]
    casts = [f"{v}::{TYPES[name].sql}" if is_text else v for v, name in zip(names, columns.values(), strict=True)]
    form = exact if engine.is_plain else stored
    values = (f"{form(cast, name)} AS {v}" for v, cast, name in zip(names, casts, columns.values(), strict=True))
    rows = pair.world.fetch(f"SELECT {', '.join(values)} FROM {relation} AS t ({', '.join(names)})", *parameters)
    return [dict(zip(columns, map(_without_sort_prefix, row.values()), strict=True)) for row in rows]


def _without_sort_prefix(value):
    """Undo `fields.sortable_id`."""
    return re.sub("^\x01[^\x01]*\x01", "", value) if isinstance(value, str) else value


def _parse(pair, engine, columns, rows):
    """Let PostgreSQL read each cell as a value of its column's type."""
    texts = [[_as_text(row[place], name) for row in rows] for place, name in enumerate(columns.values())]
    arrays = ", ".join(f"${place}::text[]" for place in range(1, len(columns) + 1))
    return _represent(pair, engine, columns, f"unnest({arrays})", *texts, is_text=True)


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
