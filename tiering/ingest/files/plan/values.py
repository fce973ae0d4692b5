"""Convert the text values in an imported file's columns to a form that PostgreSQL parses unambiguously.

A column that is already in that syntax passes a vectorised check and is left unchanged. Otherwise each distinct value
is parsed once, and failures are collected with their line numbers. PostgreSQL checks type ranges and keys later.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import tzinfo
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.errors import BadArgument
from tiering.ingest.files.plan import clocks, dates, names, numbers
from tiering.ingest.files.plan.names import ROUND_REMEDY, ParseError
from tiering.ingest.files.plan.sources import PRICES

INTEGERS = ("bigint", "integer", "smallint")
PASSES = ("first", "second")

PROBLEMS_KEPT = 20
TICKS = 1_024
"""The largest denominator of the binary fractions in which bonds and their futures are quoted.

The digits of such fractions are real, and not floating-point noise.
"""

CENTS_BELOW = 1 << 17
"""Above this value, a 32-bit float is too coarse to represent cents."""

NOISE = "floating-point noise removed"
ROUNDED = "rounded to the digits that the dataset stores"
ROUNDED_COARSELY = "rounding changed some values by more than 1%, or made them zero"
ROUNDING_ERROR_MAX = Decimal("0.01")
"""The largest relative rounding error for which `--round` is suggested."""
SMALLER_UNIT = 100_000_000
"""The multiplier that is suggested for fractions too small for their column. Crypto exchanges divide a coin this
finely.
"""


@dataclass(slots=True)
class ParseProblems:
    """Collects the errors found while parsing a file: their number, the first few with line numbers, and a suggested
    fix.

    Attributes:
        has_changed: Whether any valid value had to be rewritten for PostgreSQL.
        numbers: The last batch of each column as floats, if parsing computed them anyway.
        remarks: Maps each kind of change that the user should know about to the columns that it affected.
        empty_lines: The rows of a Parquet, Arrow or JSON file that were skipped because they contain no value.
    """

    count: int = 0
    shown: list[tuple[int, str]] = field(default_factory=list)
    remedy: str = ""
    has_changed: bool = False
    numbers: dict[str, Any] = field(default_factory=dict)
    remarks: dict[str, dict[str, None]] = field(default_factory=dict)
    empty_lines: list[int] = field(default_factory=list)

    def remark(self, change: str, column: str) -> None:
        """Record that values of a column were changed."""
        self.remarks.setdefault(change, {})[column] = None

    def add(self, line: int, text: str, remedy: str = "") -> None:
        """Record a parse error with its line number and a suggested fix."""
        self.count += 1
        # --round applies to every column, so it is not suggested once any value needs another remedy.
        if remedy and self.remedy in ("", ROUND_REMEDY):
            self.remedy = remedy
        self.shown = sorted([*self.shown, (line, text)])[:PROBLEMS_KEPT]


@dataclass(frozen=True, slots=True)
class Notation:
    """How to read a file's numbers and timestamps.

    Attributes:
        order: the order of day, month and year, as a key of `dates.ORDERS`. It is empty if no date is ambiguous.
        zone: the zone of naive timestamps; if None, the market's default or UTC.
        is_rounded: whether to round numbers with more digits than their column holds, instead of rejecting them.
        first_year: the start of the hundred years in which two-digit years lie, or 0 if there are no such years.
        clock_digits: the number of digits in times of day that are written as numbers (see `clocks.CLOCKS`), or 0 if
            there are no such times.
        is_unix: whether numbers are Unix times even if they could be read as calendar digits.
        repeated_hour: which occurrence (one of `PASSES`) to choose for a local time that occurs twice when clocks go
            back, if the order of the rows does not show it.
        bar_seconds: the bar length inferred from the timestamps, for each timeframe whose name is ambiguous.
        timeframes: the name to store for each timeframe that the file gives as a number.
        has_float32: whether the closing prices are float32 values that were widened to float64, from which the other
            prices may have been computed.
    """

    decimal: str = ""
    order: str = ""
    zone: tzinfo | None = None
    is_rounded: bool = False
    first_year: int = 0
    clock_digits: int = 0
    is_unix: bool = False
    repeated_hour: str = ""
    bar_seconds: tuple[tuple[str, int], ...] = ()
    has_float32: bool = False
    timeframes: tuple[tuple[str, str], ...] = ()


def parse_notation(
    decimal: str,
    order: str,
    zone: tzinfo | None,
    is_rounded: bool,
    *,
    first_year: int = 0,
    time_format: str = "",
    repeated_hour: str = "",
) -> Notation:
    """Build the settings for reading numbers and timestamps from command-line options. Empty options are inferred
    later.

    Raises BadArgument for an unknown value.
    """
    for option, word, choices in (
        ("--decimal", decimal, numbers.DECIMAL_SEPARATORS),
        ("--date-order", order, dates.ORDERS),
        ("--time-format", time_format.lower(), (*clocks.CLOCKS, "unix")),
        ("--repeated-hour", repeated_hour, PASSES),
    ):
        if word and word not in choices:
            raise BadArgument(
                f"read {option}",
                repr(word),
                "the option does not accept this value",
                f"Use one of {', '.join(choices)}.",
            )
    sign = numbers.DECIMAL_SEPARATORS.get(decimal, "")
    digits = clocks.CLOCKS.get(time_format.lower(), 0)
    return Notation(sign, order, zone, is_rounded, first_year, digits, time_format.lower() == "unix", repeated_hour)


def parse_distinct(
    texts: Any, lines: Any, read: Callable[[str], str | None], column: str, kind: str, problems: ParseProblems
) -> Any:
    """Parse each distinct value once. A value that raises ValueError is recorded as a problem and becomes NULL."""
    encoded = texts.dictionary_encode()
    results: list[str | None] = []
    failures: dict[int, Exception] = {}
    distinct = encoded.dictionary.to_pylist()
    for code, text in enumerate(distinct):
        try:
            results.append(read(text))
        except (ValueError, OverflowError) as exc:
            results.append(None)
            failures[code] = exc
    if failures:
        codes = encoded.indices.fill_null(-1).to_numpy()
        rows = np.flatnonzero(np.isin(codes, list(failures)))
        problems.count += len(rows[PROBLEMS_KEPT:])
        for row in rows[:PROBLEMS_KEPT]:
            text = encoded.dictionary[int(codes[row])].as_py()
            cause = failures[int(codes[row])]
            problems.add(
                lines[int(row)].as_py(), _describe_problem(column, kind, text, str(cause)), getattr(cause, "remedy", "")
            )
    return texts if results == distinct else pa.array(results, pa.string()).take(encoded.indices)


def _describe_problem(column: str, kind: str, text: str, cause: str) -> str:
    excerpt = repr(text if len(text) < 80 else f"{text[:80]}…")
    if cause.startswith(("would ", "could ", "is ")):
        return f"{column} {excerpt} {cause}"
    return f"{column} {excerpt} is not a valid {kind}{f' ({cause})' if cause else ''}"


# -- numbers ----------------------------------------------------------------------------------------------------


def scale_of(pg_type: str) -> int | None:
    """Return the number of decimal places that a type holds, or None if it is not fixed."""
    if pg_type in INTEGERS:
        return 0
    match = re.fullmatch(r"numeric\(\d+,(\d+)\)", pg_type)
    return int(match[1]) if match else None


def are_exact(pg_types: Iterable[str]) -> bool:
    """Return whether PostgreSQL will store parsed numbers in these types without rounding."""
    return not any(pg_type.startswith("numeric(") and scale_of(pg_type) is None for pg_type in pg_types)


def is_number(pg_type: str) -> bool:
    """Return whether a type is numeric."""
    return pg_type in (*INTEGERS, "real", "double precision") or bool(re.fullmatch(r"numeric(\(.*\))?", pg_type))


def read_numbers(
    texts: Any,
    lines: Any,
    column: str,
    pg_type: str,
    notation: Notation,
    factor: int | Decimal,
    problems: ParseProblems,
    *,
    is_abbreviated: bool = False,
    file_column: str = "",
) -> Any:
    """Parse a column of numbers and multiply them by `factor`, in decimal arithmetic.

    A value with a suffix such as K is rejected if `factor` is large, because both probably state the same unit.
    `is_abbreviated` turns that check off. `file_column`, if given, is the header name to use when an error suggests a
    multiplier with `--map`.
    """
    scale = scale_of(pg_type)
    arrow_type = pa.int64() if pg_type in INTEGERS else pa.float64()
    values = try_cast(texts, arrow_type) if notation.decimal != "," else None
    if notation.decimal == "" and values is not None and pc.any(pc.match_substring(texts, ".")).as_py():
        values = None  # the file has not shown its decimal separator
    if values is not None and factor == 1 and _are_canonical(texts, values, pg_type, scale):
        problems.numbers[column] = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
        return texts
    plain = _plain_numbers(texts, lines, column, pg_type, notation.decimal, 1 if is_abbreviated else factor, problems)
    places = None if scale is None else scale + Decimal(factor).adjusted()  # the places that the file may have
    if places and places > 0 and (restored := _restore_float32(plain, places)) is not None:
        plain = restored
        problems.remark(NOISE, column)
    if pg_type in INTEGERS:
        plain = pc.replace_substring_regex(plain, r"^\+?(-?\d+)\.0*$", r"\1")  # as pandas writes integers beside NaN
    if factor == 1 and (scale is None or fit_scale(plain, scale)):
        return plain

    is_computed = notation.has_float32 and column in PRICES

    def fit_number(text: str) -> str:
        number = numbers.parse_number(text) or ""
        if places is not None and numbers.decimal_places(number := numbers.trim_zeros(number, places)) > places:
            noisy = number
            number = numbers.without_noise(number, max(places, 0), is_computed=is_computed)
            if number != noisy:
                problems.remark(NOISE, column)
        number = number if factor == 1 else numbers.multiply_exactly(number, factor)
        if scale is None or numbers.decimal_places(number := numbers.trim_zeros(number, scale)) <= scale:
            return number
        rounded = numbers.round_to_scale(number, scale)
        is_coarse = abs(Decimal(rounded) - Decimal(number)) > abs(Decimal(number)) * ROUNDING_ERROR_MAX
        if notation.is_rounded:
            problems.remark(ROUNDED_COARSELY if is_coarse else ROUNDED, column)
            return rounded
        cause = f"would be rounded to {pg_type}" if scale else "not a whole number"
        if scale and not is_coarse:
            raise ParseError(cause, ROUND_REMEDY)
        raise ParseError(cause, _suggest_smaller_unit(file_column, column, factor))

    return parse_distinct(plain, lines, fit_number, column, pg_type, problems)


def _suggest_smaller_unit(file_column: str, column: str, factor: int | Decimal) -> str:
    """Return the remedy for fractions that rounding would destroy, such as a volume of 0.1."""
    if not file_column:
        return f"Correct these values, because {column} cannot store their fractions"
    multiplier = (Decimal(factor) * SMALLER_UNIT).normalize()
    option = shlex.quote(f"{file_column}={column}*{multiplier:f}")
    return (
        f"To keep the fractions, store {column} in a smaller unit with --map {option}. "
        f"Queries then return {SMALLER_UNIT:,} for one unit, so load every file of this series with that option"
    )


def _are_canonical(texts: Any, values: Any, pg_type: str, scale: int | None) -> bool:
    if not pg_type.startswith("numeric"):
        return True  # a float may be NaN
    longest = pc.max(pc.binary_length(texts)).as_py() or 0
    is_finite = pc.all(pc.is_finite(values), min_count=0).as_py()
    if not is_finite or scale is None:
        return bool(is_finite)
    return (longest <= scale + 1 and not _has_exponent(texts)) or fit_scale(texts, scale)


def _has_exponent(texts: Any) -> bool:
    """Return whether any number in a string array may have an exponent.

    Searching the raw buffer is much faster than searching each value, but may give a false positive for a slice.
    """
    data = texts.buffers()[2]
    return data is not None and bool((np.frombuffer(data, np.uint8) > ord("9")).any())


def _plain_numbers(
    texts: Any, lines: Any, column: str, pg_type: str, decimal: str, factor: int | Decimal, problems: ParseProblems
) -> Any:
    """Rewrite numbers in PostgreSQL's input syntax, with all their digits."""
    values = try_cast(texts, pa.float64()) if decimal == "." else None
    if values is not None and not pc.any(pc.is_inf(values)).as_py():
        return pc.if_else(pc.is_nan(values), pa.scalar(None, pa.string()), texts)

    def read(text: str) -> str | None:
        number = numbers.parse_number(text, decimal)
        if number and factor >= 1_000 and text.strip()[-1:].lower() in numbers.MAGNITUDES:
            raise ParseError(f"the value has a unit of its own, but its column is already multiplied by {factor:,}")
        return number

    return parse_distinct(texts, lines, read, column, pg_type, problems)


