"""Convert columns of text to PostgreSQL's unambiguous input syntax.

A column that is already in that syntax passes a vectorised check and is left unchanged. Otherwise each distinct value
is parsed once, and failures are collected with their lines. PostgreSQL checks type ranges and keys later.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.errors import BadArgument
from tiering.ingest.files.plan import dates, names, numbers
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.zones import EXCHANGES, LOCAL_BY_DEFAULT, parse_zone

INTEGERS = ("bigint", "integer", "smallint")
TIMES = ("timestamp with time zone", "timestamp without time zone", "date")

PROBLEMS_KEPT = 20


@dataclass(slots=True)
class Problems:
    """Collects parse errors: their count, the first few with their lines, and the first remedy.

    Attributes:
        has_changed: a valid value had to be rewritten.
        numbers: column → the last batch as floats, if parsing computed them anyway.
    """

    count: int = 0
    shown: list[tuple[int, str]] = field(default_factory=list)
    remedy: str = ""
    has_changed: bool = False
    numbers: dict[str, Any] = field(default_factory=dict)

    def add(self, line: int, text: str, remedy: str = "") -> None:
        """Record an error."""
        self.count += 1
        self.remedy = self.remedy or remedy
        self.shown = sorted([*self.shown, (line, text)])[:PROBLEMS_KEPT]


@dataclass(frozen=True, slots=True)
class Notation:
    """How to read a file's numbers and timestamps.

    Attributes:
        order: a key of `dates.ORDERS`; empty if no date needs one.
        zone: the zone of naive timestamps; if None, the market's default or UTC.
        is_rounded: round numbers with more digits than their column holds, instead of rejecting them.
    """

    decimal: str = ""
    order: str = ""
    zone: tzinfo | None = None
    is_rounded: bool = False


def parse_notation(decimal: str, order: str, zone: tzinfo | None, is_rounded: bool) -> Notation:
    """Validate the command-line options; empty ones are inferred later. Raises BadArgument for an unknown value."""
    for option, word, known in (
        ("--decimal", decimal, numbers.DECIMAL_SEPARATORS),
        ("--date-order", order, dates.ORDERS),
    ):
        if word and word not in known:
            raise BadArgument(f"read {option}", repr(word), "unknown value", f"Use one of {', '.join(known)}.")
    return Notation(numbers.DECIMAL_SEPARATORS.get(decimal, ""), order, zone, is_rounded)


def parse_distinct(
    texts: Any, lines: Any, read: Callable[[str], str | None], column: str, kind: str, problems: Problems
) -> Any:
    """Parse each distinct value once. A value that raises ValueError is recorded as a problem and becomes NULL."""
    encoded = texts.dictionary_encode()
    made: list[str | None] = []
    bad: dict[int, ValueError] = {}
    different = encoded.dictionary.to_pylist()
    for code, text in enumerate(different):
        try:
            made.append(read(text))
        except ValueError as exc:
            made.append(None)
            bad[code] = exc
    if bad:
        codes = encoded.indices.fill_null(-1).to_numpy()
        rows = np.flatnonzero(np.isin(codes, list(bad)))
        problems.count += len(rows[PROBLEMS_KEPT:])
        for row in rows[:PROBLEMS_KEPT]:
            text, cause = encoded.dictionary[int(codes[row])].as_py(), bad[int(codes[row])]
            problems.add(
                lines[int(row)].as_py(), _problem(column, kind, text, str(cause)), getattr(cause, "remedy", "")
            )
    return texts if made == different else pa.array(made, pa.string()).take(encoded.indices)


def _problem(column: str, kind: str, text: str, cause: str) -> str:
    shown = repr(text if len(text) < 80 else f"{text[:80]}…")
    if cause.startswith("would "):
        return f"{column} {shown} {cause}"
    return f"{column} {shown} is not a valid {kind}{f' ({cause})' if cause else ''}"


# -- numbers ----------------------------------------------------------------------------------------------------


def scale_of(pg_type: str) -> int | None:
    """Return the number of decimal places that a type holds, or None if it is not fixed."""
    if pg_type in INTEGERS:
        return 0
    found = re.fullmatch(r"numeric\(\d+,(\d+)\)", pg_type)
    return int(found[1]) if found else None


def are_exact(pg_types: Iterable[str]) -> bool:
    """Return whether PostgreSQL will store parsed numbers in these types without rounding."""
    return not any(pg_type.startswith("numeric(") and scale_of(pg_type) is None for pg_type in pg_types)


def is_number(pg_type: str) -> bool:
    """Return whether a type is numeric."""
    return pg_type in (*INTEGERS, "real", "double precision") or pg_type.startswith("numeric")


def read_numbers(
    texts: Any, lines: Any, column: str, pg_type: str, notation: Notation, factor: int, problems: Problems
) -> Any:
    """Parse a column of numbers and multiply them by `factor`."""
    scale = scale_of(pg_type)
    if factor == 1 and notation.decimal == ".":
        values = _cast(texts, pa.int64() if pg_type in INTEGERS else pa.float64())
        if values is not None and _are_canonical(texts, values, pg_type, scale):
            problems.numbers[column] = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
            return texts
        for attempt in (_without_zeros, _as_narrow_floats):
            if (read := attempt(texts, pg_type, scale)) is not None:
                return read

    def read_one(text: str) -> str | None:
        number = numbers.parse_number(text, notation.decimal)
        if number is None:
            return None
        number = number if factor == 1 else numbers.multiplied(number, factor)
        if scale is None:
            return number
        number = numbers.fitted(number, scale)
        if len(number.partition(".")[2]) <= scale:
            return number
        if notation.is_rounded:
            return numbers.rounded(number, scale)
        raise ParseError(
            f"would be rounded to {pg_type}" if scale else "not a whole number", "Use --round to round them"
        )

    return parse_distinct(texts, lines, read_one, column, pg_type, problems)


def _are_canonical(texts: Any, values: Any, pg_type: str, scale: int | None) -> bool:
    if not pg_type.startswith("numeric"):
        return True  # a float may be NaN
    longest = pc.max(pc.binary_length(texts)).as_py() or 0
    is_finite = pc.all(pc.is_finite(values), min_count=0).as_py()
    return is_finite and (scale is None or longest <= scale + 1 or fits(texts, scale))


def _without_zeros(texts: Any, pg_type: str, scale: int | None) -> Any:
    """Fast path for `1234500.0`, which is how pandas writes integers in a column with missing values."""
    if pg_type not in INTEGERS:
        return None
    whole = pc.replace_substring_regex(texts, r"^(-?\d+)\.0*$", r"\1")
    return whole if _cast(whole, pa.int64()) is not None else None


def _as_narrow_floats(texts: Any, pg_type: str, scale: int | None) -> Any:
    """Fast path for float32 values printed as float64, such as `10.109999656677246` for 10.11."""
    values = _cast(texts, pa.float64())
    if not scale or values is None:
        return None
    wide = values.to_numpy(zero_copy_only=False)
    missing = np.isnan(wide)
    with np.errstate(all="ignore"):
        narrow = wide.astype(np.float32)
    if not np.all((narrow == wide) | missing):
        return None
    short = pa.array(narrow, mask=missing).cast(pa.string())
    # From 2**17 on, float32 cannot resolve hundredths, so keep the original text.
    short = pc.if_else(pa.array((np.abs(wide) < 1 << 17) | missing), short, texts)
    return short if fits(short, scale) else None


def fits(texts: Any, scale: int) -> bool:
    """Return whether every number has at most `scale` decimal places, ignoring trailing zeros."""
    return not pc.any(pc.match_substring_regex(texts, rf"\.\d{{{scale}}}\d*[1-9]|[eE]")).as_py()


def _cast(texts: Any, kind: Any) -> Any:
    try:
        return texts.cast(kind)
    except pa.ArrowInvalid:
        return None


# -- times ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Bars:
    """A group of bars whose timestamps and symbols are parsed the same way.

    Attributes:
        market: a key of `EXCHANGES`; empty for any other market.
        has_days: the bars have a date but no time of day.
    """

    market: str = ""
    has_days: bool = False


def read_times(
    texts: Any, lines: Any, column: str, pg_type: str, bars: Bars, notation: Notation, problems: Problems
) -> Any:
    """Parse a column of timestamps. Daily and longer bars get the exchange's date and lose their time of day."""
    if pg_type == "timestamp with time zone":
        encoded = texts.dictionary_encode()  # many rows share a timestamp
        read = _read_iso_times(encoded.dictionary, bars, notation)
        if read is not None:
            return texts if read is encoded.dictionary else read.take(encoded.indices)
    return parse_distinct(texts, lines, lambda text: _time(text, pg_type, bars, notation), column, pg_type, problems)


