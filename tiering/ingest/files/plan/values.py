"""A file's texts as PostgreSQL reads them without a doubt, column by column.

What is written as PostgreSQL writes it goes on untouched, tested by whole arrays; else each different text is read
once. A text that cannot be read becomes a problem with its line. Does not: judge what a type or a key allows.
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
from tiering.ingest.files.plan.names import Unclear
from tiering.ingest.files.plan.zones import EXCHANGES, LOCAL_BY_DEFAULT, parse_zone

INTEGERS = ("bigint", "integer", "smallint")
TIMES = ("timestamp with time zone", "timestamp without time zone", "date")

PROBLEMS_KEPT = 20


@dataclass(slots=True)
class Problems:
    """Texts that cannot be read: the first few with their lines, how many there are, and what decides.

    Attributes:
        has_changed: some text that can be read was written anew.
        numbers: column → the last rows' numbers as floats, where reading them needed these.
    """

    count: int = 0
    shown: list[tuple[int, str]] = field(default_factory=list)
    remedy: str = ""
    has_changed: bool = False
    numbers: dict[str, Any] = field(default_factory=dict)

    def add(self, line: int, text: str, remedy: str = "") -> None:
        """Take note of one of them."""
        self.count += 1
        self.remedy = self.remedy or remedy
        self.shown = sorted([*self.shown, (line, text)])[:PROBLEMS_KEPT]


@dataclass(frozen=True, slots=True)
class Spelling:
    """How a file writes what can be written in more ways than one.

    Attributes:
        order: of day, month and year: a key of `dates.ORDERS`, or empty where no date needs one.
        zone: of times that name none, as the person says; None: the market's, or UTC.
        is_rounded: numbers with more digits than their column are rounded, not refused.
    """

    decimal: str = ""
    order: str = ""
    zone: tzinfo | None = None
    is_rounded: bool = False


def spelling_given(decimal: str, order: str, zone: tzinfo | None, is_rounded: bool) -> Spelling:
    """Read what a person says about spelling; empty texts are found out.

    Raises:
        BadArgument: a word that is none of those known.
    """
    for option, word, known in (("--decimal", decimal, numbers.DECIMAL_SIGNS), ("--date-order", order, dates.ORDERS)):
        if word and word not in known:
            raise BadArgument(f"read {option}", repr(word), "no such word", f"One of {', '.join(known)}.")
    return Spelling(numbers.DECIMAL_SIGNS.get(decimal, ""), order, zone, is_rounded)


def each(texts: Any, lines: Any, read: Callable[[str], str | None], column: str, kind: str, found: Problems) -> Any:
    """Read each different text once; those that raise ValueError become problems and NULL."""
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
        found.count += len(rows[PROBLEMS_KEPT:])
        for row in rows[:PROBLEMS_KEPT]:
            text, cause = encoded.dictionary[int(codes[row])].as_py(), bad[int(codes[row])]
            found.add(lines[int(row)].as_py(), _problem(column, kind, text, str(cause)), getattr(cause, "remedy", ""))
    return texts if made == different else pa.array(made, pa.string()).take(encoded.indices)


def _problem(column: str, kind: str, text: str, cause: str) -> str:
    shown = repr(text if len(text) < 80 else f"{text[:80]}…")
    if cause.startswith("would "):
        return f"{column} {cause}: {shown}"
    plain = cause in ("no number", "no time", "no such day", "no such time")
    return f"{column} is no {kind}: {shown}{'' if plain else f', {cause}'}"


# -- numbers ----------------------------------------------------------------------------------------------------


def scale_of(pg_type: str) -> int | None:
    """Return how many decimals a type holds, None where that is open."""
    if pg_type in INTEGERS:
        return 0
    found = re.fullmatch(r"numeric\(\d+,(\d+)\)", pg_type)
    return int(found[1]) if found else None


def are_exact(pg_types: Iterable[str]) -> bool:
    """Tell whether numbers that were read fit these types without being rounded by PostgreSQL."""
    return not any(pg_type.startswith("numeric(") and scale_of(pg_type) is None for pg_type in pg_types)


def is_number(pg_type: str) -> bool:
    """Tell whether a type holds numbers."""
    return pg_type in (*INTEGERS, "real", "double precision") or pg_type.startswith("numeric")


def read_numbers(
    texts: Any, lines: Any, column: str, pg_type: str, spelling: Spelling, factor: int, found: Problems
) -> Any:
    """Read a column of numbers, each of which counts for `factor` of ours."""
    scale = scale_of(pg_type)
    if factor == 1 and spelling.decimal == ".":
        values = _cast(texts, pa.int64() if pg_type in INTEGERS else pa.float64())
        if values is not None and _are_as_they_should(texts, values, pg_type, scale):
            found.numbers[column] = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
            return texts
        for attempt in (_without_zeros, _as_narrow_floats):
            if (read := attempt(texts, pg_type, scale)) is not None:
                return read

    def read_one(text: str) -> str | None:
        number = numbers.parse_number(text, spelling.decimal)
        if number is None:
            return None
        number = number if factor == 1 else numbers.multiplied(number, factor)
        if scale is None:
            return number
        number = numbers.fitted(number, scale)
        if len(number.partition(".")[2]) <= scale:
            return number
        if spelling.is_rounded:
            return numbers.rounded(number, scale)
        raise Unclear(f"would be rounded to {pg_type}" if scale else "not whole", "Say --round to round them")

    return each(texts, lines, read_one, column, pg_type, found)


def _are_as_they_should(texts: Any, values: Any, pg_type: str, scale: int | None) -> bool:
    if not pg_type.startswith("numeric"):
        return True  # a float may be NaN
    longest = pc.max(pc.binary_length(texts)).as_py() or 0
    is_finite = pc.all(pc.is_finite(values), min_count=0).as_py()
    return is_finite and (scale is None or longest <= scale + 1 or fits(texts, scale))


def _without_zeros(texts: Any, pg_type: str, scale: int | None) -> Any:
    """Try `1234500.0`, as pandas writes whole numbers where one is missing."""
    if pg_type not in INTEGERS:
        return None
    whole = pc.replace_substring_regex(texts, r"^(-?\d+)\.0*$", r"\1")
    return whole if _cast(whole, pa.int64()) is not None else None


def _as_narrow_floats(texts: Any, pg_type: str, scale: int | None) -> Any:
    """Try `10.109999656677246`, the 32-bit float of 10.11 with the digits of 64 bits."""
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
    # Above this, 32 bits do not tell one hundredth from the next: the text is all that there is to go by.
    short = pc.if_else(pa.array((np.abs(wide) < 1 << 17) | missing), short, texts)
    return short if fits(short, scale) else None


def _beyond(scale: int) -> str:
    return rf"\.\d{{{scale}}}\d*[1-9]|[eE]"


def fits(texts: Any, scale: int) -> bool:
    """Tell whether no number has more decimals than `scale`, zeros apart."""
    return not pc.any(pc.match_substring_regex(texts, _beyond(scale))).as_py()


def _cast(texts: Any, kind: Any) -> Any:
    try:
        return texts.cast(kind)
    except pa.ArrowInvalid:
        return None


# -- times ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Bars:
    """What rows have in common that are read alike.

    Attributes:
        market: a key of `EXCHANGES`, or empty for all others.
        has_days: each bar has a date and no hour.
    """

    market: str = ""
    has_days: bool = False


def read_times(
    texts: Any, lines: Any, column: str, pg_type: str, bars: Bars, spelling: Spelling, found: Problems
) -> Any:
    """Read a column of times. Bars of a day or longer get the exchange's date, whatever hour stands beside it."""
    if pg_type == "timestamp with time zone":
        encoded = texts.dictionary_encode()  # many rows are of one time
        read = _instants_as_they_are(encoded.dictionary, bars, spelling)
        if read is not None:
            return texts if read is encoded.dictionary else read.take(encoded.indices)

    def read_one(text: str) -> str:
        return _time(text, pg_type, bars, spelling)

    return each(texts, lines, read_one, column, pg_type, found)


