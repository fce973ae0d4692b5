"""Write old rows directly to Parquet files on S3, and invalidate their cache keys.

lifecycle/maintenance/backfill.py does the writing.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.blocking import StoreThreads
from tiering.access.directory import DatasetDirectory, TableShape, missing_key_error
from tiering.access.invalidation import affected_key_texts
from tiering.access.metrics import ClientMetrics
from tiering.access.write.forgetting import CacheInvalidator
from tiering.model import Dataset
from tiering.stores.postgres.copy_text import encode_rows

if TYPE_CHECKING:
    from tiering.lifecycle import maintenance
else:
    maintenance = extras.LIFECYCLE.module("tiering.lifecycle.maintenance", "backfill_rows")


log = logging.getLogger(__name__)

PART_ROWS = 10_000
"""How many rows are encoded at a time."""

Row = Mapping[str, Any]


class ArchivalWriter:
    """Implements `archival` writes, which store old rows directly in the cold tier. Bound to one event loop."""

    def __init__(
        self, blocking: StoreThreads, directory: DatasetDirectory, cache: CacheInvalidator, metrics: ClientMetrics
    ) -> None:
        self._blocking = blocking
        self._directory = directory
        self._cache = cache
        self._metrics = metrics

    async def write(self, dataset: Dataset, rows: Sequence[Row], seconds: float) -> int:
        """Write rows, and return once they are committed to Parquet files on S3.

        Raises:
            TimedOut: The write was not done within `seconds`. It continues, and repeating the call reports its outcome.
            PermanentError, InDeepArchive, VerificationError: As for `backfill_rows`.
        """
        extras.LIFECYCLE.require("write", dataset.name)
        shape = await self._directory.shape(dataset, seconds)
        columns = tuple(dict.fromkeys(name for row in rows for name in row))
        if not set(columns) <= set(shape.names):
            self._directory.forget_shape(dataset.name)  # there may be a new column
            shape = await self._directory.shape(dataset, seconds)
        await self._directory.require_complete_rows(dataset, rows, seconds)
        if missing := [name for name in shape.key if name not in columns]:
            raise missing_key_error(dataset, missing)

        # The shield lets the task outlive a timeout: its thread cannot be stopped, and the cache must still be
        # invalidated when the rows arrive.
        task = asyncio.ensure_future(self._write_and_invalidate(dataset, shape, columns, rows))
        try:
            async with asyncio.timeout(seconds):
                await asyncio.shield(task)
        except TimeoutError:
            task.add_done_callback(_log_late_failure)
            hint = "The write continues in the background. To get its outcome, repeat the call. Repeating it is safe."
            raise errors.TimedOut(
                "write",
                dataset.name,
                f"the rows were not in the lake within {seconds:g} s (an archival write waits until its rows "
                "are stored on S3)",
                hint,
            ) from None
        self._metrics.writes.labels(dataset.name, "archival").inc(len(rows))
        return len(rows)

    async def _write_and_invalidate(
        self, dataset: Dataset, shape: TableShape, columns: Sequence[str], rows: Sequence[Row]
    ) -> None:
        """Write rows to Parquet files on S3, and invalidate their cache keys.

        The keys are invalidated even after a failure, because the rows can be visible to readers before they reach S3.
        """
        names = tuple(columns)
        owner = f"access on {socket.gethostname()}"
        try:
            await self._blocking.write(
                lambda stores: maintenance.backfill_rows(
                    stores, dataset, names, _copy_lines(shape, names, rows), datetime.now(UTC), owner
                )
            )
        finally:
            self._directory.invalidate_locations()  # the next read may come before the ledger's notification
            for lines in _copy_lines(shape, names, rows):
                await self._cache.forget(affected_key_texts(dataset, shape.row_keys, names, lines))


def _copy_lines(shape: TableShape, columns: Sequence[str], rows: Sequence[Row]) -> Iterator[bytes]:
    types = list(map(shape.type_of, columns))
    for begin in range(0, len(rows), PART_ROWS):
        yield encode_rows([tuple(map(row.get, columns)) for row in rows[begin : begin + PART_ROWS]], types, columns)


def _log_late_failure(task: asyncio.Future[Any]) -> None:
    if not task.cancelled() and (problem := task.exception()):
        log.warning("an archival write failed after its caller had timed out: %s", problem)