def assumed_zone(text: str, market: str, timeframe: str, notation: Notation) -> str:
    """Return the name of the zone assumed for a timestamp; empty if it has its own zone or is a date."""
    try:
        parsed = dates.parse_timestamp(text, notation.order, notation.zone)
    except ParseError:
        return ""
    if parsed.zone or not parsed.has_time or dates.is_of_whole_days(timeframe):
        return ""
    zone = _zone_of(market, notation)
    return str(getattr(zone, "key", None) or zone)


def _read_iso_times(texts: Any, bars: Bars, notation: Notation) -> Any:
    """Fast path for ISO 8601. Return the same array if nothing changes, or None if the path does not apply."""
    zoned = _cast(texts, pa.timestamp("us", "UTC"))
    if zoned is not None and (not bars.has_days or _are_midnights(zoned)):
        return texts
    local = _cast(texts, pa.timestamp("us"))
    if local is None or texts.null_count == len(texts):
        return None
    if bars.has_days:
        return texts if _are_midnights(local) else pc.utf8_slice_codeunits(texts, 0, 10)
    zone = _zone_of(bars.market, notation)
    if zone is UTC or getattr(zone, "key", None) == "UTC":
        return texts
    name = getattr(zone, "key", None) or datetime(2000, 1, 1, tzinfo=zone).isoformat()[-6:]
    try:
        instants = pc.assume_timezone(local, name, ambiguous="latest", nonexistent="raise")
    except pa.ArrowInvalid:
        return None
    return pc.binary_join_element_wise(
        instants.cast(pa.timestamp("us", "UTC")).cast(pa.timestamp("us")).cast(pa.string()), "+00", ""
    )


