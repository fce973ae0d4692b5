"""Delete rows from all storage tiers for the application client. This implements `Access.delete`.

A read finds the keys of the matching rows. The package `tiering.corrections` then deletes the rows, in a thread.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.blocking import StoreThreads
from tiering.access.directory import DatasetDirectory
from tiering.access.read.ranges import make_range
from tiering.access.read.reader import RangeReader
from tiering.corrections.plan import Deleted, SelectedKeys, Span, table_time
from tiering.model import Dataset, Form
from tiering.model.document_time import instant_of
from tiering.model.table_time import on_clock, time_of
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.postgres.copy_text import encode_rows

if TYPE_CHECKING:
    from tiering import corrections
    from tiering.corrections import api
    from tiering.stores.opening import Stores
else:
    api = extras.LIFECYCLE.module("tiering.corrections.api")
    corrections = extras.LIFECYCLE.module("tiering.corrections", "raw_id")


log = logging.getLogger(__name__)


class Deleter:
    """Deletes rows from all tiers on behalf of the access client. Bound to one event loop."""

    def __init__(
        self,
        blocking: StoreThreads,
        directory: DatasetDirectory,
        reader: RangeReader,
        flush: Callable[[float], Awaitable[bool]],
    ) -> None:
        self._blocking = blocking
        self._directory = directory
        self._reader = reader
        self._flush = flush

    async def delete(
        self,
        name: str,
        bounds: tuple[datetime | None, datetime | None],
        where: Mapping[str, Any] | None,
        dry_run: bool,
        reason: str,
        seconds: float,
    ) -> Deleted:
        """Delete the rows that `read` returns for these arguments. The errors are those of `Access.delete`."""
        extras.LIFECYCLE.require("delete from", name)
        self._blocking.require_stores()
        dataset = self._directory.dataset(name)
        loop = asyncio.get_running_loop()
        api.require_deletable(dataset)
        if dataset.children:
            hint = f"Use `tiering delete {name} --where CONDITION`, which also deletes the child rows."
            raise errors.BadArgument(
                "delete from", name, "the dataset has child tables, which the client cannot delete from", hint
            )
        if not where and bounds == (None, None):
            raise errors.BadArgument(
                "delete from",
                name,
                "no rows were chosen, because the call has neither a time range nor a condition",
                "Pass a time range, `where`, or both.",
            )
        begin = on_clock(dataset, bounds[0] or EARLIEST)
        end = on_clock(dataset, bounds[1] or LATEST)
        if begin.utcoffset() is None or end.utcoffset() is None:
            hint = "Use datetime(…, tzinfo=UTC)."
            raise errors.PermanentError("delete from", name, "begin and end need a time zone", hint)
        if not await self._flush(seconds):
            raise errors.TimedOut(
                "delete from",
                name,
                "earlier analytical writes are still buffered, and must reach the database before the delete",
                "The client buffers writes with mode='analytical'. Check that the database is up, and repeat the "
                "delete in a few seconds.",
            )

        def find(span: Span | None) -> SelectedKeys:
            first, last = (max(begin, span[0]), min(end, span[1])) if span else (begin, end)
            return asyncio.run_coroutine_threadsafe(
                self._find_keys(dataset, first, last, where, seconds), loop
            ).result()

        def run_delete(stores: Stores) -> Deleted:
            selection = api.select_rows(stores, dataset, find, (begin, end))
            now = datetime.now(UTC)
            if dry_run:
                api.require_unprotected(stores, selection, now)
                return selection.summary()
            selection = replace(selection, identity=repr((begin.isoformat(), end.isoformat(), where)))
            return api.delete(stores, selection, now, f"access on {socket.gethostname()}", reason)

        task = asyncio.ensure_future(self._blocking.write(run_delete))
        if not (await asyncio.wait([task], timeout=seconds))[0]:
            task.add_done_callback(_log_late_failure)
            hint = "The delete continues. Repeat the call to wait for it and to delete what is left."
            raise errors.TimedOut("delete from", name, f"the delete was not done within {seconds:g} s", hint)
        return task.result()

    async def _find_keys(
        self, dataset: Dataset, begin: datetime, end: datetime, where: Mapping[str, Any] | None, seconds: float
    ) -> SelectedKeys:
        """Read the keys and timestamps of the rows to delete.

        The returned iterator encodes the keys lazily, so that this work happens outside the event loop.
        """
        time = dataset.time_column
        is_documents = dataset.form is Form.DOCUMENTS
        key = ("_id", time) if is_documents else dataset.key
        request = make_range(dataset.name, begin, end, where, (*key, time), newest_first=False, limit=0)
        rows = await self._reader.read(replace(request, is_for_delete=True), budget=seconds)
        if is_documents:
            return ((corrections.raw_id(row["_id"]), instant_of(dataset, row[time])) for row in rows)
        if dataset.time_format.is_key and (begin, end) != (EARLIEST, LATEST):
            # An undated key can sort into the range, but that says nothing about its row's age.
            rows = [row for row in rows if time_of(dataset, row[time])]
        types = list(map((await self._directory.shape(dataset, seconds)).type_of, key))
        return _encode_keys(rows, key, types, dataset)


def _encode_keys(
    rows: Sequence[Mapping[str, Any]], key: Sequence[str], types: Sequence[str], dataset: Dataset
) -> SelectedKeys:
    key_values = []
    for row in rows:
        key_values.append([row[name] for name in key])
    lines = encode_rows(key_values, types, key).split(b"\n") if rows else []
    yield from zip(lines, (table_time(time_of(dataset, row[dataset.time_column])) for row in rows), strict=False)


def _log_late_failure(task: asyncio.Future[Deleted]) -> None:
    if not task.cancelled() and (problem := task.exception()):
        log.warning("a delete failed after its caller had timed out: %s", problem)
