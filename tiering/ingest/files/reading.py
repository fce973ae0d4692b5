"""Infer a table's column mapping, notation and units, and read its rows as the columns of a dataset.

A table is read twice, to validate it and to load it. Nothing here accesses a database.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.ingest.files.plan import dates, numbers, values
from tiering.ingest.files.plan.columns import ColumnOptions, Described, Input, Matched, infer_units, match
from tiering.ingest.files.plan.layout import Layout, find_table, is_comment
from tiering.ingest.files.plan.names import ParseError, coded_name
from tiering.ingest.files.sheet import Batch, Sheet, batches_of
from tiering.policy.suites import Rule

SAMPLE_ROWS = 2_000
LINE = "line_number"


Evidence = TypeVar("Evidence", dates.Evidence, numbers.Evidence)


@dataclass(frozen=True, slots=True)
class Target:
    """The destination of a load: a dataset's columns, and the quality rules of its checkpoints."""

    name: str
    time_column: str
    table: Described
    rules: tuple[Rule, ...] = ()

    @property
    def required(self) -> set[str]:
        """The NOT NULL columns."""
        return {name for name, _, is_required in self.table if is_required}


@dataclass(frozen=True, slots=True)
class TableReader:
    """Reads one table of a file with a fixed column mapping and notation.

    Attributes:
        inferred: dataset column → a description of what was inferred about its values.
    """

    sheet: Sheet
    target: Target
    layout: Layout
    matched: Matched
    notation: values.Notation
    inferred: dict[str, str] = field(default_factory=dict)

    def batches(self, problems: values.Problems) -> Iterator[pa.RecordBatch]:
        """Yield batches of text in PostgreSQL's input syntax, with line numbers. Errors go to `problems`."""
        used = [position for one in self.matched.inputs for position in one.positions]
        for lines, batch in _rows(self.sheet, self.layout, used):
            yield self.read(lines, batch, problems)

    def describe_columns(self) -> list[tuple[str, str, str]]:
        """List the name and origin of each column, and its constant value or what was inferred about it."""
        read = {one.column: one.constant or "" for one in self.matched.inputs if not one.positions} | self.inferred
        return [(one.column, one.origin, read.get(one.column, "")) for one in self.matched.inputs]

    def read(self, lines: Any, batch: Any, problems: values.Problems) -> pa.RecordBatch:
        """Convert one batch of raw rows."""
        raw = {one.column: _column(one, batch) for one in self.matched.inputs}
        done: dict[str, Any] = {}
        empty = pa.nulls(len(lines), pa.string())
        is_bars = any(name == "timeframe" for name, _, _ in self.target.table)
        for name in ("market", "timeframe", "source") if is_bars else ():
            if name in raw:
                done[name] = values.read_names(raw[name], lines, name, "", problems)
        bars = list(values.by_bars(done.get("market", empty), done.get("timeframe", empty)))
        for one in self.matched.inputs:
            texts = raw[one.column]
            if one.column in self.target.required and texts.null_count:
                for line in lines.filter(texts.is_null()).to_pylist():
                    problems.add(line, f"{one.column} is empty")
            if one.column in done:
                continue
            if one.pg_type in values.TIMES or (is_bars and one.column == "symbol"):
                done[one.column] = self._by_market(one, texts, lines, bars, problems)
            elif values.is_number(one.pg_type):
                notation = self.notation if one.positions else replace(self.notation, decimal=".")
                done[one.column] = values.read_numbers(
                    texts, lines, one.column, one.pg_type, notation, one.factor or 1, problems
                )
            else:
                done[one.column] = texts
        columns = [one.column for one in self.matched.inputs]
        problems.has_changed |= any(done[name] is not raw[name] for name in columns)
        return pa.RecordBatch.from_arrays([lines, *(done[name] for name in columns)], names=[LINE, *columns])

    def _by_market(self, one: Input, texts: Any, lines: Any, bars: Any, problems: values.Problems) -> Any:
        result = texts
        for kind, mask in bars:
            some, of_them = (texts, lines) if mask is None else (texts.filter(mask), lines.filter(mask))
            if one.column == "symbol":
                read = values.read_names(some, of_them, "symbol", kind.market, problems)
            else:
                read = values.read_times(some, of_them, one.column, one.pg_type, kind, self.notation, problems)
            result = read if mask is None else pc.replace_with_mask(result, mask, read)
        return result


