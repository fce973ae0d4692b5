"""Parse the rows of an input table into a dataset's columns, using the formats that inference.py has detected.

A table is read twice, to validate it and to load it. Nothing here accesses a database.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.ingest.files.columnar import sheet_texts
from tiering.ingest.files.plan import clocks, times, values
from tiering.ingest.files.plan.columns import RAW, ColumnInput, ColumnMapping, TableColumns
from tiering.ingest.files.plan.layout import SheetLayout, is_comment
from tiering.ingest.files.plan.names import without_exchange
from tiering.ingest.files.sheet import LINES_MAX, Batch, Sheet
from tiering.policy.suites import Expectation

LINE = "line_number"
NEAR_CHANGE = 5 * 3_600 * clocks.SECOND
"""Rows within this distance of a daylight saving change are used to tell if their series ascends or descends."""

_HAS_DATE = r"^\W*(\d{4}[-/.年]\d{1,2}[-/.月]|\d{1,2}[-/.]\w{1,3}[-/.]\d{2,4}[ T]|\d{10}|\d{8}[ T]\d)"


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The destination of a load: a dataset's columns and its data quality rules (`expectations`).

    Attributes:
        paths: for a MongoDB collection, maps each column to its field path in a document.
        zone: for a MongoDB collection, the `time_zone` that the policy file sets for it.
        database_zone: for a table, the time zone of its database, or "" if that is UTC.
    """

    name: str
    time_column: str
    table: TableColumns
    expectations: tuple[Expectation, ...] = ()
    paths: Mapping[str, str] = field(default_factory=dict)
    zone: str = ""
    database_zone: str = ""

    @property
    def is_collection(self) -> bool:
        """Whether the destination is a MongoDB collection, so that each row becomes a document."""
        return bool(self.paths)

    @property
    def required(self) -> set[str]:
        """The names of the destination's NOT NULL columns."""
        return {name for name, _, is_required in self.table if is_required}


@dataclass(frozen=True, slots=True)
class RowUnits:
    """The units of each row in a batch: an array of multipliers for each column, and an array of values for
    `source`.
    """

    factors: Mapping[str, Any]
    sources: Any


