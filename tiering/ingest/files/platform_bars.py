"""Convert the units in a table of price bars exported from TradingAgents-CN, where units vary by row.

A row's units depend on its vendor and on the batch in which it was written (plan/bar_units.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, date, datetime
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from tiering.ingest.files.plan import times, values
from tiering.ingest.files.plan.bar_units import (
    IN_DOUBT,
    SHARES,
    BarSample,
    Batches,
    decide_batches,
    source_of,
    units_of,
)
from tiering.ingest.files.reading import RowUnits, TableReader

NAMES = ("symbol", "market", "source", "timeframe")
NUMBERS = ("low", "high", "volume", "amount")


def has_row_units(reader: TableReader) -> bool:
    """Return whether a table is an export of TradingAgents-CN's price bars whose units must be inferred row by row.

    That is not necessary if the user's options already give the units and the vendor.
    """
    mapping = reader.matched
    if not (mapping.source and mapping.source.name == "platform" and all(map(mapping.input_for, NAMES))):
        return False
    return all(
        item and item.positions and not item.factor for item in map(mapping.input_for, (*NUMBERS, "source", "ts"))
    )


def with_row_units(reader: TableReader) -> TableReader:
    """Return a reader that converts each row's volume and amount. Reads the whole table to determine the units."""
    batches = decide_batches(lambda: (bar for rows in reader.rows() for bar in _read_bars(reader, *rows) if bar))
    reader.inferred["volume"] = "converted to shares, and amounts to yuan, for each share and write batch"
    return replace(reader, row_units=partial(_row_units, reader, batches))


def _row_units(
    reader: TableReader, batches: Batches, lines: Any, batch: Any, problems: values.ParseProblems
) -> RowUnits:
    row_units = []
    sources = []
    for line, bar in zip(lines.to_pylist(), _read_bars(reader, lines, batch), strict=True):
        units = units_of(bar, batches) if bar else SHARES
        if units is None:
            problems.add(line, f"{IN_DOUBT} (a JSON export loads without such rows)")
        row_units.append(units or SHARES)
        sources.append(bar and source_of(bar, row_units[-1]))
    factors = {
        "volume": np.array([units.volume for units in row_units]),
        "amount": np.array([units.amount for units in row_units]),
    }
    return RowUnits(factors, pa.array(sources, pa.string()))


def _read_bars(reader: TableReader, lines: Any, batch: Any) -> Iterator[BarSample | None]:
    """Yield a BarSample for each row, or None for an invalid row. Validation reports those rows separately."""
    inputs = {item.column: item for item in reader.matched.inputs}
    unused = values.ParseProblems()
    names, groups = reader.read_names(lines, batch, unused)
    texts = reader.read_texts(inputs["ts"], batch)
    days = times.read_times(texts, lines, "ts", inputs["ts"].pg_type, groups[0][0], reader.notation, unused)
    header = list(reader.layout.header)
    stamps = [batch.column(header.index(name)) for name in ("updated_at", "created_at") if name in header]
    columns = [*(names[name] for name in NAMES), days, stamps[0] if stamps else pa.nulls(len(lines))]
    numbers = [np.nan_to_num(reader.read_floats(inputs[name], lines, batch)).tolist() for name in NUMBERS]
    for symbol, market, vendor, period, day, at, *rest in zip(*(c.to_pylist() for c in columns), *numbers, strict=True):
        bar = None
        with suppress(ValueError):
            bar = BarSample(
                symbol, market, vendor, period, date.fromisoformat(str(day)[:10]), _parse_timestamp(at), *rest
            )
        yield bar if symbol and market and vendor and period else None


def _parse_timestamp(value: Any) -> datetime | None:
    try:
        at = datetime.fromisoformat(str(value))
    except ValueError:
        return None
    return at.replace(tzinfo=at.tzinfo or UTC)
