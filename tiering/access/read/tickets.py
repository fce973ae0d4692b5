"""Run reads of the cold tier in the background. The caller gets a ticket, a handle for the pending result.

A caller can await the ticket, register a callback, or subscribe to its Redis channel. The ticket's status, and a result
of up to ANSWER_BYTES, stay in the cache for an hour, so other processes can fetch them by ticket ID. For rows in S3
Glacier Deep Archive, a restore is requested, and the ticket reports the expected time and keeps retrying.

Identical queries share a ticket only until its read begins, because that read can miss a later write. They run one at a
time, so all callers that arrive during one read share the next.

The reading itself is implemented in cold.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from tiering import errors
from tiering.access import extras
from tiering.access.codec import decode, encode
from tiering.access.read.cold import ColdReader
from tiering.access.read.ranges import RangeQuery
from tiering.access.read.results import ResultForm
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.entries import VALUE, pack_header

if TYPE_CHECKING:
    import pyarrow as pa

    from tiering.access.read import arrow_results
else:
    arrow_results = extras.ARROW.module("tiering.access.read.arrow_results")


KEPT_SECONDS = 3600
ANSWER_BYTES = 8 << 20
RETRY_SECONDS_MAX = 300.0


class TicketState(StrEnum):
    """The progress of a background read. ARCHIVED means that it waits for a restore from deep archive."""

    WORKING = "working"
    READY = "ready"
    ARCHIVED = "archived"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class TicketStatus:
    """The status of a background read that `Access.fetch` has started.

    Attributes:
        ready_about: When the restore from deep archive is expected to finish, if the state is ARCHIVED and that is
            known.
        row_count: The number of rows in the result, if the state is READY.
        problem: The error message, if the state is FAILED.
    """

    state: TicketState
    ready_about: datetime | None = None
    row_count: int = 0
    problem: str = ""


class Ticket:
    """A handle for the pending result of a read that runs in the background. Created by `Access.fetch`."""

    def __init__(self, number: str, cold: ColdReader) -> None:
        self.id = number
        self._cold = cold
        self.channel = f"tiering:ticket:{number}"
        self.status = TicketStatus(TicketState.WORKING)
        self._done: asyncio.Future[pa.Table] = asyncio.get_running_loop().create_future()
        self._archived: asyncio.Event = asyncio.Event()
        self._callbacks: list[Callable[[Ticket], None]] = []

    def __repr__(self) -> str:
        return f"Ticket({self.id}, {self.status.state})"

    def on_ready(self, callback: Callable[[Ticket], None]) -> None:
        """Call `callback` when the read succeeds or fails, or immediately if it already has."""
        if self._done.done():
            callback(self)
        else:
            self._callbacks.append(callback)

    async def result(self, seconds: float = 30.0, form: ResultForm = "arrow") -> Any:
        """Wait for the result, and return it as `Access.read` does.

        Raises:
            TimedOut: The result is not ready within `seconds`. The ticket stays valid.
            InDeepArchive: Some rows must first be restored from S3 Glacier Deep Archive. The error has the expected
                time, and the ticket stays valid.
            TieringError: The read failed.
        """
        return await self._cold.convert_result(await self.stored(seconds), form)

    async def stored(self, seconds: float) -> pa.Table:
        """Wait like `result`, but return the unconverted Arrow table from `ColdReader.read`."""
        waiters = {asyncio.ensure_future(asyncio.shield(self._done)), asyncio.ensure_future(self._archived.wait())}
        try:
            await asyncio.wait(waiters, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()
        if self._done.done():
            return self._done.result()
        if self.status.state is TicketState.ARCHIVED:
            raise errors.InDeepArchive(
                "read", self.id, "rows must be restored from deep archive",
                "The restore was requested, and takes hours. Keep the ticket that the read returned, and use "
                "it to fetch the rows later.",
                is_requested=True, ready_about=self.status.ready_about,
            )  # fmt: skip
        raise errors.TimedOut(
            "read",
            self.id,
            f"there was no response within {seconds:g} s",
            "The read continues in the background. To get the rows, wait again for its ticket (the handle that the "
            "read returned).",
        )

    def note(self, status: TicketStatus, answer: pa.Table | None = None, error: Exception | None = None) -> None:
        """Set the status, and resolve the ticket if there is a result or an error."""
        self.status = status
        if status.state is TicketState.ARCHIVED:
            self._archived.set()
        if self._done.done():
            return
        if answer is not None:
            self._done.set_result(answer)
        elif error is not None:
            self._done.set_exception(error)
            self._done.exception()  # mark it as retrieved: there may be no waiter
        else:
            return
        for callback in self._callbacks:
            callback(self)


class TicketedReads:
    """Runs cold reads in the background and tracks each with a Ticket. Bound to one event loop.

    `flush` waits until the client's buffered writes to a dataset can be read.
    """

    def __init__(self, cold: ColdReader, cache: CacheClient, flush: Callable[[str], Awaitable[None]]) -> None:
        self._cold = cold
        self._cache = cache
        self._flush = flush
        self._joinable: dict[str, Ticket] = {}
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._tasks: dict[asyncio.Task[None], Ticket] = {}

    def fetch(self, request: RangeQuery) -> Ticket:
        """Start reading a range from all tiers, or return the ticket of an identical read that has not begun."""
        extras.COLD.require("read", request.dataset)
        ticket = self._joinable.get(request.digest)
        if ticket is None:
            ticket = self._joinable[request.digest] = Ticket(secrets.token_hex(8), self._cold)
            task = asyncio.get_running_loop().create_task(self._resolve_ticket(ticket, request))
            self._tasks[task] = ticket
            task.add_done_callback(self._tasks.pop)
        return ticket

    async def _read(self, ticket: Ticket, request: RangeQuery) -> pa.Table:
        """Read a range after any identical read has ended, and repeat that until it is restored from deep archive."""
        while True:
            try:
                async with self._turns.setdefault(request.digest, asyncio.Lock()):
                    self._stop_sharing(ticket, request)
                    await self._flush(request.dataset)
                    return await self._cold.read(request)
            except errors.InDeepArchive as exc:
                self._joinable.setdefault(request.digest, ticket)  # it will read again
                status = TicketStatus(TicketState.ARCHIVED, exc.ready_about)
                ticket.note(status)
                await self._publish(ticket, status)
                wait_seconds = (exc.ready_about - datetime.now(UTC)).total_seconds() if exc.ready_about else 60.0
                await asyncio.sleep(min(max(wait_seconds, 1.0), RETRY_SECONDS_MAX))

    def _stop_sharing(self, ticket: Ticket, request: RangeQuery) -> None:
        if self._joinable.get(request.digest) is ticket:
            del self._joinable[request.digest]

    async def _resolve_ticket(self, ticket: Ticket, request: RangeQuery) -> None:
        try:
            await self._publish(ticket, TicketStatus(TicketState.WORKING))
            table = await self._read(ticket, request)
            await self._cache_result(ticket, table)
            status = TicketStatus(TicketState.READY, row_count=table.num_rows)
            await self._publish(ticket, status)
            ticket.note(status, answer=table)
        except Exception as exc:
            is_expected = isinstance(exc, errors.TieringError)
            # Other processes read the status, and only our own messages are known to have no secrets.
            status = TicketStatus(TicketState.FAILED, problem=str(exc) if is_expected else type(exc).__name__)
            if ticket.status.state is not TicketState.READY:  # otherwise a callback has failed, not the read
                try:
                    await self._publish(ticket, status)
                finally:
                    ticket.note(status, error=exc)
            if not is_expected:
                raise  # the event loop logs it, even if nobody waits
        finally:
            self._stop_sharing(ticket, request)

    async def _publish(self, ticket: Ticket, status: TicketStatus) -> None:
        """Store and publish the status for other processes. Without Redis, awaiting and callbacks still work."""
        content = encode([str(status.state), status.ready_about, status.row_count, status.problem])
        with contextlib.suppress(errors.StoreUnavailable):
            await self._put(f"ticket:{ticket.id}", content)
            await self._cache.publish(ticket.channel, str(status.state).encode())

    async def _cache_result(self, ticket: Ticket, table: pa.Table) -> None:
        if table.nbytes <= ANSWER_BYTES:
            with contextlib.suppress(errors.StoreUnavailable):
                await self._put(f"ticket:{ticket.id}:stored", arrow_results.to_ipc_stream(table))

    async def _put(self, key: str, content: bytes) -> None:
        until = time.time() + KEPT_SECONDS
        await self._cache.put(key, lambda stamp: pack_header(VALUE, stamp, until) + content, KEPT_SECONDS * 1000)

    async def poll(self, number: str) -> TicketStatus:
        """Return the status of the background read with this ticket ID, whichever process started it.

        Raises:
            NotFound: The ticket is unknown or older than an hour.
            StoreUnavailable: Redis does not respond.
        """
        entry = await self._cache.get(f"ticket:{number}")
        if entry.state != VALUE:
            raise errors.NotFound(
                "poll",
                number,
                "there is no such ticket",
                "A ticket is the ID of a background read, and expires after an hour. Repeat the read.",
            )
        state, *fields = decode(entry.payload)
        return TicketStatus(TicketState(state), *fields)

    async def collect(self, number: str, form: ResultForm) -> Any:
        """Return the result of the finished background read with this ticket ID. Raises like `poll`."""
        extras.COLD.require("collect", number)
        entry = await self._cache.get(f"ticket:{number}:stored")
        if entry.state != VALUE:
            raise errors.NotFound(
                "collect",
                number,
                "no result is cached for this ticket",
                "The result is not ready yet, is too large for the cache, or has expired. Check the ticket with "
                "`poll`, or repeat the read.",
            )
        return await self._cold.convert_result(arrow_results.from_ipc_stream(entry.payload, number), form)

    def close(self) -> None:
        """Fail all open tickets. A query that is already running in a thread runs to completion."""
        for task, ticket in list(self._tasks.items()):
            task.cancel()
            error = errors.StoreUnavailable(
                "read", ticket.id, "the client is closed", "Keep the client open until its reads have finished."
            )
            ticket.note(TicketStatus(TicketState.FAILED, problem="closed"), error=error)