@dataclass(frozen=True, slots=True)
class TableReader:
    """Reads and parses one table of an input file, with a fixed column mapping and fixed number and date formats.

    Attributes:
        inferred: For each dataset column, a description of what was inferred about its values.
        passes: For each time column, which lines fall in the second occurrence of an hour repeated by daylight saving.
        row_units: A function that returns the units for a batch of rows, if the units differ from row to row.
        has_vendor_layout: Whether the file has financial statements, indicators or news in a vendor's own columns.
    """

    sheet: Sheet
    target: LoadTarget
    layout: SheetLayout
    matched: ColumnMapping
    notation: values.Notation
    inferred: dict[str, str] = field(default_factory=dict)
    passes: dict[str, Mapping[int, bool]] = field(default_factory=dict)
    row_units: Callable[[Any, Any, values.ParseProblems], RowUnits] | None = None
    has_vendor_layout: bool = False

    def batches(self, problems: values.ParseProblems) -> Iterator[pa.RecordBatch]:
        """Yield batches of text in PostgreSQL's input syntax, with line numbers. Errors go to `problems`."""
        for lines, batch in self.rows(problems):
            parsed = self.read(lines, batch, problems)
            if self.matched.indicators:
                yield from self._split_indicators(parsed, batch, problems)
            else:
                yield parsed

    def _split_indicators(self, parsed: Any, batch: Any, problems: values.ParseProblems) -> Iterator[pa.RecordBatch]:
        """Unpivot the indicator columns: yield one batch per indicator, omitting rows where it has no value."""
        columns = dict(zip(parsed.schema.names, parsed.columns, strict=True))
        lines = columns[LINE]
        for number, indicator in enumerate(self.matched.indicators):
            columns[LINE] = pc.add(lines, number * LINES_MAX)
            columns["indicator"] = pa.repeat(indicator.column, len(lines))
            columns["value"] = self._read_numbers(indicator, problems, 1, self.read_texts(indicator, batch), lines)
            problems.numbers = {}  # they are of the unfiltered rows
            has_value = ~np.isnan(values.to_floats(columns["value"]))
            if has_value.any():
                yield pa.RecordBatch.from_pydict(columns).filter(has_value)

    def _pack_further(self, batch: Any) -> Any:
        """Return each row's unmatched columns as a JSON object of strings, omitting empty cells."""
        names = [item.column for item in self.matched.further]
        columns = [self.read_texts(item, batch).to_pylist() for item in self.matched.further]
        objects = []
        for cells in zip(*columns, strict=True):
            members = {name: cell for name, cell in zip(names, cells, strict=True) if cell}
            objects.append(json.dumps(members, ensure_ascii=False))
        return pa.array(objects, pa.string())

    def rows(self, problems: values.ParseProblems | None = None) -> Iterator[Batch]:
        """Yield batches of raw rows, without blank rows and trailing comments."""
        batches = self.sheet.batches(self.layout.skipped, len(self.layout.header))
        if self.sheet.is_grid:
            used = [position for field in self.matched.inputs for position in field.positions]
            return without_comments(self.sheet.name, batches, used)
        time = self.matched.input_for(self.target.time_column)
        return _skip_empty_rows(batches, problems or values.ParseProblems()) if time and time.positions else batches

    def describe_columns(self) -> list[tuple[str, str, str]]:
        """List the name and origin of each column, and its constant value or what was inferred about it."""
        notes = {
            field.column: field.constant or "" for field in self.matched.inputs if not field.positions
        } | self.inferred
        return [(field.column, field.origin, notes.get(field.column, "")) for field in self.matched.inputs]

    def read_texts(self, field: ColumnInput, batch: Any) -> Any:
        """Return the text of a dataset column in a batch of raw rows."""
        if not field.positions:
            return pa.repeat(pa.scalar(field.constant, pa.string()), batch.num_rows)
        texts = [sheet_texts(self.sheet, field.origin, batch.column(n), field.pg_type) for n in field.positions]
        return texts[0] if len(texts) == 1 else _join_date_and_time(*texts)

    def read_floats(self, field: ColumnInput, lines: Any, batch: Any) -> Any:
        """Return the numbers of a dataset column in a batch of raw rows, without any multiplier."""
        texts = self.read_texts(field, batch)
        return values.to_floats(
            values.read_numbers(texts, lines, field.column, "numeric", self.notation, 1, values.ParseProblems())
        )

    def read_names(self, lines: Any, batch: Any, problems: values.ParseProblems) -> tuple[dict[str, Any], list[Any]]:
        """Parse the columns that identify a series of bars, such as symbol, market and timeframe.

        Return them by name, together with the row groups from `times.group_bars`.
        """
        is_bars = any(name == "timeframe" for name, _, _ in self.target.table)
        arrays = {
            field.column: values.read_names(self.read_texts(field, batch), lines, field.column, "", problems)
            for field in self.matched.inputs
            if is_bars and field.column in ("market", "timeframe", "source")
        }
        for number, name in self.notation.timeframes:
            arrays["timeframe"] = pc.if_else(pc.equal(arrays["timeframe"], number), name, arrays["timeframe"])
        empty = pa.nulls(len(lines), pa.string())
        groups = list(times.group_bars(arrays.get("market", empty), arrays.get("timeframe", empty), self.notation))
        symbol = self.matched.input_for("symbol")
        if symbol and self.has_vendor_layout:
            codes = self.read_texts(symbol, batch)
            arrays["symbol"] = values.parse_distinct(codes, lines, without_exchange, "symbol", "symbol", problems)
        elif symbol and is_bars:

            def read(bars: times.BarGroup, texts: Any, lines: Any) -> Any:
                return values.read_names(texts, lines, "symbol", bars.market, problems)

            arrays["symbol"] = _read_by_group(read, self.read_texts(symbol, batch), lines, groups)
        return arrays, groups

    def read(self, lines: Any, batch: Any, problems: values.ParseProblems) -> pa.RecordBatch:
        """Parse one batch of raw rows into the dataset's columns, as text in PostgreSQL's input syntax."""
        arrays, groups = self.read_names(lines, batch, problems)
        units = self.row_units(lines, batch, problems) if self.row_units else None
        if units:
            arrays["source"] = units.sources
        if self.matched.further:
            arrays[RAW] = self._pack_further(batch)
        for column_input in self.matched.inputs:
            texts = self.read_texts(column_input, batch)
            if column_input.column in self.target.required and texts.null_count:
                for line in lines.filter(texts.is_null()).to_pylist():
                    problems.add(line, f"{column_input.column} is empty")
            if column_input.pg_type in times.TYPES:
                arrays[column_input.column] = _read_by_group(
                    partial(self._read_times, column_input, problems), texts, lines, groups
                )
            elif units and (factors := units.factors.get(column_input.column)) is not None:
                by_factor = [(int(factor), pa.array(factors == factor)) for factor in np.unique(factors)]
                arrays[column_input.column] = _read_by_group(
                    partial(self._read_numbers, column_input, problems), texts, lines, by_factor
                )
            elif values.is_number(column_input.pg_type):
                arrays[column_input.column] = self._read_numbers(
                    column_input, problems, column_input.factor or 1, texts, lines
                )
            array = arrays.setdefault(column_input.column, texts)
            problems.has_changed = problems.has_changed or not (array is texts or array.equals(texts))
        columns = [field.column for field in self.matched.inputs]
        return pa.RecordBatch.from_arrays([lines, *(arrays[name] for name in columns)], names=[LINE, *columns])

    def _read_numbers(
        self, field: ColumnInput, problems: values.ParseProblems, factor: int | Decimal, texts: Any, lines: Any
    ) -> Any:
        notation = self.notation if field.positions else replace(self.notation, decimal=".")
        is_abbreviated = self.matched.source is not None and self.matched.source.abbreviates
        has_one_multiplier = field.positions and field not in self.matched.indicators and not self.row_units
        file_column = self.layout.header[field.positions[0]] if has_one_multiplier else ""
        read = partial(values.read_numbers, is_abbreviated=is_abbreviated, file_column=file_column)
        return read(texts, lines, field.column, field.pg_type, notation, factor, problems)

    def _read_times(
        self, field: ColumnInput, problems: values.ParseProblems, bars: times.BarGroup, texts: Any, lines: Any
    ) -> Any:
        iso_texts = times.read_times(texts, lines, field.column, field.pg_type, bars, self.notation, problems)
        if field.pg_type != times.ZONED or bars.has_days:
            return iso_texts

        def passes() -> Mapping[int, bool]:
            if field.column not in self.passes:
                self.passes[field.column] = self._resolve_repeated_hours(field)
            return self.passes[field.column]

        return times.to_utc(iso_texts, lines, field.column, times.zone_of(bars.market, self.notation), passes, problems)

    def _resolve_repeated_hours(self, field: ColumnInput) -> dict[int, bool]:
        """Map each line in an hour that repeats when clocks go back to whether it is in the second occurrence.

        This reads the whole table.
        """
        is_second: dict[int, bool] = {}
        for (timeframe, *_), rows in self._rows_near_clock_changes(field).items():
            rows.sort()
            cuts = [n for n in range(1, len(rows)) if abs(rows[n][1] - rows[n - 1][1]) > clocks.DAY]
            seconds = times.bar_seconds(timeframe or "", self.notation)
            for begin, end in zip([0, *cuts], [*cuts, len(rows)], strict=True):
                lines, local, shifts = zip(*rows[begin:end], strict=True)
                repeated = [line for line, shift in zip(lines, shifts, strict=True) if shift]
                flags = (
                    clocks.second_pass_flags(local, shifts, seconds and seconds * clocks.SECOND) if repeated else None
                )
                if flags is None and self.notation.repeated_hour:
                    flags = [self.notation.repeated_hour == "second"] * len(repeated)
                is_second |= zip(repeated, flags or (), strict=False)
        return is_second

    def _rows_near_clock_changes(self, field: ColumnInput) -> dict[tuple[Any, ...], list[tuple[int, int, int]]]:
        """Collect the line, local time and shift of the rows around repeated hours, by timeframe and series."""
        series: dict[tuple[Any, ...], list[tuple[int, int, int]]] = {}
        keys = [key for key in self.matched.inputs if key.pg_type == "text" and key.column in self.target.required]
        for lines, batch in self.rows():
            names, groups = self.read_names(lines, batch, unused := values.ParseProblems())
            columns = [names.get("timeframe", pa.nulls(len(lines)))]
            columns += [names[key.column] if key.column in names else self.read_texts(key, batch) for key in keys]
            for bars, mask in (group for group in groups if not group[0].has_days):
                texts = times.read_times(
                    self.read_texts(field, batch), lines, "", field.pg_type, bars, self.notation, unused
                )
                is_near, local = times.local_times(texts)
                zone = times.zone_of(bars.market, self.notation)
                is_near = is_near & (
                    clocks.utc_offsets(local - NEAR_CHANGE, zone)[0] > clocks.utc_offsets(local + NEAR_CHANGE, zone)[1]
                )
                rows = np.flatnonzero(is_near if mask is None else is_near & mask.to_numpy(zero_copy_only=False))
                shifts = np.subtract(*clocks.utc_offsets(local[rows], zone))
                entries = zip(lines.take(rows).to_pylist(), local[rows].tolist(), shifts.tolist(), strict=True)
                for row, *key in zip(entries, *(column.take(rows).to_pylist() for column in columns), strict=True):
                    series.setdefault(tuple(key), []).append(row)
        return series


