"""Infer how to read an input table for `tiering load`: its columns, number and date formats, and units.

Only settings that the user's options do not specify are inferred.

Each step looks at the first rows, and reads the whole table only if the rest could change its answer.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime, time, timedelta
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.ingest.files.matching import match_sheet
from tiering.ingest.files.plan import clocks, dates, numbers, timeframes, times, values
from tiering.ingest.files.plan.columns import ColumnInput, ColumnOptions, normalise_header
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.questions import Question, placeholder, refuse_open_questions, suggest_zone
from tiering.ingest.files.plan.zones import LOCAL_BY_DEFAULT, UTC_NAMES, parse_zone
from tiering.ingest.files.reading import LoadTarget, TableReader
from tiering.ingest.files.scaling import with_units
from tiering.ingest.files.sheet import Batch, Sheet


def infer_reader(sheet: Sheet, target: LoadTarget, options: ColumnOptions, notation: values.Notation) -> TableReader:
    """Infer a table's column mapping, value formats and units, and return a reader that applies them.

    Raises:
        SchemaMismatch: the columns do not match, or values are ambiguous. The error names the option to use.
    """
    if sheet.zone and not notation.zone:
        notation = replace(notation, zone=parse_zone(sheet.zone))
    questions: list[Question] = []
    reader, sample = match_sheet(sheet, target, options, notation, questions)
    try:
        if sample:
            reader = _infer_values(reader, sample, options, questions)
    except errors.SchemaMismatch:
        if not questions:  # otherwise a suggested answer may be the cause
            raise
    refuse_open_questions(sheet.name, questions)
    return reader


def _infer_values(reader: TableReader, sample: Batch, options: ColumnOptions, questions: list[Question]) -> TableReader:
    reader = _with_notation(reader, decimal=reader.notation.decimal or _infer_decimal_separator(reader, sample))
    reader = _with_notation(reader, has_float32=_has_float32(reader, sample))
    reader = _with_notation(reader, bar_seconds=_infer_bar_seconds(reader, sample))
    reader = _with_date_format(reader, sample)
    questions.extend(_check_zone(reader, sample) or _check_database_zone(reader, sample))
    return with_units(reader, *sample, questions, checks_amounts=options.checks_amounts)


def _with_notation(reader: TableReader, **changes: Any) -> TableReader:
    return replace(reader, notation=replace(reader.notation, **changes))


def _record_finding(reader: TableReader, column: str, finding: str) -> None:
    reader.inferred[column] = ", ".join(filter(None, (reader.inferred.get(column), finding)))


@contextmanager
def _map_parse_errors(reader: TableReader, prefix: str, remedy: str = "") -> Iterator[None]:
    try:
        yield
    except ParseError as exc:
        hint = f"{exc.remedy or remedy}; nothing was loaded."
        raise errors.SchemaMismatch("load", reader.sheet.name, f"{prefix}{exc}", hint) from None


def _collect_evidence[Evidence: (dates.DateOrderEvidence, numbers.DecimalEvidence)](
    evidence: Evidence, reader: TableReader, inputs: Sequence[ColumnInput], batches: Iterable[Batch]
) -> Evidence:
    for _, batch in batches:
        for field in inputs:
            rows = _representative_rows(batch, field.positions) if len(field.positions) > 1 else batch
            evidence.add(reader.read_texts(field, rows).unique().to_pylist())
    return evidence


def _representative_rows(batch: Any, positions: Sequence[int]) -> Any:
    """Select a subset of rows that contains every distinct value of a date column and of a time column.

    This needs far fewer rows than covering every combination of the two.
    """
    if any(batch.column(position).type != pa.string() for position in positions):
        return batch
    codes = (batch.column(position).dictionary_encode().indices.fill_null(-1) for position in positions)
    return batch.take(np.union1d(*(np.unique(indices, return_index=True)[1] for indices in codes)))


def _infer_decimal_separator(reader: TableReader, sample: Batch) -> str:
    inputs = [field for field in reader.matched.inputs if field.positions and values.is_number(field.pg_type)]
    inputs += reader.matched.indicators
    evidence = numbers.DecimalEvidence()
    for item in reader.matched.further:  # earnings per share of 6.11 show what a revenue of 391,035 is
        texts = reader.read_texts(item, sample[1]).drop_null().unique().to_pylist()
        evidence.add(text for text in texts if re.fullmatch(r"-?\d+[.,]\d\d%?", text))
    with suppress(ParseError):  # the rest of the file may resolve it
        return _collect_evidence(evidence, reader, inputs, [sample]).choose(reader.sheet.separator)
    with _map_parse_errors(reader, "", "Use --decimal point or --decimal comma"):
        return _collect_evidence(evidence, reader, inputs, reader.rows()).choose(reader.sheet.separator)


def _has_float32(reader: TableReader, sample: Batch) -> bool:
    close = reader.matched.input_for("close")
    scale = values.scale_of(close.pg_type) if close else None
    return bool(close and scale and values.are_float32(reader.read_texts(close, sample[1]), scale))


# -- timestamps -------------------------------------------------------------------------------------------------


def _timeframe_column(reader: TableReader, batch: Batch) -> Any:
    return reader.read_names(*batch, values.ParseProblems())[0].get("timeframe")


def _timeframe_names(reader: TableReader, sample: Batch) -> list[str]:
    column = _timeframe_column(reader, sample)
    return [] if column is None else column.drop_null().unique().to_pylist()


def _infer_bar_seconds(reader: TableReader, sample: Batch) -> tuple[tuple[str, int], ...]:
    """Infer the bar length of ambiguous timeframe names from the rows' times, as (name, seconds) pairs.

    This decides whether `1M` means months or minutes. An unknown timeframe without times of day counts as daily.
    """
    field = reader.matched.input_for(reader.target.time_column)
    if field is None:
        return ()
    lengths = []
    for name in (name for name in _timeframe_names(reader, sample) if timeframes.seconds_of(name) is None):
        local_times = (
            _local_times(reader, field, name, batch) for batches in ([sample], reader.rows()) for batch in batches
        )
        if timeframes.is_months_or_minutes(name):
            is_minutes = any(b - a < timedelta(minutes=15) for stamps in local_times for a, b in pairwise(stamps))
            lengths.append((name, timeframes.MINUTE if is_minutes else timeframes.MONTH))
            _record_finding(reader, field.column, f"timeframe {name} read as {'minutes' if is_minutes else 'months'}")
        elif all(instant.time() == time() for stamps in local_times for instant in stamps):
            lengths.append((name, timeframes.DAY))
            _record_finding(
                reader, field.column, f"timeframe {name} read as daily or longer, because no bar has a time of day"
            )
        elif name.isdigit():
            reader.inferred["timeframe"] = "a number without a unit is stored as written, unlike a name such as 5m"
    return tuple(lengths)


def _local_times(reader: TableReader, field: ColumnInput, timeframe: str, batch: Batch) -> list[datetime]:
    """Return the distinct times of a timeframe's rows, sorted. The order of day and month may be wrong."""
    texts = (
        reader.read_texts(field, batch[1])
        .filter(pc.equal(_timeframe_column(reader, batch), timeframe))
        .drop_null()
        .unique()
    )
    local_times = set()
    for text in texts.to_pylist():
        for order in dates.ORDERS:
            if parsed := dates.try_timestamp(text, order):
                local_times.add(parsed.local)
                break
    return sorted(local_times)


