"""Name the timeframes that MetaStock's layout, which Finam and Stooq use, gives as minutes: `60` in `<PER>` is `1h`.

Releases up to 0.7 stored the number. The timeframe is a part of a bar's key, so loading such a file again under the
name would store each bar twice. The number therefore stays wherever the dataset has bars with it at the file's times.
"""

from __future__ import annotations

import re
from datetime import datetime

from tiering.ingest.files.plan.columns import normalise_header
from tiering.ingest.files.plan.values import ParseProblems
from tiering.ingest.files.reading import TableReader
from tiering.stores.opening import Stores


def find_minute_names(stores: Stores, reader: TableReader, begin: datetime, end: datetime) -> dict[str, str]:
    """Map the numbers of minutes in a table to the timeframes to store. Its bars lie in `[begin, end)`."""
    timeframe = reader.matched.input_for("timeframe")
    if (
        not timeframe
        or timeframe.pg_type != "text"
        or not timeframe.positions
        or not reader.matched.input_for("symbol")
    ):
        return {}
    if reader.target.is_collection or normalise_header(reader.layout.header[timeframe.positions[0]]) != "per":
        return {}
    spellings: set[str] = set()
    symbols: set[str] = set()
    for lines, batch in reader.rows():
        columns, _ = reader.read_names(lines, batch, ParseProblems())
        spellings.update(columns["timeframe"].drop_null().unique().to_pylist())
        symbols.update(columns["symbol"].drop_null().unique().to_pylist())
    spellings -= {spelling for spelling, _ in reader.notation.bar_seconds}  # their bars have no time of day
    numbers = {spelling for spelling in spellings if re.fullmatch("[1-9][0-9]?", spelling)}
    if numbers:
        numbers -= _read_stored_timeframes(stores, reader, symbols, begin, end)
    return {number: "1h" if number == "60" else f"{number}m" for number in sorted(numbers)}


def _read_stored_timeframes(
    stores: Stores, reader: TableReader, symbols: set[str], begin: datetime, end: datetime
) -> set[str]:
    from tiering.query import quote_identifier, quote_literal  # imports DuckDB
    from tiering.query.api import query

    time = quote_identifier(reader.target.time_column)
    statement = f"""SELECT DISTINCT timeframe FROM {quote_identifier(reader.target.name)}
                    WHERE symbol IN ({", ".join(map(quote_literal, sorted(symbols)))})
                      AND {time} >= '{begin.isoformat()}' AND {time} < '{end.isoformat()}'"""
    return set(query(stores, statement).column("timeframe").to_pylist())
