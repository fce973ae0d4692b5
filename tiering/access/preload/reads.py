"""Move the log of cache reads from its Redis stream into Parquet files on S3, and load it back by day.

Each file is named after its first log entry and is never overwritten, so repeated or concurrent runs do not store an
entry twice. The cleanup job deletes old files. The log contains no user IDs (stores/redis/reads.py).
"""

from __future__ import annotations

import hashlib
import io
import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from tiering import errors
from tiering.access.plan.calendars import ZONES
from tiering.access.preload.keys import day_before, habit_of, trading_hours_for
from tiering.access.preload.plan.habits import SLOT_SECONDS, DayReads, Ints
from tiering.model.parquet_page import DATA_PAGE_VERSION
from tiering.stores.arrow.pages import check_pages, open_parquet
from tiering.stores.limits import fetch_bytes, over_limit_error
from tiering.stores.opening import Stores
from tiering.stores.redis import reads

log = logging.getLogger(__name__)

PREFIX = reads.LOG_PREFIX
LOG_BYTES_MAX = 64 << 20
ROWS_MAX = 8_000_000
"""The maximum number of rows in one file of the read log; LOG_BYTES_MAX limits its size.

A file holds up to 1,000 stream entries of typically 3 kB.
"""
_LAST = b"last entry"


@dataclass(frozen=True, slots=True)
class DayOfReads:
    """The reads of one exchange day, as columns of equal length in time order. `key` indexes `keys`."""

    day: date
    seconds: Ints
    keys: Sequence[str]
    key: Ints
    reader: Ints


def collect_reads(stores: Stores) -> int:
    """Move the logged cache reads from the Redis stream to S3, and return the number of stream entries.

    Raises:
        StoreUnavailable: Redis or S3 does not respond. Nothing is lost, and the next run resumes.
    """
    count = 0
    while entries := reads.pending_entries(stores.heat):
        minutes = []
        for entry, packed in entries:
            try:
                minutes.append(reads.decode_entry(entry, packed))
            except errors.CorruptCopy as exc:
                log.warning("skipped an entry of the read log: %s", exc)
        last = _store_entries(stores, entries[0][0], entries[-1][0], minutes)
        reads.trim_stream(stores.heat, last)
        count += len(minutes)
    return count


def _store_entries(stores: Stores, first: str, last: str, minutes: Iterable[reads.MinuteOfReads]) -> str:
    """Write stream entries to one Parquet object, and return the ID of the last entry stored in it.

    If another run has already written the object, return the last ID in that existing object.
    """
    milliseconds, _, number = first.partition("-")
    key = f"{PREFIX}{int(milliseconds):015d}-{int(number):06d}.parquet"
    file = io.BytesIO()
    table = _to_table(minutes).replace_schema_metadata({_LAST: last.encode()})
    pq.write_table(table, file, compression="zstd", data_page_version=DATA_PAGE_VERSION)
    data = file.getvalue()
    try:
        stores.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
    except errors.AlreadyExists:
        return str((_read_log_object(stores, key).schema.metadata or {})[_LAST].decode())
    return last


def _to_table(minutes: Iterable[reads.MinuteOfReads]) -> pa.Table:
    rows = [
        (minute.at, key, reader, count)
        for minute in minutes
        for key, reader, count in zip(minute.keys, minute.readers, minute.counts, strict=True)
    ]
    at, keys, readers, counts = zip(*rows, strict=True) if rows else ((), (), (), ())
    columns = {
        "at": pa.array(at, pa.int64()),
        "key": pa.array(keys, pa.string()).dictionary_encode(),
        "reader": pa.array(readers, pa.int64()),
        "reads": pa.array(counts, pa.int32()),
    }
    return pa.table(columns)


def _read_log_object(stores: Stores, key: str) -> pa.Table:
    return parse_log(fetch_bytes(stores.objects, key, LOG_BYTES_MAX), stores.location(key))


def parse_log(data: bytes, subject: str) -> pa.Table:
    """Parse a read log object. Raises CorruptCopy if it is malformed or has more than ROWS_MAX rows."""
    file = io.BytesIO(data)
    try:
        with open_parquet(file) as parquet:
            if parquet.metadata.num_rows > ROWS_MAX:
                raise over_limit_error("read", subject, "rows", parquet.metadata.num_rows, ROWS_MAX)
            check_pages(file, parquet.metadata, subject)
            table = parquet.read(use_threads=False)
    except (pa.ArrowException, OSError) as exc:
        raise errors.CorruptCopy(
            "read",
            subject,
            str(exc),
            "This log of cache reads is damaged. It is used only to predict which keys to preload.",
        ) from exc
    if table.schema.names != ["at", "key", "reader", "reads"] or table.column("key").null_count:
        raise errors.CorruptCopy(
            "read",
            subject,
            f"the file is not a read log (Tiering's log of cache reads): its columns are {table.schema.names}",
            "Check that no other program writes to this location.",
        )
    return table


