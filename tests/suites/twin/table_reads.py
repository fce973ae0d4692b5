"""Compare the reads of a table with the twin's answer through asyncpg."""

from __future__ import annotations

import pyarrow as pa

from tests.suites.history.model import Violation, require
from tests.suites.history.world import DAY_0, time_of
from tests.suites.twin import client_reads, queries
from tests.suites.twin.columns import IN_ARROW, TYPES, listed, quoted
from tests.suites.twin.compare import describe, require_same
from tests.suites.twin.operations import OLD_DAYS, SLOTS, SYMBOLS
from tests.suites.twin.pair import REFUSED, Reader, days_in
from tests.suites.twin.tables import TWIN
from tiering.access import OHLCV, QUOTE

_COLUMNS = """SELECT attname, atttypid::regtype FROM pg_attribute
              WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""


def compare_live(pair, reader, begin, end, random):
    """Compare the view. With `cold_rows: omit`, only on ranges whose rows are all in the view's database."""
    if not pair.is_installed and random.random() < 0.7:
        return False
    pair.install()
    world = pair.world
    days = days_in(begin, end)
    side = "hot"
    is_guarded = pair.setup.cold_rows == "error" and (world.is_one_database or random.random() < 0.05)
    if not world.is_one_database and "hot" not in pair.tiers(begin, end) and not any(map(pair.has_late_rows, days)):
        side = "warm"
    is_complete = not pair.is_in_lake(begin, end) and (
        world.is_one_database or side == "warm" or pair.tiers(begin, end) == {"hot"}
    )
    if not is_guarded and not is_complete and pair.setup.cold_rows != "read":
        return False
    condition, values = pair.twins_condition(begin, end, pair.as_values(pair.choose_filter(random)))
    statement = f"SELECT t::text FROM {{}} t WHERE {condition} ORDER BY ts, symbol, n"
    is_overridden = pair.setup.cold_rows == "error" and not is_guarded
    world.execute("SET tiering.cold_rows = omit" if is_overridden else "RESET ALL", side=side)
    view = f"live.{pair.name}"
    ours = pair.attempt(lambda: world.fetch(statement.format(view), *values, side=side), reader, begin, end)
    if ours is REFUSED:
        return REFUSED
    require_same(f"{reader} has other types", world.fetch(_COLUMNS, view, side=side), world.fetch(_COLUMNS, TWIN))
    return require_same(f"{reader} differs", ours, world.fetch(statement.format(TWIN), *values), detail=condition)


def compare_range(pair, reader, begin, end, random):
    request = client_reads.choose_request(pair, begin, end, random, list(pair.columns))
    form = client_reads.choose_form(reader, random)
    twins = _read_twin(pair, request, form)
    ours = client_reads.read(pair, reader, request, form, random, is_beyond=twins is None)
    if ours is REFUSED:
        return REFUSED
    if twins is None and form != "rows":  # Arrow has more years than Python
        twins = _read_twin(pair, request, form, with_numbers=True)
    require(twins is not None, f"{reader} returns what its form cannot hold", (request, ours))
    if form == "rows":
        return require_same(f"{reader} differs", ours, twins, detail=request)
    return client_reads.require_same_table(reader, ours, twins, request)