def zone_taken(text: str, market: str, timeframe: str, spelling: Spelling) -> str:
    """Name the zone that a time is taken to be of; empty where it says one, or is a date."""
    try:
        moment = dates.parse_moment(text, spelling.order, spelling.zone)
    except Unclear:
        return ""
    if moment.zone or not moment.has_time or dates.is_of_whole_days(timeframe):
        return ""
    zone = _zone_of(market, spelling)
    return str(getattr(zone, "key", None) or zone)


def _instants_as_they_are(texts: Any, bars: Bars, spelling: Spelling) -> Any:
    """Read different times that PostgreSQL reads as well; the same array where all stay as they are, or None."""
    zoned = _cast(texts, pa.timestamp("us", "UTC"))
    if zoned is not None and (not bars.has_days or _are_midnights(zoned)):
        return texts
    local = _cast(texts, pa.timestamp("us"))
    if local is None or texts.null_count == len(texts):
        return None
    if bars.has_days:
        return texts if _are_midnights(local) else pc.utf8_slice_codeunits(texts, 0, 10)
    zone = _zone_of(bars.market, spelling)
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


def _zone_of(market: str, spelling: Spelling) -> tzinfo:
    if spelling.zone is not None:
        return spelling.zone
    return _exchange(market) if market in LOCAL_BY_DEFAULT else UTC


