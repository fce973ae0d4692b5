"""Generate reproducible sample data for the built-in trading datasets, with rows old enough for every tier.

This is the entry point of `tiering seed`. The same random seed, time and scale always give the same rows. Time ranges
that already have rows or have been moved are skipped, so running the command again is safe. All data is written to the
hot tier, and the usual flows move it later.

This module generates the market data. users.py and documents.py generate the other samples, and removal.py removes the
samples again.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from io import BytesIO
from typing import Any

import numpy as np
import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pyarrow import csv

from tiering import errors
from tiering.context.schemas import trading_datasets
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import create_units, invalidate_cache
from tiering.model import Dataset, Form, Unit
from tiering.policy.spans import merge_ranges, overlaps_any, unit_bounds
from tiering.stores.bson.encode import encode_document
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, fetch, identifier
from tiering.tradingagents.seed import documents, plan, samples, users
from tiering.tradingagents.seed.records import SeedRecord, append_seed_record
from tiering.tradingagents.seed.result import SeedResult

SYMBOLS_PER_CHUNK = 250
"""The number of stock symbols to generate rows for at a time. It limits memory to about 100,000 rows or 20 MB."""

INDICATORS = ("sma_20", "ema_12", "rsi_14", "macd")
HOURS = 7

Progress = Callable[[str, int], None]
"""Called with (dataset, rows added) after every chunk."""


@dataclass(frozen=True, slots=True)
class SeedScale:
    """The amount of sample data to generate.

    If `rows` is set, at least that many one-minute price bars are generated. Otherwise, each tier gets `days` days or
    time ranges of data.
    """

    symbols: int = 20
    days: int = 5
    rows: int | None = None
    seed: int = 1

    @property
    def users(self) -> int:
        """The number of users: one per symbol, and at least three."""
        return max(3, self.symbols)


def seed(
    stores: Stores, now: datetime, scale: SeedScale, progress: Progress = lambda *_: None, data_class: str | None = None
) -> list[SeedResult]:
    """Fill the built-in trading datasets with sample data that is dated up to `now`.

    Raises:
        ValueError: A number in `scale` is not positive.
        BadArgument: The policy has no dataset for which samples can be generated.
        NotFound: A dataset is not installed.
    """
    if scale.symbols < 1 or scale.days < 1 or (scale.rows is not None and scale.rows < 1):
        raise ValueError("symbols, days and rows must be at least 1")
    results = []
    for dataset in choose_datasets(stores, data_class)[0]:
        if dataset.name in users.STATE_TABLES:
            _record_run(stores, dataset, now, scale, {})
            rows = users.load_state(stores, now, scale.users, scale.seed, [dataset.name])
            results.append(SeedResult(dataset.name, 0, 0, rows))
        else:
            results.append(seed_dataset(stores, dataset.name, now, scale, progress))
    invalidate_cache(stores)
    return results


def choose_datasets(stores: Stores, data_class: str | None) -> tuple[list[Dataset], list[Dataset]]:
    """Return the datasets to fill with samples, and the datasets skipped because they have a `lock`.

    Locked datasets are filled only if `data_class` selects their class.

    Raises:
        BadArgument: no dataset has a generator.
    """
    known_names = trading_datasets(stores.policies, (*SEEDABLE, *users.STATE_TABLES))
    datasets = [lifecycle.require_dataset(stores, name) for name in known_names]
    datasets = [dataset for dataset in datasets if data_class in (None, dataset.policy.name)]
    if not datasets:
        cause = (
            "this command generates trading data, and your policy file has no dataset of the built-in trading policy"
        )
        if data_class:
            cause += " in this class"
        hint = "Load your own rows with `tiering load FILE --dataset NAME`, or INSERT them into hot.NAME."
        raise errors.BadArgument("seed", data_class or "datasets", cause, hint)
    datasets = [dataset for dataset in datasets if dataset.is_tiered or dataset.name in users.STATE_TABLES]
    locked_datasets = [dataset for dataset in datasets if dataset.lock and data_class is None]
    return [dataset for dataset in datasets if dataset not in locked_datasets], locked_datasets


def list_filled_datasets(stores: Stores) -> list[str]:
    """List the tiered datasets and built-in tables that already contain data, which may be earlier samples."""
    state_names = trading_datasets(stores.policies, users.STATE_TABLES)
    names = []
    for dataset in stores.policies.datasets:
        with suppress(errors.NotFound):  # not installed yet
            if (dataset.is_tiered or dataset.name in state_names) and _has_data(stores, dataset):
                names.append(dataset.name)
    return names


def _has_data(stores: Stores, dataset: Dataset) -> bool:
    if dataset.is_tiered:
        residences, newest = lifecycle.survey_dataset(stores, dataset, is_routine=True)
        return newest is not None or any(residence.row_count for residence in residences)
    statement = sql.SQL("SELECT 1 FROM {} LIMIT 1").format(identifier(partitions.hot_parent(dataset)))
    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        return bool(fetch(connection, statement))


def units_to_seed(dataset: Dataset, now: datetime, scale: SeedScale) -> list[Unit]:
    """List the time ranges that `tiering seed` would fill in an empty dataset, oldest first."""
    if dataset.name in RECIPES:
        instants = RECIPES[dataset.name][0](dataset, now, scale)
        return sorted({Unit(dataset.name, *unit_bounds(instant, dataset.unit)) for instant in instants})
    if dataset.name not in SEEDABLE:
        raise _no_generator_error(dataset.name)
    return [Unit(dataset.name, *bounds) for bounds in plan.sample_units(dataset, now, scale.days)]


def seed_dataset(
    stores: Stores, name: str, now: datetime, scale: SeedScale, progress: Progress = lambda *_: None
) -> SeedResult:
    """Fill one dataset with sample data, one time range at a time. A table's range is loaded in one transaction."""
    dataset = lifecycle.require_dataset(stores, name)
    if dataset.form is not Form.TABLE:
        return _seed_units(stores, dataset, now, scale, progress)
    if name not in RECIPES:
        raise _no_generator_error(name)
    by_unit: dict[Unit, list[datetime]] = {}
    for instant in RECIPES[name][0](dataset, now, scale):
        by_unit.setdefault(Unit(name, *unit_bounds(instant, dataset.unit)), []).append(instant)
    occupied = merge_ranges(
        (residence.unit.begin, residence.unit.end) for residence in lifecycle.survey_dataset(stores, dataset)[0]
    )
    new_units = {unit: group for unit, group in by_unit.items() if not overlaps_any(unit.begin, unit.end, occupied)}
    if not new_units:
        return SeedResult(name, 0, len(by_unit), 0)
    create_units(stores, dataset, [(unit.begin, unit.end) for unit in sorted(new_units)])
    record = _record_run(stores, dataset, now, scale, new_units)
    rows = sum(_load_unit(stores, dataset, unit, generate_rows(record, unit), progress) for unit in sorted(new_units))
    return SeedResult(name, len(new_units), len(by_unit) - len(new_units), rows)


