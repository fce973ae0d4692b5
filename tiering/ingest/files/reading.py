"""Understand a table, and read it as the columns of a dataset: first once to judge all of it, then again to load it.

Does not: touch a database. What is in the way of loading is told with its lines before anything is written.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.ingest.files.plan import dates, numbers, values
from tiering.ingest.files.plan.columns import Described, Input, Matched, Wishes, match
from tiering.ingest.files.plan.forecast import broken
from tiering.ingest.files.plan.layout import Layout, find_table, is_remark
from tiering.ingest.files.plan.names import Unclear, coded_name
from tiering.ingest.files.plan.units import weigh_units
from tiering.ingest.files.sheet import Batch, Sheet, batches_of
from tiering.policy.suites import Rule

SAMPLE_ROWS = 2_000
PREVIEW_ROWS = 5
LINES_SHOWN = 5
LINE = "line_number"


Evidence = TypeVar("Evidence", dates.Evidence, numbers.Evidence)


@dataclass(frozen=True, slots=True)
class Target:
    """The dataset that rows are for: its table's columns, and the rules that a checkpoint will judge by."""

    name: str
    time_column: str
    table: Described
    rules: tuple[Rule, ...] = ()

    @property
    def required(self) -> set[str]:
        """Name the columns that cannot be empty."""
        return {name for name, _, is_required in self.table if is_required}