def _are_midnights(instants: Any) -> bool:
    return not np.any(instants.cast(pa.int64()).fill_null(0).to_numpy() % 86_400_000_000)


def _zone_of(market: str, notation: Notation) -> tzinfo:
    if notation.zone is not None:
        return notation.zone
    return _exchange(market) if market in LOCAL_BY_DEFAULT else UTC


@lru_cache
def _exchange(market: str) -> tzinfo:
    zone = parse_zone(EXCHANGES[market])
    assert zone is not None
    return zone


@lru_cache(maxsize=100_000)
def _time(text: str, pg_type: str, bars: Bars, notation: Notation) -> str:
    if dates.POSTGRESQL_ONLY.fullmatch(text.strip()):
        return text
    parsed = dates.parse_timestamp(text, notation.order, notation.zone)
    local, zone = parsed.local, parsed.zone
    if pg_type != "timestamp with time zone":
        return local.date().isoformat() if pg_type == "date" else _written(local, parsed.fraction)
    if bars.has_days:
        if zone is not None and not zone.utcoffset(local):
            # Midnight UTC already denotes a date. Any other UTC time is converted to the exchange's date.
            home = notation.zone or (_exchange(bars.market) if bars.market in EXCHANGES else None)
            if (local.hour or local.minute or local.second) and home:
                local = local.replace(tzinfo=UTC).astimezone(home)
            elif local.hour or local.minute or local.second:
                return f"{local.isoformat(' ')}+00"
        return local.date().isoformat()
    # Like PostgreSQL, resolve a time that occurs twice when DST ends to the later one.
    instant = local.replace(tzinfo=zone or _zone_of(bars.market, notation), fold=1).astimezone(UTC)
    return f"{_written(instant.replace(tzinfo=None), parsed.fraction)}+00"


def _written(local: datetime, fraction: str) -> str:
    """Format a timestamp with all fractional digits."""
    return local.isoformat(" ", timespec="microseconds") + fraction if fraction else local.isoformat(" ")


# -- names ------------------------------------------------------------------------------------------------------


def read_names(texts: Any, lines: Any, column: str, market: str, problems: Problems) -> Any:
    """Normalise a column of symbols, markets or timeframes. In other columns, only strip whitespace."""
    readers: dict[str, Callable[[str], str]] = {
        "symbol": lambda text: names.symbol_of(text, market),
        "market": names.market_of,
        "timeframe": names.timeframe_of,
    }
    kind = f"{column} in market {market}" if market else column
    return parse_distinct(texts, lines, readers.get(column, names.normalise_name), column, kind, problems)


def by_bars(markets: Any, timeframes: Any) -> Iterator[tuple[Bars, Any]]:
    """Group rows by market and timeframe. Yield each group with its row mask, which is None for a single group."""
    encoded = [texts.fill_null("").dictionary_encode() for texts in (markets, timeframes)]
    known = [market if market in EXCHANGES else "" for market in encoded[0].dictionary.to_pylist()]
    has_days = [dates.is_of_whole_days(timeframe) for timeframe in encoded[1].dictionary.to_pylist()]
    of_market = pa.array(known, pa.string()).take(encoded[0].indices)
    of_days = pa.array(has_days, pa.bool_()).take(encoded[1].indices)
    kinds = pa.table({"market": of_market, "days": of_days}).group_by(["market", "days"]).aggregate([]).to_pylist()
    for kind in kinds:
        bars = Bars(kind["market"], kind["days"])
        mask = pc.and_(pc.equal(of_market, bars.market), pc.equal(of_days, bars.has_days))
        yield bars, None if len(kinds) == 1 else mask
