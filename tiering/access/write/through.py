"""Write-through: write the database, then the cache, so that no read returns data older than an acknowledged write.

1. Put a write lock (a fence) on every cache key that the rows affect. Readers now query the database and do not fill
   the cache.
2. Commit to the database.
3. Remove the fences. If there was no concurrent writer, store the new row in the cache.
4. Acknowledge the write.

Step 3 is sent but not awaited, because the fences protect readers until it completes. That is safe only while the
fences cannot have been lost: within SAFE_SECONDS of step 1, on the same connections. A slower write waits for step 3.

If Redis is unreachable, the writer makes all clients bypass the cache (stores/cache/trust.py). Only the first write of
an outage waits a second for that. If the database times out, the outcome is unknown: the call raises TimedOut, and the
fences stay for as long as the write can still commit (unknown.py).
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

from tiering import errors
from tiering.access.codec import encode_row
from tiering.access.directory import DatasetDirectory, TableShape, missing_key_error
from tiering.access.invalidation import Row, affected_keys, row_key
from tiering.access.metrics import ClientMetrics
from tiering.access.plan.keys import SENTIMENT, SUMMARY, VERSION, Key
from tiering.access.read.by_key import KeyReader
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.entries import FENCE_SECONDS, VALUE, new_token, pack_header
from tiering.access.stores.cache.trust import CacheTrust
from tiering.access.stores.mongo import AsyncMongoDatabase, pack_documents
from tiering.access.stores.postgres import AsyncConnection, AsyncPostgres, quote_name
from tiering.access.write.forgetting import CacheInvalidator
from tiering.access.write.replaced import ReplacedDocuments
from tiering.access.write.rows import distinct_keys, group_by_columns
from tiering.access.write.unknown import UnknownWrites
from tiering.model import Dataset
from tiering.stores.postgres.copy_text import require_unambiguous
from tiering.stores.postgres.time_settings import SET_DATABASE_TIMES

STATEMENT_SECONDS = 4.0
"""The server-side statement timeout of a write."""

SAFE_SECONDS = 0.025
"""A write that takes at most this long need not wait for Redis to remove its markers (fences) on cache keys.

This is too short for a Redis server to die, be restarted or replaced, and let a reader fill a key.
"""

DISTRUST_SECONDS = 7.0
FENCED_MAX = 1000
"""The most cache keys that one `real_time` write may affect. Larger writes should use `analytical` mode."""

_AGGREGATES = (SUMMARY, SENTIMENT, VERSION)
"""The kinds of keys that do not count towards FENCED_MAX. A row has at most five."""

Replacement = tuple[str, Callable[[bytes], bytes] | None, int]
"""What replaces a cache key's write marker: the key, a builder of its new value or None, and the TTL in ms."""


@dataclass(frozen=True, slots=True)
class Written:
    """The result of `Access.write`.

    Attributes:
        is_durable: Whether the rows are in the database. It is False if they are only in the local journal so far
            (`analytical` mode).
        is_cached: Whether the cache was updated. It is False if the cache was bypassed.
    """

    row_count: int
    is_durable: bool = True
    is_cached: bool = True