def _read_by_group(read: Any, texts: Any, lines: Any, groups: Sequence[tuple[Any, Any]]) -> Any:
    result = texts
    for group, mask in groups:
        if mask is None:
            return read(group, texts, lines)
        result = pc.replace_with_mask(result, mask, read(group, texts.filter(mask), lines.filter(mask)))
    return result


def _join_date_and_time(days: Any, clock: Any) -> Any:
    """Join separate date and time columns. Some sources repeat the date in the time column."""
    clock = pc.replace_substring_regex(
        clock, r"^(1899-12-3[01]|1900-01-01|1970-01-01)[ T]", ""
    )  # a time without a date
    clock = pc.replace_substring_regex(clock, r"^(\d{1,3})[,.'\pZ](\d{3})$", r"\1\2")  # 93,100 in a spreadsheet
    days = pc.replace_substring_regex(days, r"[ T]00:00(:00(\.0+)?)?$", "")
    return pc.if_else(pc.match_substring_regex(clock, _HAS_DATE), clock, pc.binary_join_element_wise(days, clock, " "))


def _skip_empty_rows(batches: Iterable[Batch], problems: values.ParseProblems) -> Iterator[Batch]:
    """Skip and record the rows in which every value is NULL."""
    for lines, batch in batches:
        if all(column.null_count for column in batch.columns):
            filled = np.logical_or.reduce(
                [column.is_valid().to_numpy(zero_copy_only=False) for column in batch.columns]
            )
            problems.empty_lines += lines.to_numpy()[~filled].tolist()
            runs = np.flatnonzero(np.diff(filled, prepend=False, append=False)).reshape(-1, 2)
            slices = [batch[begin:end] for begin, end in runs.tolist()]  # Arrow cannot filter every type
            lines = lines.filter(filled)
            batch = pa.concat_batches(slices or [batch[:0]])
        if batch.num_rows:
            yield lines, batch