def are_ticks(values: Any) -> Any:
    """Return a mask of the floats that are exact binary fractions, such as the bond price 102.00390625 (102 1/256)."""
    return values * TICKS == np.rint(values * TICKS)


def are_float32(texts: Any, scale: int) -> bool:
    """Return whether all numbers are float32 values, and some show extra digits from being printed as float64."""
    wide = to_floats(texts)
    return bool(np.all(_float32_mask(wide) | np.isnan(wide))) and _restore_float32(texts, scale) is not None


def _float32_mask(wide: Any) -> Any:
    with np.errstate(all="ignore"):
        return np.abs(wide.astype(np.float32) - wide) <= np.abs(wide) * 1e-14  # spreadsheets keep 15 digits


def _restore_float32(texts: Any, scale: int) -> Any:
    """Restore float32 values that were printed as float64, such as `10.109999656677246` for 10.11.

    Return None if the column has no such values. Otherwise, values that a float32 represents exactly are shortened too,
    but only if they have too many digits for the column, or are the float32 form of a price in whole cents.
    """
    too_long = _exceed_scale(texts, scale).fill_null(False).to_numpy(zero_copy_only=False)
    if not too_long.any():
        return None
    wide = np.where(_float32_mask(wide := to_floats(texts)), wide, np.nan)
    # If the float32 itself fits the column, the further digits are those of a float64: 88728383.99999999.
    too_long = too_long & (wide.astype(np.float32).astype(np.float64) * 2.0 ** min(scale, 200) % 1 != 0)
    short = pa.array(wide.astype(np.float32), from_pandas=True).cast(pa.string())
    is_cents = ~_exceed_scale(short, 2).fill_null(True).to_numpy(zero_copy_only=False) & (np.abs(wide) < CENTS_BELOW)
    is_shorter = ~_exceed_scale(short, scale).fill_null(True).to_numpy(zero_copy_only=False) & (
        to_floats(short) != wide
    )
    if not np.any(is_shorter & too_long & (is_cents | ~are_ticks(wide))):
        return None
    return pc.if_else(pa.array(is_shorter & (too_long | is_cents)), short, texts)