class WriteThrough:
    """Implements `real_time` writes, which update the database and then the cache. Bound to one event loop."""

    def __init__(
        self,
        cache: CacheClient,
        trust: CacheTrust,
        directory: DatasetDirectory,
        reading: KeyReader,
        hot: AsyncPostgres,
        documents: AsyncMongoDatabase,
        replaced: ReplacedDocuments,
        metrics: ClientMetrics,
    ) -> None:
        self._cache = cache
        self._trust = trust
        self._directory = directory
        self._reading = reading
        self._hot = hot
        self._documents = documents
        self._replaced = replaced
        self._metrics = metrics
        self._invalidator = CacheInvalidator(cache, trust, metrics)
        self.unknown = UnknownWrites(hot)
        self._statements: dict[tuple[str, tuple[str, ...], bool], tuple[TableShape | None, str]] = {}

    async def write(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> Written:
        """Upsert rows into the database and update the cache. If the database rejects one row, none is written.

        Raises:
            TimedOut: There was no reply within `seconds`. The outcome is unknown, and retrying is safe.
            StoreUnavailable: The hot database is down, or both Redis and the database with Tiering's metadata are.
                Nothing was written, unless the outage began during the call.
        """
        shape = await self._directory.shape_for_write(dataset, chain.from_iterable(rows), seconds)
        try:
            return await self._write(dataset, shape, rows, seconds)
        except errors.PermanentError:
            # Nothing was written. The statement may have been built for columns that a migration has changed since.
            if shape is None or (new_shape := await self._directory.reload_if_changed(dataset, shape, seconds)) is None:
                raise
        return await self._write(dataset, new_shape, rows, seconds)

    async def _write(self, dataset: Dataset, shape: TableShape | None, rows: Sequence[Row], seconds: float) -> Written:
        key = shape.key if shape is not None else ("_id",)
        for row in rows:
            if missing := [name for name in key if row.get(name) is None]:
                raise missing_key_error(dataset, missing)
            for name, pg_type in shape.columns if shape else ():
                require_unambiguous(row.get(name), name, pg_type)
        await self._directory.require_complete_rows(dataset, rows, seconds)
        if shape is not None:  # that check may have found a dropped column
            shape = await self._directory.shape(dataset, seconds)
            row_keys = list(filter(None, map(shape.row_keys.written_key, rows)))
        else:
            row_keys = [row_key(dataset.name, key, row) for row in rows]

        other_keys = dict.fromkeys(k for row in rows for k in affected_keys(dataset, row))
        if len(row_keys) + sum(k.kind not in _AGGREGATES for k in other_keys) > FENCED_MAX:
            hint = "Write smaller batches, or use mode='analytical'."
            raise errors.PermanentError(
                "write", dataset.name, f"the write affects more than {FENCED_MAX} keys in the cache at once", hint
            )
        if shape is None:
            other_keys |= dict.fromkeys(await self._replaced.keys_of(dataset, rows, seconds))

        token = new_token()
        epoch = self._trust.epoch
        began = time.monotonic()
        # The statement may wait the whole budget for a connection, and only then run.
        fence_seconds = max(FENCE_SECONDS, seconds + STATEMENT_SECONDS + 1)
        fence = partial(self._fence, [k.text for k in (*row_keys, *other_keys)], token)
        is_fenced = await fence(fence_seconds)

        backend_pids: list[int] = []
        try:
            stored_rows = await self._store(dataset, shape, rows, seconds, backend_pids.append)
        except errors.StoreUnavailable, asyncio.CancelledError:
            if shape is None or backend_pids:  # otherwise no statement was sent
                self.unknown.watch(fence, backend_pids[0] if backend_pids else None)
            raise
        except errors.TieringError:
            if is_fenced:  # the database rejected the rows, so nothing was written
                fenced_keys = dict.fromkeys((*row_keys, *other_keys))
                await self._unfence([self._replacement(cache_key, None, epoch) for cache_key in fenced_keys], token)
            raise

        values: dict[Key, Row | None] = dict.fromkeys((*other_keys, *row_keys))
        if shape is not None:
            await self._invalidator.forget(_place_rows(shape, stored_rows, values))
        if is_fenced:
            replacements = [self._replacement(cache_key, row, epoch) for cache_key, row in values.items()]
            if time.monotonic() - began > SAFE_SECONDS or not self._cache.unfence_soon(token, replacements, began):
                is_fenced = await self._unfence(replacements, token)
        else:
            await self._trust.distrust(0.0)  # if the write outlasted the bypass, the old values may be cached again
        self._metrics.writes.labels(dataset.name, "real_time").inc(len(rows))
        return Written(len(rows), is_cached=is_fenced)

    async def _fence(self, texts: Iterable[str], token: bytes, seconds: float) -> bool:
        """Mark the cache keys as being written. If that fails, make all clients bypass the cache; return False.

        Redis is tried again before each renewal of the bypass, or steady writes would never let the bypass end.
        """
        if not self._trust.is_bypassed(time.monotonic(), DISTRUST_SECONDS):
            try:
                await self._cache.fence(texts, token, int(1000 * seconds))
                return True
            except errors.StoreUnavailable:
                pass
        self._metrics.bypassed.inc()
        await self._trust.distrust(DISTRUST_SECONDS)
        return False

    async def _unfence(self, replacements: Sequence[Replacement], token: bytes) -> bool:
        """Remove the write's markers from its cache keys. If that fails, make all clients bypass the cache.

        A marker may have been lost with its server in that case. Return whether the markers were removed.
        """
        try:
            await self._cache.unfence(token, replacements)
        except errors.StoreUnavailable:
            self._metrics.bypassed.inc()
            await self._trust.distrust(DISTRUST_SECONDS)
            return False
        return True

    def _replacement(self, key: Key, row: Row | None, epoch: int) -> Replacement:
        """Build the cache entry that replaces a key's write marker (fence) after the write.

        The row is not cached if another writer may have bypassed the cache in the meantime.
        """
        if row is None or (payload := encode_row(row)) is None:
            return key.text, None, 1
        seconds = self._reading.lifetime(key)
        until = time.time() + seconds

        def content(stamp: bytes) -> bytes:
            # A value stored while other writers bypass the cache would become valid again afterwards.
            is_alone = self._trust.epoch == epoch and self._trust.allows(time.monotonic())
            return pack_header(VALUE, stamp, until) + payload if stamp and is_alone else b""

        return key.text, content, int(seconds * 1000)

    # -- the database --------------------------------------------------------------------------------------

    async def _store(
        self,
        dataset: Dataset,
        shape: TableShape | None,
        rows: Sequence[Row],
        seconds: float,
        note_backend: Callable[[int], None],
    ) -> list[Row]:
        """Upsert documents or rows. Return the rows as stored, except for those that a trigger suppressed."""
        if shape is None:
            pack_documents(rows)  # so that none is written if one cannot be encoded
            await self._replaced.announce(dataset, rows, seconds)
            await self._documents.put(dataset.hot_collection, rows, seconds=seconds, may_exist=True)
            return []
        groups = [rows] if len(rows) == 1 else group_by_columns(dataset, shape, rows)
        statements = [statement for group in groups for statement in self._build_upserts(dataset.name, shape, group)]

        async def write(connection: AsyncConnection) -> list[Any]:
            note_backend(connection.get_server_pid())
            async with connection.transaction() if len(statements) > 1 else nullcontext():
                return [row for statement in statements for row in await connection.fetch(*statement)]

        return list(map(dict, await self._hot.run(write, seconds, "write", dataset.name)))

    def _build_upserts(self, dataset: str, shape: TableShape, rows: Sequence[Row]) -> list[tuple[Any, ...]]:
        """Build the statements, with their parameters, for rows that name the same columns."""
        columns = tuple(rows[0])
        if len(rows) == 1 or _has_arrays(shape, rows) or not (keys := distinct_keys(shape, rows)):
            statement = self._statement(dataset, shape, columns, True)
            return [(statement, *map(row.get, columns)) for row in rows]
        last_rows = dict(zip(keys, rows, strict=True)).values()  # an upsert cannot hit a key twice
        arrays = []
        for name in columns:
            arrays.append([row[name] for row in last_rows])
        return [(self._statement(dataset, shape, columns, False), *arrays)]

    def _statement(self, dataset: str, shape: TableShape, columns: tuple[str, ...], is_one: bool) -> str:
        built_for, statement = self._statements.get((dataset, columns, is_one), (None, ""))
        if built_for is not shape:
            statement = upsert_statement(self._directory.dataset(dataset).hot_table, shape, columns, is_one)
            self._statements[dataset, columns, is_one] = shape, statement
        return statement


def _place_rows(shape: TableShape, stored_rows: Sequence[Row], values: dict[Key, Row | None]) -> list[str]:
    """Assign each stored row to its cache key in `values`, and return the keys that `values` lacks.

    Those keys were not marked before the write, for example because a trigger changed the row's primary key.
    """
    unfenced = []
    for row in stored_rows:
        exact_key = shape.row_keys.exact_key(row)
        if key := exact_key or shape.row_keys.written_key(row):
            if key in values:
                values[key] = row if exact_key else None
            else:
                unfenced.append(key.text)
    return unfenced


def upsert_statement(table: str, shape: TableShape, columns: Sequence[str], is_one: bool) -> str:
    """Build an upsert by primary key that returns the stored rows."""
    names = ", ".join(map(quote_name, columns))
    parameters = [f"${place}::{_widest_type(shape.type_of(name))}" for place, name in enumerate(columns, 1)]
    if is_one:
        source = f"SELECT {', '.join(parameters)}"
    else:
        source = f"SELECT * FROM unnest({', '.join(f'{parameter}[]' for parameter in parameters)})"
    # DO NOTHING would not return the existing row, so a row with only key columns assigns one to itself.
    updated_columns = [name for name in columns if name not in shape.key] or list(shape.key[:1])
    assignments = ", ".join(f"{quote_name(name)} = EXCLUDED.{quote_name(name)}" for name in updated_columns)
    conflict = ", ".join(map(quote_name, shape.key))
    quoted_table = quote_name(*table.split("."))
    # The table's constraints and defaults need the database's time zone. Setting it here saves a round trip.
    sets_times = f"(SELECT ROW({SET_DATABASE_TIMES})::text) IS NOT NULL"
    return (
        f"INSERT INTO {quoted_table} ({names}) {source} WHERE {sets_times} "
        f"ON CONFLICT ({conflict}) DO UPDATE SET {assignments} RETURNING *"
    )


def _has_arrays(shape: TableShape, rows: Sequence[Row]) -> bool:
    """Return whether rows have arrays or JSON lists, which `unnest` would take for a further dimension."""
    in_column = any(shape.type_of(name).endswith("[]") for name in rows[0])
    return in_column or any(isinstance(value, list | tuple) for row in rows for value in row.values())


def _widest_type(pg_type: str) -> str:
    """Return the widest related type, so that the column enforces its limits instead of the parameter's cast.

    A cast would truncate a string in silence, or round a number for a column that has been widened since.
    """
    if pg_type in ("smallint", "integer", "real"):
        return "double precision" if pg_type == "real" else "bigint"
    pg_type = re.sub(r"^numeric\(.*\)", "numeric", pg_type)
    pg_type = re.sub(r"^character( varying)?\(\d+\)", "character varying", pg_type)
    return re.sub(r"^bit( varying)?\(\d+\)", "bit varying", pg_type)