def _column(one: Input, batch: Any) -> Any:
    if not one.positions:
        return pa.repeat(pa.scalar(one.constant, pa.string()), batch.num_rows)
    first, *rest = (batch.column(position) for position in one.positions)
    if not rest:
        return first
    # Separate date and time columns. Some sources repeat the date in the time column.
    whole = pc.utf8_length(pc.fill_null(rest[0], "")).to_numpy(zero_copy_only=False).max(initial=0) > 12
    return rest[0] if whole else pc.binary_join_element_wise(first, rest[0], " ")


def _is_full(column: Any) -> bool:
    return column.null_count == 0 and bool(pc.min(pc.binary_length(column)).as_py())


def _rows(sheet: Sheet, layout: Layout, used: Sequence[int] = ()) -> Iterator[Batch]:
    """Read a table without blank rows and trailing comments. Only the `used` columns are inspected, if given."""
    yield from _without_comments(sheet.name, sheet.batches(layout.skipped, len(layout.header)), used)


def _without_comments(name: str, batches: Iterable[Batch], used: Sequence[int] = ()) -> Iterator[Batch]:
    comment = 0
    for lines, batch in batches:
        columns = [batch.column(position) for position in used] if len(used) > 1 else batch.columns
        if len(list(islice(filter(_is_full, columns), 2))) < 2:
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
                cause = f"line {comment} is a comment, but more rows follow from line {below[0]}"
                raise errors.SchemaMismatch("load", name, cause, "Remove the comment; nothing was loaded.")
            lines, batch = lines.filter(pa.array(~drop)), batch.filter(pa.array(~drop))
        if batch.num_rows:
            yield lines, batch


# -- inference --------------------------------------------------------------------------------------------------


def infer_reader(sheet: Sheet, target: Target, options: ColumnOptions, notation: values.Notation) -> TableReader:
    """Infer whatever the user's options leave open about a table's columns and notation.

    Raises:
        SchemaMismatch: the columns do not match, or values are ambiguous. The error names the option to use.
    """
    layout = find_table(sheet.head, sheet.name)
    if symbol := layout.symbol or coded_name(sheet.path.name):
        options = replace(options, hints={"symbol": symbol})
    matched = match(layout.header, target.table, options, sheet.name, target.name, sheet.head[layout.skipped :])
    reader = TableReader(sheet, target, layout, matched, notation)
    sample = _sample(sheet, layout)
    if not sample:
        return reader
    inferred: dict[str, str] = {}
    decimal = notation.decimal or _decimal(reader, sample)
    order = notation.order or _order(reader, sample, inferred)
    reader = replace(reader, notation=replace(notation, decimal=decimal, order=order), inferred=inferred)
    _record_zone(reader, *sample[0])
    return _with_units(reader, *sample[0])


def _sample(sheet: Sheet, layout: Layout) -> list[Batch]:
    """Return the first rows, from the sheet's cached head if possible."""
    if rows := sheet.head[layout.skipped :]:
        return list(_without_comments(sheet.name, batches_of(enumerate(rows, layout.skipped + 1), len(layout.header))))
    return [(lines[:SAMPLE_ROWS], batch[:SAMPLE_ROWS]) for lines, batch in islice(_rows(sheet, layout), 1)]


def _decimal(reader: TableReader, sample: Sequence[Batch]) -> str:
    inputs = [one for one in reader.matched.inputs if one.positions and values.is_number(one.pg_type)]
    evidence = numbers.Evidence()
    try:
        return _collect(evidence, inputs, sample).choose(reader.sheet.separator)
    except ParseError:
        pass  # the rest of the file may resolve it
    try:
        return _collect(evidence, inputs, _rows(reader.sheet, reader.layout)).choose(reader.sheet.separator)
    except ParseError as exc:
        hint = "Use --decimal point or --decimal comma; nothing was loaded."
        raise errors.SchemaMismatch("load", reader.sheet.name, str(exc), hint) from None


