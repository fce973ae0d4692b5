"""Decide whether the cache can be trusted, using an epoch: a counter in PostgreSQL that every client polls.

A client trusts the cache for TRUST_SECONDS after it last read the epoch. A writer that cannot mark its keys in Redis
starts a new epoch instead, and waits TRUST_SECONDS. By then every client has either seen the new epoch or stopped
trusting the cache. No client uses the cache until `distrust_until`, and afterwards the entries of earlier epochs are
invalid. So the cache never returns data older than an acknowledged write, under any network partition.

The same connection listens on the channel `tiering_units`, which announces that data has moved between tiers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable

from tiering import errors
from tiering.access.stores.cache.connection import ignore_failure
from tiering.access.stores.fair_timeout import FairTimeout
from tiering.access.stores.postgres import AsyncConnection, AsyncPostgres
from tiering.lifecycle import TRUST_SECONDS as TRUST_SECONDS
from tiering.stores.ledger.cache_epoch import BEGIN_EPOCH, POLL_EPOCH

log = logging.getLogger(__name__)

POLL_SECONDS = 0.3
RETRY_SECONDS = 0.25
DISTRUST_SECONDS = 10.0
"""How long a writer that cannot reach Redis disables the cache for all clients. Renewed while that lasts."""


class CacheTrust:
    """Polls the cache epoch in PostgreSQL to decide whether this client may use the cache.

    Start it once, in the client's event loop.

    Args:
        database: The database that holds Tiering's metadata.
        epoch_changed: A function that is called with each new epoch.
        units_moved: A function that is called when data has moved between tiers, or may have while the client was not
            listening.
    """

    def __init__(
        self, database: AsyncPostgres, epoch_changed: Callable[[int], None], units_moved: Callable[[], None]
    ) -> None:
        self._database = database
        self._epoch_changed = epoch_changed
        self._units_moved = units_moved
        self.epoch = 0
        self._polled_at = float("-inf")
        self._distrusted_until = float("-inf")
        self._may_use_until = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._beginning: asyncio.Task[None] | None = None
        self._first = asyncio.Event()
        self._poll_now = asyncio.Event()
        self._answer: asyncio.Future[None] | None = None
        self._is_listening = False
        self.confirmed_at = float("-inf")

    def allows(self, now: float) -> bool:
        """Return whether the cache may be used at the monotonic time `now`.

        This is a single comparison, because every read calls it.
        """
        return now < self._may_use_until

    async def confirm(self, began: float) -> bool:
        """Return whether a caller that arrived at the time `began` may use the Redis cache.

        The client may use the cache only for a short time after PostgreSQL has confirmed that the cache is valid. If
        that confirmation has expired, as it can while this process is busy, this method asks PostgreSQL again. A caller
        that arrived before a confirmation can always rely on it, however late the caller is served, because the cache
        was correct at that moment. Return False immediately if the database is unreachable, or the cache is known to be
        invalid.
        """
        while not self.allows(time.monotonic()):
            if self.confirmed_at >= began:
                return True
            if not self._is_listening or self._polled_at >= began:
                return False
            if self._answer is None:
                self._answer = asyncio.get_running_loop().create_future()
            self._poll_now.set()
            await asyncio.shield(self._answer)
        return True

    async def start(self, seconds: float) -> None:
        """Start polling PostgreSQL for the cache epoch, and wait up to `seconds` for the first answer."""
        self._task = asyncio.get_running_loop().create_task(self._listen())
        try:
            async with asyncio.timeout(seconds):
                await self._first.wait()
        except TimeoutError:
            log.warning("the ledger database does not respond: the cache is used only as a last resort")

    async def _listen(self) -> None:
        while True:
            try:
                async with self._database.open_listener(
                    "tiering_units", on_notify=lambda _: self._units_moved()
                ) as connection:
                    self._units_moved()  # notifications may have been missed while disconnected
                    self._is_listening = True
                    while True:
                        await self._poll(connection)
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout(POLL_SECONDS):
                                await self._poll_now.wait()
            except errors.TieringError as exc:
                log.info("not listening to the ledger: %s", exc)
            finally:
                self._is_listening = False
                self._wake_waiting()
            await asyncio.sleep(RETRY_SECONDS)

    async def _poll(self, connection: AsyncConnection) -> None:
        self._poll_now.clear()
        polled_at = time.monotonic()
        async with FairTimeout(TRUST_SECONDS):
            row = await connection.fetchrow(POLL_EPOCH)
        if row is None:  # not installed: waiting for a confirmation is pointless
            self._polled_at = polled_at
        else:
            self._record_poll(polled_at, row[0], row[1])
        self._wake_waiting()

    def _wake_waiting(self) -> None:
        """Wake the callers that wait in `confirm`, because the poll has finished or failed."""
        waiter = self._answer
        self._answer = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    def _record_poll(self, polled_at: float, epoch: int, distrust: float) -> None:
        if epoch != self.epoch:
            self.epoch = epoch
            self._epoch_changed(epoch)
        self._polled_at = polled_at
        if distrust <= 0:
            self.confirmed_at = polled_at
        # A distrusted cache is unusable, however recent the poll.
        self._may_use_until = float("-inf") if distrust > 0 else polled_at + TRUST_SECONDS
        self._first.set()

    def is_bypassed(self, now: float, seconds: float) -> bool:
        """Return whether all clients are known to bypass the cache for at least another `seconds`."""
        return now + seconds < self._distrusted_until

    async def distrust(self, seconds: float) -> None:
        """Make all clients bypass the cache for at least `seconds`, and return once they do.

        Concurrent calls share one update. Only the first call of an outage waits TRUST_SECONDS.

        Raises:
            StoreUnavailable: The database with Tiering's metadata is down too, so the write must not proceed.
        """
        if self.is_bypassed(time.monotonic(), seconds):
            return
        if self._beginning is None:
            self._beginning = asyncio.get_running_loop().create_task(self._begin_epoch())
            self._beginning.add_done_callback(ignore_failure)
        await asyncio.shield(self._beginning)

    async def _begin_epoch(self) -> None:
        try:
            polled_at = time.monotonic()
            rows = await self._database.fetch(
                BEGIN_EPOCH, DISTRUST_SECONDS, seconds=TRUST_SECONDS, subject="access epoch"
            )
            if not rows:
                raise errors.StoreUnavailable(
                    "begin",
                    "access epoch",
                    "the database has no ledger (Tiering's own tables)",
                    "Run `tiering install`.",
                )
            self._record_poll(polled_at, rows[0][0], rows[0][1])
            if not self.is_bypassed(time.monotonic(), 0.0):  # no earlier bypass is still in effect
                await asyncio.sleep(TRUST_SECONDS)
            self._distrusted_until = polled_at + rows[0][1]
        finally:
            self._beginning = None

    async def close(self) -> None:
        """Stop listening."""
        for task in (self._task, self._beginning):
            if task is not None:
                task.cancel()
