"""Convert a file's timestamps to UTC. For daily and longer bars, convert them to the date at the exchange."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.ingest.files.plan import clocks, dates, timeframes
from tiering.ingest.files.plan.names import ROUND_REMEDY, ParseError
from tiering.ingest.files.plan.values import Notation, ParseProblems, parse_distinct, try_cast
from tiering.ingest.files.plan.zones import EXCHANGES, LOCAL_BY_DEFAULT, parse_zone

ZONED = "timestamp with time zone"
TYPES = (ZONED, "timestamp without time zone", "date")

_NAIVE = r"^\d{4}-\d\d-\d\d([ T][\d:.]+)?$"


@dataclass(frozen=True, slots=True)
class BarGroup:
    """A group of bars whose timestamps and symbols are parsed the same way.

    Attributes:
        market: a key of `EXCHANGES`; empty for any other market.
        has_days: the bars have a date but no time of day.
    """

    market: str = ""
    has_days: bool = False


def group_bars(markets: Any, lengths: Any, notation: Notation) -> Iterator[tuple[BarGroup, Any]]:
    """Group rows by market and timeframe. Yield each group with its row mask, which is None for a single group."""
    encoded = [texts.fill_null("").dictionary_encode() for texts in (markets, lengths)]
    codes = [market.upper() if market.upper() in EXCHANGES else "" for market in encoded[0].dictionary.to_pylist()]
    has_days = [is_of_whole_days(timeframe, notation) for timeframe in encoded[1].dictionary.to_pylist()]
    if len(set(codes)) == len(set(has_days)) == 1:
        yield BarGroup(codes[0], has_days[0]), None
        return
    row_markets = pa.array(codes, pa.string()).take(encoded[0].indices)
    row_days = pa.array(has_days, pa.bool_()).take(encoded[1].indices)
    for kind in (
        pa.table({"market": row_markets, "days": row_days}).group_by(["market", "days"]).aggregate([]).to_pylist()
    ):
        bars = BarGroup(kind["market"], kind["days"])
        yield bars, pc.and_(pc.equal(row_markets, bars.market), pc.equal(row_days, bars.has_days))


def bar_seconds(timeframe: str, notation: Notation) -> int | None:
    """Return a bar's length in seconds, from the timeframe's name or else as inferred from the file's times."""
    inferred = dict(notation.bar_seconds).get(timeframe)
    default = timeframes.MONTH if timeframes.is_months_or_minutes(timeframe) else None
    return timeframes.seconds_of(timeframe) or inferred or default


def is_of_whole_days(timeframe: str, notation: Notation) -> bool:
    """Return whether the bars of a timeframe have a date but no time of day."""
    seconds = bar_seconds(timeframe, notation)
    return seconds is not None and seconds % timeframes.DAY == 0


def zone_of(market: str, notation: Notation) -> tzinfo:
    """Return the time zone to assume for timestamps that do not state one."""
    return notation.zone or (_exchange_zone(market) if market in LOCAL_BY_DEFAULT else None) or UTC


def zone_name(zone: tzinfo) -> str:
    """Return a time zone's name for messages, such as `Asia/Shanghai` or `UTC+08:00`."""
    return str(getattr(zone, "key", None) or zone)


@lru_cache
def _exchange_zone(market: str) -> tzinfo | None:
    return parse_zone(EXCHANGES[market]) if market else None


# -- as written -------------------------------------------------------------------------------------------------


def parse(text: str, notation: Notation) -> dates.ParsedTimestamp:
    """Parse one timestamp, using the date order, time zone and other settings that were chosen for its file."""
    return dates.parse_timestamp(text, notation.order, notation.zone, notation.first_year, notation.clock_digits)


def read_times(
    texts: Any, lines: Any, column: str, pg_type: str, bars: BarGroup, notation: Notation, problems: ParseProblems
) -> Any:
    """Rewrite a column of timestamps in ISO 8601. A timestamp without a time zone stays in local time."""
    if pg_type == ZONED and _is_iso(texts.unique(), bars):
        return texts

    def read(text: str) -> str:
        iso_text, is_rounded = _to_iso_timestamp(text, pg_type, bars, notation)
        if is_rounded:
            problems.remark("rounded to microseconds", column)
        return iso_text

    return parse_distinct(texts, lines, read, column, pg_type, problems)


def _is_iso(texts: Any, bars: BarGroup) -> bool:
    for kind in (pa.timestamp("us", "UTC"), pa.timestamp("us")):
        if (instants := try_cast(texts, kind)) is not None:
            return not bars.has_days or not np.any(_to_microseconds(instants) % clocks.DAY)
    return False


def _to_microseconds(instants: Any) -> Any:
    return instants.cast(pa.int64()).fill_null(0).to_numpy()