@lru_cache
def _exchange(market: str) -> tzinfo:
    zone = parse_zone(EXCHANGES[market])
    assert zone is not None
    return zone


@lru_cache(maxsize=100_000)
def _time(text: str, pg_type: str, bars: Bars, spelling: Spelling) -> str:
    if dates.AS_POSTGRESQL_HAS_IT.fullmatch(text.strip()):
        return text
    moment = dates.parse_moment(text, spelling.order, spelling.zone)
    local, zone = moment.local, moment.zone
    if pg_type != "timestamp with time zone":
        return local.date().isoformat() if pg_type == "date" else _written(local, moment.fraction)
    if bars.has_days:
        if zone is not None and not zone.utcoffset(local):
            # In UTC midnight is a date already; any other hour is one of the exchange's day.
            home = spelling.zone or (_exchange(bars.market) if bars.market in EXCHANGES else None)
            if (local.hour or local.minute or local.second) and home:
                local = local.replace(tzinfo=UTC).astimezone(home)
            elif local.hour or local.minute or local.second:
                return f"{local.isoformat(' ')}+00"
        return local.date().isoformat()
    # The later of two hours of the same name, as PostgreSQL has it.
    instant = local.replace(tzinfo=zone or _zone_of(bars.market, spelling), fold=1).astimezone(UTC)
    return f"{_written(instant.replace(tzinfo=None), moment.fraction)}+00"


def _written(local: datetime, fraction: str) -> str:
    """Write a time with every digit of its second."""
    return local.isoformat(" ", timespec="microseconds") + fraction if fraction else local.isoformat(" ")


# -- names ------------------------------------------------------------------------------------------------------


def read_names(texts: Any, lines: Any, column: str, market: str, found: Problems) -> Any:
    """Read symbols, markets and lengths of bars in their one form; other texts without the blanks around them."""
    readers: dict[str, Callable[[str], str]] = {
        "symbol": lambda text: names.symbol_of(text, market),
        "market": names.market_of,
        "timeframe": names.timeframe_of,
    }
    return each(
        texts, lines, readers.get(column, names.plain_name), column, f"{column} of {market or 'any market'}", found
    )


def by_bars(markets: Any, timeframes: Any) -> Iterator[tuple[Bars, Any]]:
    """Part rows by what they have in common: yield each kind with the mask of its rows, None for all of them."""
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