def _exceed_scale(texts: Any, scale: int) -> Any:
    return pc.match_substring_regex(texts, rf"\.\d{{{scale}}}\d*[1-9]|[eE]")


def fit_scale(texts: Any, scale: int) -> bool:
    """Return whether every number has at most `scale` decimal places, ignoring trailing zeros."""
    return not pc.any(_exceed_scale(texts, scale)).as_py()


def try_cast(texts: Any, kind: Any) -> Any:
    """Cast an array, or return None if a value does not fit."""
    try:
        return texts.cast(kind)
    except pa.ArrowInvalid:
        return None


def to_floats(texts: Any) -> Any:
    """Convert parsed numbers to floats, for comparisons only. NULL becomes NaN, as does a column that fails."""
    values = try_cast(texts, pa.float64())
    return np.full(len(texts), np.nan) if values is None else values.to_numpy(zero_copy_only=False)


# -- names ------------------------------------------------------------------------------------------------------


def read_names(texts: Any, lines: Any, column: str, market: str, problems: ParseProblems) -> Any:
    """Normalise a column of symbols, markets or timeframes. In other columns, only strip whitespace."""
    readers: dict[str, Callable[[str], str]] = {
        "symbol": lambda text: names.symbol_of(text, market),
        "market": names.market_of,
        "timeframe": names.timeframe_of,
    }
    kind = f"{column} in market {market}" if market else column
    return parse_distinct(texts, lines, readers.get(column, names.normalise_name), column, kind, problems)