def _order(reader: TableReader, sample: Sequence[Batch], inferred: dict[str, str]) -> str:
    order = ""
    for one in (one for one in reader.matched.inputs if one.positions and one.pg_type in values.TIMES):
        evidence = _collect(dates.Evidence(), [one], sample)
        length = reader.matched.of("timeframe")
        if evidence.is_ambiguous:
            evidence = _collect(evidence, [one], _rows(reader.sheet, reader.layout))
        lengths: set[str] = set()
        if length and evidence.is_ambiguous:
            read = values.read_names(_column(length, sample[0][1]), sample[0][0], "timeframe", "", values.Problems())
            lengths = {text or "" for text in read.unique().to_pylist()}
        try:
            order = evidence.choose(lengths) or order
        except ParseError as exc:
            hint = "Use --date-order dmy, mdy or ymd; nothing was loaded."
            raise errors.SchemaMismatch("load", reader.sheet.name, f"{one.column}: {exc}", hint) from None
        if order:
            why = ", inferred from the intervals between bars" if evidence.is_ambiguous else ""
            inferred[one.column] = f"{dates.ORDERS[order]}{why}"
    return order


def _record_zone(reader: TableReader, lines: Any, batch: Any) -> None:
    """Record which zone is assumed for naive timestamps."""
    one = reader.matched.of(reader.target.time_column)
    texts = _column(one, batch).drop_null().to_pylist() if one and one.positions else []
    if not one or not texts:
        return
    rows = reader.read(lines[:1], batch[:1], values.Problems())
    names = {name: rows.column(name)[0].as_py() or "" for name in ("market", "timeframe") if name in rows.schema.names}
    zone = values.assumed_zone(texts[0], names.get("market", ""), names.get("timeframe", ""), reader.notation)
    if zone:
        reader.inferred[one.column] = ", ".join(
            (*filter(None, [reader.inferred.get(one.column)]), f"time zone {zone} assumed")
        )


def _collect(evidence: Evidence, inputs: Sequence[Input], batches: Iterable[Batch]) -> Evidence:
    for _, batch in batches:
        for one in inputs:
            evidence.add(_column(one, batch).unique().to_pylist())
    return evidence


def _with_units(reader: TableReader, lines: Any, batch: Any) -> TableReader:
    """Determine the units of volume and amount from, in order: the user's options, header, prices, known source."""
    unresolved = [one for one in reader.matched.inputs if one.column in ("volume", "amount") and one.factor is None]
    unresolved = [one for one in unresolved if one.positions]
    if not unresolved:
        return reader
    source = reader.matched.source
    rows = reader.read(lines, batch, values.Problems())
    market = rows.column("market").unique().to_pylist() if "market" in rows.schema.names else []
    is_known = source is not None and market == ["CN"]
    factors = {"volume": source.volume, "amount": source.amount} if source and is_known else {}
    why = f"the {source.name} convention" if source else ""
    if market == ["CN"] and {"low", "high", "volume", "amount"} <= set(rows.schema.names) and len(unresolved) == 2:
        try:
            units = infer_units(*(floats(rows.column(name)) for name in ("low", "high", "volume", "amount")))
        except ParseError as exc:
            hint = "Split the file by unit, or set the unit with --map volume='volume*100'; nothing was loaded."
            raise errors.SchemaMismatch("load", reader.sheet.name, f"volume: {exc}", hint) from None
        if units:
            factors, why = dict(zip(("volume", "amount"), units, strict=True)), "inferred from the prices"
    volume = next((reader.layout.header[one.positions[0]] for one in unresolved if one.column == "volume"), "volume")
    if market == ["CN"] and not factors and volume.lower() != "volume":
        cause = f"{volume} could be in shares or in lots of 100, and the amounts are missing or inconclusive"
        hint = f"Use --map '{volume}=volume*100' for lots or --map '{volume}=volume*1' for shares; nothing was loaded."
        raise errors.SchemaMismatch("load", reader.sheet.name, cause, hint)
    inferred = dict(reader.inferred)
    inputs = []
    for one in reader.matched.inputs:
        factor = factors.get(one.column, 1) if one in unresolved else one.factor
        inputs.append(replace(one, factor=factor))
        if one in unresolved and factor != 1:
            inferred[one.column] = f"multiplied by {factor:,}, {why}"
    return replace(reader, matched=replace(reader.matched, inputs=tuple(inputs)), inferred=inferred)


def floats(texts: Any) -> Any:
    """Convert parsed numbers to floats, for comparisons only. NULL becomes NaN, as does a column that fails."""
    try:
        return texts.cast(pa.float64()).to_numpy(zero_copy_only=False)
    except pa.ArrowInvalid:
        return np.full(len(texts), np.nan)