@dataclass(frozen=True, slots=True)
class Understood:
    """A table as it will be read.

    Attributes:
        told: column of the dataset → how its values are read, where that had to be found out.
    """

    sheet: Sheet
    target: Target
    layout: Layout
    matched: Matched
    spelling: values.Spelling
    told: dict[str, str] = field(default_factory=dict)

    def batches(self, problems: values.Problems) -> Iterator[pa.RecordBatch]:
        """Yield the rows as text that PostgreSQL reads in one way, with their lines; collect what cannot be read."""
        used = [position for one in self.matched.inputs for position in one.positions]
        for lines, batch in _rows(self.sheet, self.layout, used):
            yield self.read(lines, batch, problems)

    def told_columns(self) -> list[tuple[str, str, str]]:
        """Say of each column what it is taken from, and how it is read where that had to be found out."""
        read = {one.column: one.constant or "" for one in self.matched.inputs if not one.positions} | self.told
        return [(one.column, one.told_by, read.get(one.column, "")) for one in self.matched.inputs]

    def read(self, lines: Any, batch: Any, problems: values.Problems) -> pa.RecordBatch:
        """Read some rows."""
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
                spelling = self.spelling if one.positions else replace(self.spelling, decimal=".")
                done[one.column] = values.read_numbers(
                    texts, lines, one.column, one.pg_type, spelling, one.factor or 1, problems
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
                read = values.read_times(some, of_them, one.column, one.pg_type, kind, self.spelling, problems)
            result = read if mask is None else pc.replace_with_mask(result, mask, read)
        return result


def _column(one: Input, batch: Any) -> Any:
    if not one.positions:
        return pa.repeat(pa.scalar(one.constant, pa.string()), batch.num_rows)
    first, *rest = (batch.column(position) for position in one.positions)
    if not rest:
        return first
    # A date and its time; some sources repeat the date in the second.
    whole = pc.utf8_length(pc.fill_null(rest[0], "")).to_numpy(zero_copy_only=False).max(initial=0) > 12
    return rest[0] if whole else pc.binary_join_element_wise(first, rest[0], " ")


def _is_full(column: Any) -> bool:
    return column.null_count == 0 and bool(pc.min(pc.binary_length(column)).as_py())


def _rows(sheet: Sheet, layout: Layout, used: Sequence[int] = ()) -> Iterator[Batch]:
    """Read a table's rows without blank ones, and without remarks below them; by the `used` columns, else by all."""
    yield from _without_remarks(sheet.name, sheet.batches(layout.skipped, len(layout.header)), used)


def _without_remarks(name: str, batches: Iterable[Batch], used: Sequence[int] = ()) -> Iterator[Batch]:
    remark = 0
    for lines, batch in batches:
        columns = [batch.column(position) for position in used] if len(used) > 1 else batch.columns
        if len(list(islice(filter(_is_full, columns), 2))) < 2:
            filled = sum(
                pc.greater(pc.fill_null(pc.binary_length(c), 0), 0).cast(pa.int32()).to_numpy() for c in columns
            )
            drop = np.zeros(len(lines), bool)
            for row in np.flatnonzero(filled <= 1):
                cells = [column[int(row)].as_py() or "" for column in columns]
                drop[row] = is_remark(cells)
                if drop[row] and "".join(cells).strip():
                    remark = remark or int(lines[int(row)].as_py())
            if remark and (below := lines.to_numpy()[~drop & (lines.to_numpy() > remark)]).size:
                cause = f"line {remark} is a remark, and rows follow in line {below[0]}"
                raise errors.SchemaMismatch("load", name, cause, "Take that line out; nothing was loaded.")
            lines, batch = lines.filter(pa.array(~drop)), batch.filter(pa.array(~drop))
        if batch.num_rows:
            yield lines, batch


# -- how it is written ------------------------------------------------------------------------------------------


def understand(sheet: Sheet, target: Target, wishes: Wishes, spelling: values.Spelling) -> Understood:
    """Find out what a table's columns are and how its values are written; `spelling` has what the person says.

    Raises:
        SchemaMismatch: columns do not fit, or values can be read in two ways; both are told, and what decides.
    """
    layout = find_table(sheet.head, sheet.name)
    if symbol := layout.symbol or coded_name(sheet.path.name):
        wishes = replace(wishes, hints={"symbol": symbol})
    matched = match(layout.header, target.table, wishes, sheet.name, target.name, sheet.head[layout.skipped :])
    found = Understood(sheet, target, layout, matched, spelling)
    sample = _sample(sheet, layout)
    if not sample:
        return found
    told: dict[str, str] = {}
    decimal = spelling.decimal or _decimal(found, sample)
    order = spelling.order or _order(found, sample, told)
    found = replace(found, spelling=replace(spelling, decimal=decimal, order=order), told=told)
    _tell_zone(found, *sample[0])
    return _with_units(found, *sample[0])


def _sample(sheet: Sheet, layout: Layout) -> list[Batch]:
    """Take some of the first rows, without opening the file again where they are known."""
    if rows := sheet.head[layout.skipped :]:
        return list(_without_remarks(sheet.name, batches_of(enumerate(rows, layout.skipped + 1), len(layout.header))))
    return [(lines[:SAMPLE_ROWS], batch[:SAMPLE_ROWS]) for lines, batch in islice(_rows(sheet, layout), 1)]


def _decimal(found: Understood, sample: Sequence[Batch]) -> str:
    inputs = [one for one in found.matched.inputs if one.positions and values.is_number(one.pg_type)]
    evidence = numbers.Evidence()
    try:
        return _weighed(evidence, inputs, sample).choose(found.sheet.separator)
    except Unclear:
        pass  # the rest of the file may tell
    try:
        return _weighed(evidence, inputs, _rows(found.sheet, found.layout)).choose(found.sheet.separator)
    except Unclear as exc:
        hint = "Say --decimal point or --decimal comma; nothing was loaded."
        raise errors.SchemaMismatch("load", found.sheet.name, str(exc), hint) from None


def _order(found: Understood, sample: Sequence[Batch], told: dict[str, str]) -> str:
    order = ""
    for one in (one for one in found.matched.inputs if one.positions and one.pg_type in values.TIMES):
        evidence = _weighed(dates.Evidence(), [one], sample)
        length = found.matched.of("timeframe")
        if evidence.is_open:
            evidence = _weighed(evidence, [one], _rows(found.sheet, found.layout))
        lengths: set[str] = set()
        if length and evidence.is_open:
            read = values.read_names(_column(length, sample[0][1]), sample[0][0], "timeframe", "", values.Problems())
            lengths = {text or "" for text in read.unique().to_pylist()}
        try:
            order = evidence.choose(lengths) or order
        except Unclear as exc:
            hint = "Say --date-order dmy, mdy or ymd; nothing was loaded."
            raise errors.SchemaMismatch("load", found.sheet.name, f"{one.column}: {exc}", hint) from None
        if order:
            why = ", as its bars follow each other" if evidence.is_open else ""
            told[one.column] = f"{dates.ORDERS[order]}{why}"
    return order


def _tell_zone(found: Understood, lines: Any, batch: Any) -> None:
    """Say which zone is taken for times that name none."""
    one = found.matched.of(found.target.time_column)
    texts = _column(one, batch).drop_null().to_pylist() if one and one.positions else []
    if not one or not texts:
        return
    rows = found.read(lines[:1], batch[:1], values.Problems())
    names = {name: rows.column(name)[0].as_py() or "" for name in ("market", "timeframe") if name in rows.schema.names}
    zone = values.zone_taken(texts[0], names.get("market", ""), names.get("timeframe", ""), found.spelling)
    if zone:
        found.told[one.column] = ", ".join((*filter(None, [found.told.get(one.column)]), f"times of {zone}"))


def _weighed(evidence: Evidence, inputs: Sequence[Input], batches: Iterable[Batch]) -> Evidence:
    for _, batch in batches:
        for one in inputs:
            evidence.add(_column(one, batch).unique().to_pylist())
    return evidence


def _with_units(found: Understood, lines: Any, batch: Any) -> Understood:
    """Settle what volume and amount are counted in: by the person, by the header, by the rows, by the source."""
    open_ones = [one for one in found.matched.inputs if one.column in ("volume", "amount") and one.factor is None]
    open_ones = [one for one in open_ones if one.positions]
    if not open_ones:
        return found
    source = found.matched.source
    rows = found.read(lines, batch, values.Problems())
    market = rows.column("market").unique().to_pylist() if "market" in rows.schema.names else []
    is_known = source is not None and market == ["CN"]
    factors = {"volume": source.volume, "amount": source.amount} if source and is_known else {}
    why = f"as {source.name} has it" if source else ""
    if market == ["CN"] and {"low", "high", "volume", "amount"} <= set(rows.schema.names) and len(open_ones) == 2:
        try:
            units = weigh_units(*(floats(rows.column(name)) for name in ("low", "high", "volume", "amount")))
        except Unclear as exc:
            hint = "Load them as files of their own, or say --map volume='volume*100'; nothing was loaded."
            raise errors.SchemaMismatch("load", found.sheet.name, f"volume: {exc}", hint) from None
        if units:
            factors, why = dict(zip(("volume", "amount"), units, strict=True)), "as its prices tell"
    volume = next((found.layout.header[one.positions[0]] for one in open_ones if one.column == "volume"), "volume")
    if market == ["CN"] and not factors and volume.lower() != "volume":
        cause = f"{volume} may be in shares or in lots of 100, and no amount tells"
        hint = f"Say --map '{volume}=volume*100' for lots, or --map '{volume}=volume*1'; nothing was loaded."
        raise errors.SchemaMismatch("load", found.sheet.name, cause, hint)
    told = dict(found.told)
    inputs = []
    for one in found.matched.inputs:
        factor = factors.get(one.column, 1) if one in open_ones else one.factor
        inputs.append(replace(one, factor=factor))
        if one in open_ones and factor != 1:
            told[one.column] = f"times {factor:,}, {why}"
    return replace(found, matched=replace(found.matched, inputs=tuple(inputs)), told=told)


def floats(texts: Any) -> Any:
    """Read canonical numbers as floats, for comparing them only; NaN for what is none."""
    try:
        return texts.cast(pa.float64()).to_numpy(zero_copy_only=False)
    except pa.ArrowInvalid:
        return np.full(len(texts), np.nan)


# -- all of it, once --------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Judged:
    """What reading a whole table has shown.

    Attributes:
        rows: how many.
        hours: those that have rows, counted since 1970, each with how many: a small array, since thousands of files are
            judged before the first is loaded. None: some times only PostgreSQL reads.
        is_plain: every text is as PostgreSQL reads it, in columns of the table alone.
        held: rule of a checkpoint → how many rows break it, and the first of their lines.
        preview: the first rows as understood.
    """

    rows: int = 0
    hours: Any = None
    is_plain: bool = False
    held: dict[str, tuple[int, list[int]]] = field(default_factory=dict)
    preview: list[dict[str, Any]] = field(default_factory=list)


def judge(found: Understood, progress: Any) -> Judged:
    """Read all rows, and tell what is wrong before anything is touched.

    Raises:
        SchemaMismatch: values that cannot be read, each with its line.
    """
    judged, problems = Judged(), values.Problems()
    hours: dict[int, int] | None = {}
    for batch in found.batches(problems):
        if not judged.preview:
            judged.preview = batch.slice(0, PREVIEW_ROWS).to_pylist()
        judged.rows += batch.num_rows
        hours = hours if hours is None else _with_hours(hours, batch.column(found.target.time_column))
        _note_numbers(judged, found, batch, problems.numbers)
        problems.numbers = {}
        progress(batch.num_rows)
    if problems.count:
        shown = "; ".join(f"line {line}: {text}" for line, text in problems.shown)
        more = f"; and {problems.count - len(problems.shown)} more" if problems.count > len(problems.shown) else ""
        hint = f"{problems.remedy or 'Correct these lines'}; nothing was loaded."
        raise errors.SchemaMismatch("load", found.sheet.name, f"{problems.count} bad rows: {shown}{more}", hint)
    positions = [one.positions for one in found.matched.inputs]
    judged.is_plain = (
        not problems.has_changed and len(found.layout.header) == len(positions) == len({*positions, ()}) - 1
    )
    if hours is not None:
        judged.hours = np.array(list(hours.items()), np.int32).reshape(-1, 2)
    return judged


def _with_hours(hours: dict[int, int], texts: Any) -> dict[int, int] | None:
    encoded = texts.dictionary_encode()
    rows = np.bincount(encoded.indices.drop_null().to_numpy(), minlength=len(encoded.dictionary))
    for kind in (pa.timestamp("us", "UTC"), pa.timestamp("us")):
        try:
            found = encoded.dictionary.cast(kind).cast(pa.int64()).to_numpy() // 3_600_000_000
        except pa.ArrowInvalid:
            continue
        different, places = np.unique(found, return_inverse=True)
        for hour, count in zip(different, np.bincount(places, rows), strict=True):
            hours[int(hour)] = hours.get(int(hour), 0) + int(count)
        return hours
    return None


def _note_numbers(judged: Judged, found: Understood, batch: pa.RecordBatch, known: Mapping[str, Any]) -> None:
    inputs = [one for one in found.matched.inputs if values.is_number(one.pg_type)]
    wanted = {name for rule in found.target.rules for name in rule.columns}
    columns = [one.column for one in inputs if one.column in wanted]
    read = {name: known[name] if name in known else floats(batch.column(name)) for name in columns}
    for rule, mask in broken(found.target.rules, read):
        count, lines = judged.held.get(rule.description, (0, []))
        more = batch.column(LINE).filter(pa.array(mask)).to_pylist()
        judged.held[rule.description] = count + len(more), (lines + more)[:LINES_SHOWN]