@lru_cache(maxsize=100_000)
def _to_iso_timestamp(text: str, pg_type: str, bars: BarGroup, notation: Notation) -> tuple[str, bool]:
    """Return a timestamp in ISO 8601, and whether it was rounded."""
    if dates.POSTGRESQL_ONLY.fullmatch(text.strip()):
        return text, False
    parsed = parse(text, notation)
    local = parsed.local
    if pg_type == "date":
        return local.date().isoformat(), False
    if pg_type == ZONED and bars.has_days:
        return _trading_day(parsed, _exchange_zone(bars.market), notation.zone).date().isoformat(), False
    if parsed.fraction and not notation.is_rounded:
        raise ParseError("would be rounded to microseconds", ROUND_REMEDY)
    local += timedelta(microseconds=parsed.fraction >= "5")
    if pg_type != ZONED or parsed.zone is None:
        return local.isoformat(" "), bool(parsed.fraction)
    if (offset := parsed.zone.utcoffset(local)) != parsed.zone.utcoffset(local.replace(fold=1)):
        raise ParseError(
            f"the clocks of {zone_name(parsed.zone)} changed at that time", "Add the UTC offset to these times"
        )
    return f"{(local - (offset or timedelta())).isoformat(' ')}+00", bool(parsed.fraction)


def _trading_day(parsed: dates.ParsedTimestamp, exchange: tzinfo | None, given_zone: tzinfo | None) -> datetime:
    """Return a time that falls on the trading day to which a daily price bar's timestamp belongs.

    Raises ParseError if the day depends on a time zone that is not known.
    """
    local = parsed.local
    if local.time() == time():
        return local
    if parsed.zone is None:
        # The exchange's midnight, converted to another zone that the file does not name.
        at_exchange = local.replace(tzinfo=given_zone or UTC).astimezone(exchange) if exchange else None
        if at_exchange is None or at_exchange.time() != time() or at_exchange.date() == local.date():
            return local
        if given_zone is None and local.weekday() == dates.SUNDAY:
            cause = f"could be the bar of Sunday, {local:%Y-%m-%d}, or in UTC that of {at_exchange:%Y-%m-%d}"
            raise ParseError(
                cause, f"Use --zone UTC, or --zone {zone_name(at_exchange.tzinfo or UTC)} to keep the dates"
            )
        return at_exchange if given_zone else local
    instant = local.replace(tzinfo=parsed.zone).astimezone(UTC)
    is_utc = not parsed.zone.utcoffset(local)
    if instant.time() == time() or local.time() >= time(23, 59):
        return instant if instant.time() == time() else local  # the start or the end of a calendar day
    if zone := given_zone or exchange:
        return instant.astimezone(zone)
    if is_utc:
        remedy = "Name the exchange's zone, as in --zone Europe/Berlin, or use --zone UTC to keep the UTC dates"
        raise ParseError("is a UTC time, and the day of its bar depends on the exchange's time zone", remedy)
    return local


# -- local times ------------------------------------------------------------------------------------------------


def local_times(texts: Any) -> tuple[Any, Any]:
    """Find the ISO 8601 timestamps that have no time zone. Return their mask, and their local times in microseconds."""
    naive = pc.match_substring_regex(texts, _NAIVE).fill_null(False)
    instants = pc.if_else(naive, texts, pa.scalar(None, pa.string())).cast(pa.timestamp("us"))
    return naive.to_numpy(zero_copy_only=False), _to_microseconds(instants)


def to_utc(
    texts: Any, lines: Any, column: str, zone: tzinfo, passes: Callable[[], Mapping[int, bool]], problems: ParseProblems
) -> Any:
    """Convert the timestamps from `read_times` that have no zone from `zone` to UTC.

    `passes` is called if a time falls in the hour that repeats when clocks go back. It returns, for each line that can
    be resolved, whether the line belongs to the second occurrence of that hour.
    """
    if zone_name(zone) == "UTC":
        return texts
    encoded = texts.dictionary_encode()  # many rows share a timestamp
    naive, local = local_times(encoded.dictionary)
    if not naive.any():
        return texts
    before, after = clocks.utc_offsets(local, zone)
    first = pc.if_else(pa.array(naive), _format_utc(local - before), encoded.dictionary)
    changing_codes = np.flatnonzero(naive & (before != after))
    if not changing_codes.size:
        return first.take(encoded.indices)
    codes = encoded.indices.fill_null(-1).to_numpy()
    is_second = np.zeros(len(texts), bool)
    for row in np.flatnonzero(np.isin(codes, changing_codes)).tolist():
        code = codes[row]
        line = lines[row].as_py()
        subject = f"{column} {texts[row].as_py()!r}"
        where = f"in {zone_name(zone)}, where the clocks went"
        if before[code] < after[code]:
            remedy = "Check --zone. Times that ignore daylight saving time need a fixed offset, such as --zone -05:00"
            problems.add(line, f"{subject} does not exist {where} forward", remedy)
        elif line in passes():
            is_second[row] = passes()[line]
        else:
            cause = f"{subject} occurs twice {where} back, and the order of the rows does not show which is meant"
            problems.add(line, cause, "Use --repeated-hour first or second, or add the UTC offset to these times")
    return pc.if_else(
        pa.array(is_second), _format_utc(local - after).take(encoded.indices), first.take(encoded.indices)
    )


def _format_utc(instants: Any) -> Any:
    texts = pa.array(instants, pa.timestamp("us")).cast(pa.string())
    return pc.binary_join_element_wise(pc.replace_substring(texts, ".000000", ""), "+00", "")