def _with_date_format(reader: TableReader, sample: Batch) -> TableReader:
    """Infer the order of day and month, the century of two-digit years, and the format of times that are numbers."""
    options = reader.notation
    spellings = _timeframe_names(reader, sample)
    lengths = [times.bar_seconds(name, options) for name in spellings]
    shortest = None if None in lengths else min(filter(None, lengths), default=None)
    # An unknown timeframe with dates may be of any length, so its intervals show nothing.
    timeframe_names = [
        f"{seconds // timeframes.MINUTE or 1}min" if timeframes.is_months_or_minutes(name) and seconds else name
        for name, seconds in zip(spellings, lengths, strict=True)
    ]
    short_years: dict[str, set[str]] = {}
    for field in (field for field in reader.matched.inputs if field.pg_type in times.TYPES):
        evidence = _collect_evidence(dates.DateOrderEvidence(), reader, [field], [sample])
        if field.positions and _needs_all_rows(evidence, options):
            evidence = _collect_evidence(evidence, reader, [field], reader.rows())
        with _map_parse_errors(reader, f"{field.column}: ", "Use --date-order dmy, mdy or ymd"):
            evidence.refuse_lost_zeros()
            if not options.is_unix:
                dates.refuse_calendar_digits(reader.read_texts(field, sample[1]).drop_null().unique().to_pylist())
            if not options.order and field.positions and (order := evidence.choose(timeframe_names)):
                if reader.notation.order not in ("", order) and reader.notation.order not in evidence.orders:
                    raise ParseError(
                        "the dates in this column have a different order of day and month than an earlier column"
                    )
                reader = _with_notation(reader, order=reader.notation.order or order)
                _record_finding(reader, field.column, dates.ORDERS[reader.notation.order] + evidence.reason)
            if reader.layout.is_inferred and len(evidence.clock_numbers) > 1 and (shortest or 0) >= timeframes.DAY:
                cause = "the file has no header, and the numbers after the dates of daily bars are not times of day"
                raise ParseError(cause, "Name the columns, as in --header date,volume,open,high,low,close")
            if not options.clock_digits and evidence.clock_numbers:
                reader = _with_notation(reader, clock_digits=clocks.choose_width(evidence.clock_numbers, shortest))
                _record_finding(
                    reader, field.column, f"time of day read as {clocks.format_of(reader.notation.clock_digits)}"
                )
        short_years |= {field.column: evidence.short} if evidence.short else {}
    if short_years and not options.first_year:
        with _map_parse_errors(reader, f"{', '.join(short_years)}: "):
            first_year = dates.choose_first_year(set().union(*short_years.values()), reader.notation.order)
        reader = _with_notation(reader, first_year=first_year)
        for column in short_years:
            _record_finding(reader, column, f"two-digit years read as {first_year} or later")
    return reader