def _seed_units(stores: Stores, dataset: Dataset, now: datetime, scale: SeedScale, progress: Progress) -> SeedResult:
    """Fill a dataset of MongoDB documents or files with sample data, one time range at a time, oldest first."""
    units = units_to_seed(dataset, now, scale)
    occupied = {residence.unit.begin for residence in lifecycle.survey_dataset(stores, dataset)[0]}
    new_units = [unit for unit in units if unit.begin not in occupied]
    if new_units:
        _record_run(stores, dataset, now, scale, dict.fromkeys(new_units, ()))
    rows = 0
    for unit in new_units:
        if dataset.form is Form.FILES:
            added_rows = documents.load_files(stores, dataset, unit, now, scale.seed)
        else:
            counts = (scale.symbols, scale.users)
            added_rows = documents.load_documents(stores, dataset, unit, now, counts, scale.seed)
        rows += added_rows
        progress(dataset.name, added_rows)
    return SeedResult(dataset.name, len(new_units), len(units) - len(new_units), rows)


def _no_generator_error(name: str) -> errors.NotFound:
    return errors.NotFound(
        "seed", name, "there is no generator of sample data for this dataset", f"Use one of {', '.join(SEEDABLE)}."
    )


def _load_unit(stores: Stores, dataset: Dataset, unit: Unit, chunks: Iterable[pa.Table], progress: Progress) -> int:
    rows = 0
    target = partitions.hot_partition(unit)
    with stores.hot.transaction("seed", str(unit)) as connection:
        for chunk in chunks:
            copy_rows(connection, target, chunk)
            rows += chunk.num_rows
            progress(dataset.name, chunk.num_rows)
    with stores.hot.transaction("analyze", str(unit)) as connection:
        execute(connection, sql.SQL("ANALYZE {}").format(identifier(target)))
    return rows


def copy_rows(connection: Connection, table: str, chunk: pa.Table) -> None:
    """Insert generated rows with COPY."""
    buffer = BytesIO()
    csv.write_csv(chunk, buffer, csv.WriteOptions(include_header=False))
    buffer.seek(0)
    statement = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT csv)").format(
        identifier(table), column_list(chunk.column_names)
    )
    with connection.cursor() as cursor:
        cursor.copy_expert(statement, buffer)


def _record_run(
    stores: Stores, dataset: Dataset, now: datetime, scale: SeedScale, periods: Mapping[Unit, Sequence[datetime]]
) -> SeedRecord:
    record = SeedRecord(dataset.name, now, scale.symbols, scale.seed, periods)
    record = replace(record, checksum=compute_checksum(dataset, record))
    append_seed_record(stores, record)
    return record


