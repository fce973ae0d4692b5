"""Convert a price bar's timeframe from minutes to a name, so that `60` in a file's `<PER>` column is stored as `1h`.

Such columns come from MetaStock's layout, which Finam and Stooq use.

The dataset may already have these bars under the number, for example from a file whose column is called `timeframe`.
The timeframe is part of a bar's key, so loading them under the name would store each bar twice. The number is therefore
kept if the dataset already has bars with that number in the file's time range.
"""

from __future__ import annotations

import re
from datetime import datetime

from tiering.ingest.files.plan.columns import normalise_header
from tiering.ingest.files.plan.values import ParseProblems
from tiering.ingest.files.reading import TableReader
from tiering.stores.opening import Stores


def find_minute_names(stores: Stores, reader: TableReader, begin: datetime, end: datetime) -> dict[str, str]:
    """Map a table's numeric timeframes to names, such as "60" to "1h". Its bars must lie in `[begin, end)`.

    Numbers under which bars are already stored in that range are omitted.
    """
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
