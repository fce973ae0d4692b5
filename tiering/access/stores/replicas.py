"""Send a query to a read replica that has replayed everything committed before the call.

For every query, the client asks the primary for its current WAL position (LSN) and its list of replicas. Neither is
cached. A cached LSN would miss other clients' writes, and after a failover, a replica from a cached list could be ahead
on the old timeline.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from time import monotonic
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.access.stores.breaker import CircuitBreaker
from tiering.access.stores.postgres import AsyncConnection, AsyncPostgres, fetch_rows
from tiering.model.backup import lsn_number
from tiering.stores.postgres import standby

log = logging.getLogger(__name__)

SEARCH_SECONDS = 5.0
"""How long to wait before looking for replicas again, after the primary reported no usable replica."""
CONNECT_SECONDS_MAX = 2.0
REPLAY_PAUSES = (0.0, 0.001, 0.002, 0.004, 0.008, 0.016)
"""The pauses in seconds before each check of whether a replica has replayed far enough."""

_REPLAYED = "SELECT pg_last_wal_replay_lsn()::text WHERE pg_is_in_recovery()"
_SUBJECT = "replicas"


class ReadReplicas:
    """Routes queries to an up-to-date read replica, falling back to the primary. Bound to one event loop.

    The allowed replicas are listed in the primary's setting `tiering.replicas`.
    """

    def __init__(
        self, primary: AsyncPostgres, url: SecretStr, open_pool: Callable[[SecretStr, str], AsyncPostgres]
    ) -> None:
        self._primary = primary
        self._url = url
        self._open_pool = open_pool
        self._replicas: dict[standby.ReplicaAddress, _Replica] = {}
        self._search_at = 0.0

    async def fetch(self, statement: str, *arguments: Any, seconds: float, subject: str) -> list[Any]:
        """Run a query on a current replica, or else on the primary. Raises like `AsyncPostgres.fetch`."""
        began = monotonic()
        if began >= self._search_at:
            replica, lsn = await self._choose(seconds)
            if replica is not None:
                rows = await replica.try_fetch(lsn, statement, arguments, seconds, subject)
                if rows is not None:
                    return rows
                seconds = max(round(seconds - (monotonic() - began), 3), 0.001)
        return await self._primary.fetch(statement, *arguments, seconds=seconds, subject=subject)

    async def _choose(self, seconds: float) -> tuple[_Replica | None, int]:
        """Return a replica that has not failed lately, and the LSN that it must reach."""
        try:
            rows = await self._primary.fetch(standby.STREAMING_REPLICAS, seconds=seconds, subject=_SUBJECT)
        except errors.PermanentError:  # the owner may have revoked the statistics views
            rows = []
        patterns, lsn, streaming = rows[0] if rows else ("", "0/0", [])
        addresses = standby.match_replicas(patterns, streaming)
        if not addresses:
            self._search_at = monotonic() + SEARCH_SECONDS
        for address, replica in list(self._replicas.items()):
            if address not in addresses and not replica.read_count:
                self._replicas.pop(address, None)
                await replica.database.close()
        random.shuffle(addresses)
        for address in addresses:
            if address not in self._replicas:
                database = self._open_pool(address.url(self._url), f"{self._primary.name} replica")
                self._replicas[address] = _Replica(address.name, database)
            if self._replicas[address].breaker.allows(monotonic()):
                return self._replicas[address], standby.last_record_end(lsn_number(lsn))
        return None, 0

    async def close(self) -> None:
        """Close the connections to the replicas."""
        while self._replicas:
            await self._replicas.popitem()[1].database.close()


class _Replica:
    """A read replica's connection pool, with an extra circuit breaker that also counts lag and refused queries."""

    def __init__(self, name: str, database: AsyncPostgres) -> None:
        self.database = database
        self.breaker = CircuitBreaker()
        self.read_count = 0
        self._name = name

    async def try_fetch(
        self, lsn: int, statement: str, arguments: tuple[Any, ...], seconds: float, subject: str
    ) -> list[Any] | None:
        """Run a query once the replica has reached an LSN. Return None if it lags or fails."""
        # A replica that hangs must leave time for the primary.
        until_ready = asyncio.timeout(min(seconds / 2, CONNECT_SECONDS_MAX))

        async def query(connection: AsyncConnection) -> list[Any] | None:
            # The check is a statement of its own: within the query, it would run after the snapshot was taken.
            if not await _has_replayed(connection, lsn) or until_ready.expired():
                return None
            until_ready.reschedule(None)
            return await fetch_rows(connection, statement, arguments)

        self.read_count += 1
        try:
            async with until_ready:
                rows = await self.database.run(query, seconds, "read", subject)
        except TimeoutError:
            self._record_failure("it does not respond")
        except errors.TieringError as exc:
            self._record_failure(exc.cause)
            if isinstance(exc, errors.TimedOut) and until_ready.when() is None:  # the query has used up the budget
                raise
        else:
            if rows is None:
                self.breaker.record_failure(monotonic())
            else:
                self.breaker.record_success()
            return rows
        finally:
            self.read_count -= 1
        return None

    def _record_failure(self, cause: str) -> None:
        was_tripped = self.breaker.is_tripped
        self.breaker.record_failure(monotonic())
        if self.breaker.is_tripped and not was_tripped:
            log.warning("reads avoid a replica until it works again replica=%s cause=%s", self._name, cause)


async def _has_replayed(connection: AsyncConnection, lsn: int) -> bool:
    for seconds in REPLAY_PAUSES:
        await asyncio.sleep(seconds)
        if lsn_number(await connection.fetchval(_REPLAYED) or "0/0") >= lsn:
            return True
    return False