def compute_checksum(dataset: Dataset, record: SeedRecord) -> str:
    """Hash the first rows, document or file that the current code generates for a recorded seeding run."""
    if dataset.name in users.STATE_TABLES:
        data = _encode_first_rows(generate_state(record))
    elif dataset.form is Form.TABLE:
        data = _encode_first_rows(next(generate_rows(record, min(record.periods))))
    elif dataset.form is Form.FILES:
        key, _, contents = next(documents.make_files(dataset, min(record.periods), record.now, record.seed))
        data = key.encode() + contents
    else:
        data = encode_document(next(generate_documents(dataset, record, min(record.periods))))
    return f"{zlib.crc32(data):08x}"


def _encode_first_rows(chunk: pa.Table) -> bytes:
    return json.dumps(chunk.slice(0, 10).to_pylist(), default=str).encode()


def generate_rows(record: SeedRecord, unit: Unit) -> Iterator[pa.Table]:
    """Generate the sample rows of one time range of a table, with the parameters of a recorded seeding run."""
    _, generate = RECIPES[record.dataset]
    for instant in record.periods[unit]:
        yield from generate(unit, instant, record.now, SeedScale(record.symbols, seed=record.seed))


def generate_documents(dataset: Dataset, record: SeedRecord, unit: Unit) -> Iterator[samples.Document]:
    """Generate the sample documents of one time range, with the parameters of a recorded seeding run."""
    counts = (record.symbols, SeedScale(record.symbols).users)
    return documents.make_documents(dataset, unit, record.now, counts, record.seed)


def generate_state(record: SeedRecord) -> pa.Table:
    """Generate the sample user settings, positions or alerts that a recorded `tiering seed` run produces."""
    return users.state_table(record.dataset, record.now, SeedScale(record.symbols).users, record.seed)


def _rng(*words: object) -> np.random.Generator:
    """Create a generator seeded by these values alone, so that each chunk is independent of the others."""
    return np.random.Generator(np.random.PCG64(zlib.crc32(repr(words).encode())))


def _symbol_chunks(scale: SeedScale) -> Iterator[list[str]]:
    for first in range(0, scale.symbols, SYMBOLS_PER_CHUNK):
        yield [f"S{n:05d}" for n in range(first, min(first + SYMBOLS_PER_CHUNK, scale.symbols))]


def _decimals(values: Any, scale: int) -> pa.Array:
    """Reinterpret integers as decimals with `scale` decimal places, without going through floats."""
    low = np.ascontiguousarray(values, dtype=np.int64)
    words = np.stack((low, low >> 63), axis=1)
    return pa.Array.from_buffers(pa.decimal128(18, scale), len(low), [None, pa.py_buffer(words)])


def _repeat_each(values: list[str], times: int) -> pa.Array:
    return pa.array(values).take(pa.array(np.repeat(np.arange(len(values)), times)))


def _constant_array(value: str, count: int) -> pa.Array:
    return pa.repeat(pa.scalar(value), count)