def _needs_all_rows(evidence: dates.DateOrderEvidence, options: values.Notation) -> bool:
    is_open = evidence.is_ambiguous and not options.order, evidence.short and not options.first_year
    has_digits = bool(evidence.five_digits and options.order) or any(map(str.isdecimal, evidence.ambiguous))
    return any(is_open) or has_digits or bool(evidence.clock_numbers and not options.clock_digits)


def _check_zone(reader: TableReader, sample: Batch) -> list[Question]:
    """Check the time zone of timestamps that lack one, and return a Question if the user must specify it.

    Otherwise note the assumed zone in `reader.inferred`. Also note there if daily bars lose their time of day.
    """
    field = reader.matched.input_for(reader.target.time_column)
    if not field or not field.positions or field.pg_type != times.ZONED:
        return []
    texts = reader.read_texts(field, sample[1])
    names, groups = reader.read_names(*sample, values.ParseProblems())
    is_crypto = "market" in names and pc.utf8_upper(names["market"]).unique().to_pylist() == ["CRYPTO"]
    is_open = not (
        reader.notation.zone or is_crypto or reader.target.zone in UTC_NAMES or _is_utc_by_default(reader, field)
    )
    findings: dict[str, None] = {}
    for bars, mask in groups:
        for text in (texts if mask is None else texts.filter(mask)).drop_null().unique().to_pylist():
            with suppress(ValueError, OverflowError):
                parsed = times.parse(text, reader.notation)
                if bars.has_days and parsed.local.time() != time():
                    findings["the time of day is dropped from daily and longer bars"] = None
                elif not bars.has_days and parsed.zone is None and (parsed.has_time or bars.market):
                    if is_open and bars.market not in LOCAL_BY_DEFAULT and parsed.local.time() != time():
                        return [_ask_for_zone(reader, sample, text, bars.market)]
                    zone = times.zone_name(times.zone_of(bars.market, reader.notation))
                    advice = " (for another, use --zone)" if zone == "UTC" and not reader.notation.zone else ""
                    findings[f"time zone {zone} assumed{advice}"] = None
    for finding in findings:
        _record_finding(reader, field.column, finding)
    return []


def _check_database_zone(reader: TableReader, sample: Batch) -> list[Question]:
    """Return a Question if timestamps lack a zone, and PostgreSQL's own COPY would not read them as UTC.

    The prices of a known market follow that market's rules instead.
    """
    zone = reader.target.database_zone
    if not zone or reader.notation.zone:
        return []
    _, groups = reader.read_names(*sample, values.ParseProblems())
    if any(bars.market or bars.has_days for bars, _ in groups):
        return []
    for field in reader.matched.inputs:
        if field.pg_type != times.ZONED or not field.positions or _says_utc(reader, field):
            continue
        for text in reader.read_texts(field, sample[1]).drop_null().unique().to_pylist():
            with suppress(ValueError, OverflowError):
                if times.parse(text, reader.notation).zone is None:
                    cause = f"the file does not state the time zone of {text}, and the database's zone is {zone}"
                    # A POSIX zone such as UTC+8 has the opposite sign in PostgreSQL.
                    suggestion = zone if "/" in zone else placeholder("zone")
                    return [Question(cause, ["--zone", suggestion], "For times in UTC, use --zone UTC.")]
    return []


def _says_utc(reader: TableReader, field: ColumnInput) -> bool:
    name = " ".join(reader.layout.header[position] for position in field.positions)
    return re.search(r"(utc|gmt)(?!\s*[+-]?\d)", name, re.IGNORECASE) is not None


def _is_utc_by_default(reader: TableReader, field: ColumnInput) -> bool:
    """Return whether timestamps without a zone may be assumed to be UTC, and not a vendor's local time.

    UTC is assumed if the column's header says UTC or GMT, if the header is the dataset's own column name, or if the
    data has no `symbol` column.
    """
    name = " ".join(reader.layout.header[position] for position in field.positions)
    own_names = map(normalise_header, (field.column, reader.target.paths.get(field.column, field.column)))
    is_market_data = any(column == "symbol" for column, _, _ in reader.target.table)
    return _says_utc(reader, field) or normalise_header(name) in own_names or not is_market_data


def _ask_for_zone(reader: TableReader, sample: Batch, example: str, market: str) -> Question:
    first_row = [column[0].as_py() or "" for column in sample[1].columns if column.type == pa.string()]
    zone = reader.target.zone or suggest_zone(market, [*reader.layout.header, *first_row])
    return Question(
        f"the file does not state the time zone of {example}", ["--zone", zone], "For times in UTC, use --zone UTC."
    )