def _has_no_blanks(column: Any) -> bool:
    return column.null_count == 0 and bool(pc.min(pc.binary_length(column)).as_py())


def without_comments(name: str, batches: Iterable[Batch], used: Sequence[int] = ()) -> Iterator[Batch]:
    """Skip blank rows and trailing comments. Only the `used` columns are inspected, if given."""
    comment = 0
    for lines, batch in batches:
        columns = [batch.column(position) for position in used] if len(used) > 1 else batch.columns
        if len(list(islice(filter(_has_no_blanks, columns), 2))) < 2:
            filled = sum(
                pc.greater(pc.fill_null(pc.binary_length(c), 0), 0).cast(pa.int32()).to_numpy() for c in columns
            )
            drop = np.zeros(len(lines), bool)
            for row in np.flatnonzero(filled <= 1):
                cells = [column[int(row)].as_py() or "" for column in columns]
                drop[row] = is_comment(cells)
                if drop[row] and "".join(cells).strip():
                    comment = comment or int(lines[int(row)].as_py())
            if comment and (below := lines.to_numpy()[~drop & (lines.to_numpy() > comment)]).size:
                cause = (
                    f"line {comment} is a comment, but more rows follow from line {below[0]}. Comments between "
                    "rows are not supported"
                )
                raise errors.SchemaMismatch("load", name, cause, "Remove the comment; nothing was loaded.")
            lines = lines.filter(pa.array(~drop))
            batch = batch.filter(pa.array(~drop))
        if batch.num_rows:
            yield lines, batch