def _timestamp_array(first: datetime, step: timedelta, count: int, repeats: int) -> pa.Array:
    begin = int(first.timestamp()) * 1_000_000
    series = begin + np.arange(count, dtype=np.int64) * (step // timedelta(microseconds=1))
    return pa.array(np.tile(series, repeats), pa.timestamp("us", "UTC"))


# -- market_bars: minute bars of trading sessions --------------------------------------------------------------


def _bar_days(dataset: Dataset, now: datetime, scale: SeedScale) -> list[datetime]:
    days = scale.days
    if scale.rows is not None:
        days = plan.days_for_rows(scale.rows, scale.symbols, len(plan.age_ranges(dataset.policy, now)))
    return plan.trading_days(dataset, now, days)


def _generate_bars(unit: Unit, day: datetime, now: datetime, scale: SeedScale) -> Iterator[pa.Table]:
    first = datetime.combine(day, plan.SESSION_BEGIN, UTC)
    minutes = min(plan.SESSION_MINUTES, (now - first) // timedelta(minutes=1) + 1)
    for symbols in _symbol_chunks(scale):
        yield _bars_table(symbols, first, minutes, scale.seed)


def _bars_table(symbols: list[str], first: datetime, minutes: int, seed_number: int) -> pa.Table:
    rng = _rng("bars", seed_number, first.date(), symbols[0])
    count = len(symbols) * minutes
    level = rng.integers(1_000, 40_000, size=(len(symbols), 1))
    steps = rng.integers(-12, 13, size=(len(symbols), minutes))
    close = np.maximum(level + np.cumsum(steps, axis=1), 100)
    opens = np.concatenate((np.broadcast_to(level, (len(symbols), 1)), close[:, :-1]), axis=1)
    high = np.maximum(opens, close) + rng.integers(0, 6, size=close.shape)
    low = np.minimum(opens, close) - rng.integers(0, 6, size=close.shape)
    volume = rng.integers(0, 2_000, size=close.shape) * 100
    return pa.table(
        {
            "symbol": _repeat_each(symbols, minutes),
            "market": _constant_array("US", count),
            "timeframe": _constant_array("1m", count),
            "ts": _timestamp_array(first, timedelta(minutes=1), minutes, len(symbols)),
            "open": _decimals(opens.ravel(), 2),
            "high": _decimals(high.ravel(), 2),
            "low": _decimals(low.ravel(), 2),
            "close": _decimals(close.ravel(), 2),
            "volume": pa.array(volume.ravel()),
            "amount": _decimals((volume * close).ravel(), 2),
            "source": _constant_array("seed", count),
        }
    )


# -- technical_indicators: hourly values of the same days -------------------------------------------------------


def _indicator_days(dataset: Dataset, now: datetime, scale: SeedScale) -> list[datetime]:
    return plan.trading_days(dataset, now, scale.days)


def _generate_indicators(unit: Unit, day: datetime, now: datetime, scale: SeedScale) -> Iterator[pa.Table]:
    first = datetime.combine(day, plan.SESSION_BEGIN, UTC)
    hours = min(HOURS, (now - first) // timedelta(hours=1) + 1)
    for symbols in _symbol_chunks(scale):
        rng = _rng("indicators", scale.seed, day.date(), symbols[0])
        count = len(symbols) * len(INDICATORS) * hours
        value = rng.normal(50, 15, size=count)
        value[:: 97 * hours] = np.nan  # an indicator whose window is not full yet
        series = [f"{symbol} {indicator}" for symbol in symbols for indicator in INDICATORS]
        yield pa.table(
            {
                "symbol": _repeat_each([s.split()[0] for s in series], hours),
                "indicator": _repeat_each([s.split()[1] for s in series], hours),
                "timeframe": _constant_array("1h", count),
                "ts": _timestamp_array(first, timedelta(hours=1), hours, len(series)),
                "value": pa.array(value),
                "params": _constant_array('{"source": "close", "adjusted": true}', count),
            }
        )


# -- financial_statements: one per symbol and quarter -----------------------------------------------------------


def _quarters(dataset: Dataset, now: datetime, scale: SeedScale) -> list[datetime]:
    return plan.report_dates(dataset, now)


def _generate_statements(unit: Unit, published: datetime, now: datetime, scale: SeedScale) -> Iterator[pa.Table]:
    quarter = (published - plan.PUBLICATION_DELAY).date()
    for symbols in _symbol_chunks(scale):
        rng = _rng("statements", scale.seed, quarter, symbols[0])
        count = len(symbols)
        revenue = rng.integers(10**10, 10**15, size=count)
        income = (revenue * rng.integers(-10, 30, size=count)) // 100
        assets = revenue * rng.integers(2, 9, size=count)
        yield pa.table(
            {
                "symbol": pa.array(symbols),
                "report_period": pa.array([quarter] * count, pa.date32()),
                "report_type": _constant_array("quarterly", count),
                "ts": pa.array([published] * count, pa.timestamp("us", "UTC")),
                "source": _constant_array("seed", count),
                "revenue": _decimals(revenue, 4),
                "net_income": _decimals(income, 4),
                "total_assets": _decimals(assets, 4),
                "total_equity": _decimals(assets // 3, 4),
                "currency": _constant_array("USD", count),
                "raw": _constant_array('{"audited": true}', count),
            }
        )


# -- user_activity, audit_log --------------------------------------------------------------------------------


def _sample_units(dataset: Dataset, now: datetime, scale: SeedScale) -> list[datetime]:
    return [begin for begin, _ in plan.sample_units(dataset, now, scale.days)]


def _generate_activity(unit: Unit, begin: datetime, now: datetime, scale: SeedScale) -> Iterator[pa.Table]:
    return users.activity(unit, now, scale.users, scale.seed)


def _generate_audit_log(unit: Unit, begin: datetime, now: datetime, scale: SeedScale) -> Iterator[pa.Table]:
    return users.audit_log(unit, now, scale.users, scale.seed)


RECIPES: dict[str, tuple[Callable[..., list[datetime]], Callable[..., Iterator[pa.Table]]]] = {
    "market_bars": (_bar_days, _generate_bars),
    "technical_indicators": (_indicator_days, _generate_indicators),
    "financial_statements": (_quarters, _generate_statements),
    "user_activity": (_sample_units, _generate_activity),
    "audit_log": (_sample_units, _generate_audit_log),
}
"""Maps each table to two functions: one chooses the dates of its sample data, and one generates a date's rows."""

SEEDABLE = (*RECIPES, *samples.SHAPES, *documents.FILES)