def load(stores: Stores, market: str, since: datetime) -> list[DayOfReads]:
    """Load the log from `since` onwards, by exchange day. Days without reads are omitted."""
    # The last object that starts before `since` may contain later entries, so include it.
    object_keys = [stat.key for stat in stores.objects.list(PREFIX)]
    begins = [int(key.removeprefix(PREFIX).partition("-")[0]) for key in object_keys]
    first = max(0, int(np.searchsorted(begins, since.timestamp() * 1000)) - 1)
    tables = [_read_log_object(stores, key) for key in object_keys[first:]]
    if not tables:
        return []
    table = pa.concat_tables(tables).unify_dictionaries().combine_chunks()
    at = table["at"].to_numpy()
    order = np.argsort(at, kind="stable")
    order = order[at[order] >= since.timestamp()]
    if not len(order):
        return []
    column = table["key"].combine_chunks()
    keys = column.dictionary.to_pylist()
    key = column.indices.to_numpy()[order].astype(np.int64)
    return list(_split_by_day(market, at[order], keys, key, table["reader"].to_numpy()[order]))


def _split_by_day(market: str, at: Ints, keys: Sequence[str], key: Ints, reader: Ints) -> Iterable[DayOfReads]:
    day = datetime.fromtimestamp(int(at[0]), UTC).astimezone(ZONES[market]).date()
    begin = 0
    while begin < len(at):
        midnight = datetime.combine(day, time(), ZONES[market]).timestamp()
        day += timedelta(days=1)
        end = int(np.searchsorted(at, datetime.combine(day, time(), ZONES[market]).timestamp()))
        if end > begin:
            part = slice(begin, end)
            yield DayOfReads(
                day - timedelta(days=1), (at[part] - midnight).astype(np.int64), keys, key[part], reader[part]
            )
        begin = end


# -- habits ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HabitIndex:
    """Assigns array indexes to habits (date-independent cache keys) and readers. Reader 0 means any other reader."""

    habits: tuple[str, ...]
    readers: tuple[int, ...]


def make_index(market: str, days: Sequence[DayOfReads], habits_max: int, readers_max: int) -> HabitIndex:
    """Build an index of the most frequently read habits and the most active readers."""
    habits: Counter[str] = Counter()
    readers: Counter[int] = Counter()
    for day in days:
        for name, count in zip(_habit_names(market, day), np.bincount(day.key, minlength=len(day.keys)), strict=True):
            if name is not None and count:
                habits[name] += int(count)
        readers.update(dict(zip(*(part.tolist() for part in np.unique(day.reader, return_counts=True)), strict=True)))
    del readers[0]
    top_habits = tuple(sorted(name for name, _ in habits.most_common(habits_max)))
    return HabitIndex(top_habits, (0, *(reader for reader, _ in readers.most_common(readers_max - 1))))


def _habit_names(market: str, day: DayOfReads) -> list[str | None]:
    """Return the date-independent name of each cache key in a day's reads, or None if it has no such name."""
    previous_day = day_before(trading_hours_for(market, day.day), day.day)
    return [habit_of(text, day.day, previous_day) for text in day.keys]


def index_reads(market: str, day: DayOfReads, index: HabitIndex) -> DayReads:
    """Convert a day's reads into habit and reader numbers. Keys that are not in the index are dropped."""
    habits: Mapping[str | None, int] = {name: number for number, name in enumerate(index.habits)}
    readers = {reader: number for number, reader in enumerate(index.readers)}
    key = np.array([habits.get(name, -1) for name in _habit_names(market, day)], np.int64)[day.key]
    distinct, positions = np.unique(day.reader, return_inverse=True)
    reader = np.array([readers.get(identity, 0) for identity in distinct.tolist()], np.int64)[positions]
    is_indexed = key >= 0
    is_open = trading_hours_for(market, day.day).may_trade(day.day)
    return DayReads(day.day, is_open, (day.seconds // SLOT_SECONDS)[is_indexed], key[is_indexed], reader[is_indexed])