def compare_row(pair, reader, begin, end, random):
    day = random.choice(days_in(begin, end))
    slot = random.choice(SLOTS)
    symbol, at = pair.place_of(day, slot)
    (n,) = pair.decode([("n", TYPES[pair.setup.key].plain[slot // 6])])
    rows = _fetch(pair, f"SELECT * FROM {TWIN} WHERE symbol = $1 AND ts = $2 AND n = $3", symbol, at, n)
    span = time_of(day), time_of(day + 1)
    return _compare_key(
        pair, reader, lambda: pair.client("read_row", pair.name, symbol=symbol, ts=at, n=n), rows, rows or [None], span
    )


def compare_quote(pair, reader, begin, end, random):
    """Compare a symbol's newest row. Of several with the same time, any is right."""
    symbol = random.choice(SYMBOLS)
    newest = f"FROM {TWIN} WHERE symbol = $1 ORDER BY ts DESC FETCH FIRST 1 ROW WITH TIES"
    rows = _fetch(pair, f"SELECT * {newest}", symbol)
    times = pair.world.fetch(f"SELECT ts {newest}", symbol)
    span = times[0]["ts"] if times else DAY_0, time_of(OLD_DAYS[-1] + 1)
    return _compare_key(pair, reader, lambda: pair.client("get", QUOTE.key(symbol, "US")), rows, rows or [None], span)


def compare_bars(pair, reader, begin, end, random):
    """Compare a symbol's rows of one day at the exchange."""
    symbol = random.choice(SYMBOLS)
    (date, *span) = client_reads.exchange_day(begin, random)
    statement = f"SELECT * FROM {TWIN} WHERE symbol = $1 AND ts >= $2 AND ts < $3 ORDER BY ts, n"
    rows = _fetch(pair, statement, symbol, *span)
    twins = {"columns": list(pair.columns), "rows": [list(row.values()) for row in rows]} if rows else None
    return _compare_key(pair, reader, lambda: pair.client("get", OHLCV.key(symbol, date)), rows, [twins], span)


READERS = {
    "live": Reader(compare_live, (34, 3)),
    "read rows": Reader(compare_range, (22, 2)),
    "read arrow": Reader(compare_range, (8, 0.8)),
    "read pandas": Reader(compare_range, (5, 0.6)),
    "ticket": Reader(compare_range, (0.4, 0.6)),
    "read_row": Reader(compare_row, (26, 1.5)),
    "quote key": Reader(compare_quote, (3, 0.5)),
    "ohlcv key": Reader(compare_bars, (1.5, 0.5)),
    "query postgres": Reader(queries.compare_postgres_engine, (0.4, 0.8)),
    "query auto": Reader(queries.compare_auto_engine, (0.4, 0.8)),
} | queries.READERS


def _compare_key(pair, reader, call, rows, accepted, span):
    """Compare a cached read with the `accepted` answers. `rows` is None if asyncpg could not read the twin's."""
    answers = client_reads.read_twice(pair, reader, call, *span, is_beyond=rows is None)
    if answers is REFUSED:
        return REFUSED
    for ours in answers if rows is not None else ():
        if describe(ours) not in map(describe, accepted):
            raise Violation(f"{reader} differs", f"\n  ours: {describe(ours)}\n  twin: {describe(accepted[0])}")
    return rows is not None and span


def _fetch(pair, statement, *values):
    """Return the twin's rows, or None if they have a value that Python's types cannot hold."""
    try:
        return pair.world.fetch(statement, *values)
    except OverflowError, ValueError:
        if not pair.setup.is_extreme:
            raise
        return None


def _read_twin(pair, request, form, *, with_numbers=False):
    """Return the twin's rows or Arrow table, or None if the form cannot hold them."""
    names = {column: pair.columns[column] for column in request.columns or pair.columns}
    types = {column: IN_ARROW.get(name, TYPES[name].lake) for column, name in names.items()}
    selected = ", ".join(quoted(c) + "::text" * (type_ is None) for c, type_ in types.items())
    condition, values = pair.twins_condition(request.begin, request.end, pair.as_values(request.where))
    order = ", ".join(f"t.{column}{' DESC' * request.newest_first}" for column in ("ts", "symbol", "n"))
    rest = f"FROM {TWIN} t WHERE {condition} ORDER BY {order} LIMIT {request.limit or 'ALL'}"
    if with_numbers:
        selected = ", ".join(_in_two_columns(c, type_) for c, type_ in types.items())
    rows = _fetch(pair, f"SELECT {listed(names) if form == 'rows' else selected} {rest}", *values)
    if with_numbers and rows:
        rows = [{c: row[c] if row.get(f"{c} number") is None else row[f"{c} number"] for c in types} for row in rows]
    if form == "rows" or rows is None:
        return rows
    try:
        return pa.table({c: pa.array([row[c] for row in rows], type_ or pa.string()) for c, type_ in types.items()})
    except pa.ArrowException, TypeError, ValueError, OverflowError:
        return None


def _in_two_columns(column, arrow_type):
    """Select a date or timestamp outside Python's years as Arrow's number, in a column of its own."""
    value = quoted(column)
    if arrow_type is None or not (pa.types.is_date(arrow_type) or pa.types.is_timestamp(arrow_type)):
        return value + "::text" * (arrow_type is None)
    is_beyond = f"isfinite({value}) AND extract(year FROM {value}) NOT BETWEEN 1 AND 9999"
    number = f"(extract(epoch FROM {value}) {'/ 86400' if pa.types.is_date(arrow_type) else '* 1000000'})::bigint"
    within = f"CASE WHEN NOT ({is_beyond}) THEN {value} END AS {value}"
    return f"{within}, CASE WHEN {is_beyond} THEN {number} END AS {quoted(f'{column} number')}"
