"""A pipelined connection to one Redis server. Commands from one event loop iteration are sent together.

A redis.asyncio pool is not used, for two reasons. A value is valid only if the server process that returns it also
stored it (`ServerConnection.stamp`), and a pool hides which process replied. And 64 readers on one pipelined connection
cost a third of what they cost on 64 (docs/decisions/0015-access-drivers.md). Replies are parsed by hiredis.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import hiredis
from pydantic import SecretStr
from typing_extensions import override

from tiering import errors
from tiering.access.stores.breaker import CircuitBreaker
from tiering.access.stores.cache.entries import FENCE_SECONDS
from tiering.access.stores.fair_timeout import FairTimeout
from tiering.stores.login import log_in_async

CALL_SECONDS = 0.05
"""The default timeout of a command: half the budget of a hot read."""

DEAD_SECONDS = 1.0
"""A connection is dropped if a command has waited this long without a reply."""

SILENT_SECONDS = 0.025
"""If the server sent data this recently, it is alive and this process is behind, so no call times out."""

LATE_SECONDS = 0.01
"""A timer that fires this late shows that this process was stalled, not the server."""

STAMP_BYTES = 8

_HINT = "Check Redis with `tiering stack status`."


@dataclass(frozen=True, slots=True)
class RedisAddress:
    """A server's address and credentials."""

    host: str
    port: int
    password: SecretStr | None = None
    username: str | None = None
    database: int = 0
    ssl: Any = None
    connect_seconds: float = 0.5

    def __str__(self) -> str:
        return f"Redis {self.host}:{self.port}"


@dataclass(slots=True)
class _PendingRequest:
    """A request that awaits `count` replies."""

    future: asyncio.Future[Any]
    count: int
    requested_at: float
    deadline: float
    replies: list[Any] = field(default_factory=list)


class ServerConnection(asyncio.Protocol):
    """A connection that opens on demand, reconnects, and loads `scripts` first. Bound to one event loop."""

    def __init__(self, address: RedisAddress, epoch: int = 0, scripts: Sequence[bytes] = ()) -> None:
        self.address = address
        self._scripts = scripts
        self.breaker = CircuitBreaker()
        self.stamp = bytes(STAMP_BYTES)
        self._incarnation = b"\0\0\0\0"
        self._epoch = epoch
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.WriteTransport | None = None
        self._reader = hiredis.Reader()
        self._pending: deque[_PendingRequest] = deque()
        self._out: list[bytes] = []
        self._opening: asyncio.Task[None] | None = None
        self._watch: asyncio.TimerHandle | None = None
        self._watch_at = 0.0
        self._alive_at = 0.0
        self._was_idle = True
        self.is_closed = False
        self.has_replica = False
        self.opened_at = 0.0
        self._storing_from = 0.0

    def __repr__(self) -> str:
        return f"ServerConnection({self.address})"

    def set_epoch(self, epoch: int) -> None:
        """Start a new epoch, which changes the stamp."""
        self._epoch = epoch
        self.stamp = self._incarnation + (epoch & 0xFFFFFFFF).to_bytes(4, "big")

    @property
    def storing_stamp(self) -> bytes:
        """The stamp for new values. Empty while the server accepts none, because it may have lost fences."""
        return self.stamp if time.monotonic() >= self._storing_from else b""

    def mark_started(self, age: float = 0.0) -> None:
        """Record that the server started, or replaced a lost master, `age` seconds ago."""
        self._storing_from = max(self._storing_from, time.monotonic() + FENCE_SECONDS - age)

    async def wait_until_storing(self, seconds: float) -> None:
        """Connect within `seconds` if necessary, then wait until the server accepts values."""
        if not self.is_open:
            await self.ensure_connected(seconds)
        while (seconds_left := self._storing_from - time.monotonic()) > 0:
            await asyncio.sleep(seconds_left)  # may wake slightly early

    @property
    def is_open(self) -> bool:
        """Whether the connection is established and the server process is identified."""
        return self._transport is not None and self._opening is None

    @property
    def is_lost(self) -> bool:
        """Whether the breaker has tripped, or an earlier connection has broken."""
        return self.breaker.is_tripped or (self.opened_at > 0 and self._transport is None)

    # -- commands ------------------------------------------------------------------------------------------

    async def ensure_connected(self, seconds: float) -> None:
        """Connect if necessary, so that the stamp is that of the server that will reply. Raises like `call`."""
        if self._transport is None or self._opening is not None or self.breaker.is_tripped:
            await self._wait_until_open(seconds)

    async def call(self, *command: Any, seconds: float = CALL_SECONDS) -> Any:
        """Send one command and return its reply. An error reply is returned, not raised.

        Raises:
            StoreUnavailable: no connection, a timeout, or an open circuit breaker. The command may have run.
        """
        if self._transport is None or self._opening is not None or self.breaker.is_tripped:
            await self._wait_until_open(
                seconds
            )  # before the handshake, the stamp may be that of an earlier server process
        return await self._enqueue(hiredis.pack_command(command), 1, seconds)

    async def call_many(self, commands: Sequence[tuple[Any, ...]], seconds: float = CALL_SECONDS) -> list[Any]:
        """Like `call`, for pipelined commands. Returns their replies in order."""
        if self._transport is None or self._opening is not None or self.breaker.is_tripped:
            await self._wait_until_open(seconds)
        replies = await self._enqueue(b"".join(map(hiredis.pack_command, commands)), len(commands), seconds)
        return replies if len(commands) > 1 else [replies]

    def send(self, commands: Sequence[tuple[Any, ...]], seconds: float) -> None:
        """Send commands on the open connection and discard their replies."""
        self._enqueue(b"".join(map(hiredis.pack_command, commands)), len(commands), seconds).add_done_callback(
            ignore_failure
        )

    def _enqueue(self, packed: bytes, count: int, seconds: float) -> asyncio.Future[Any]:
        now = time.monotonic()
        future = self._loop.create_future()
        if self._transport is None:
            raise errors.StoreUnavailable("query", str(self.address), "the connection broke", _HINT)
        if not self._out:
            self._was_idle = not self._pending
            self._loop.call_soon(self._flush)
        self._out.append(packed)
        self._pending.append(_PendingRequest(future, count, now, now + seconds))
        if self._watch is None:
            self._arm_timer(now, seconds)
        elif now + seconds < self._watch_at - LATE_SECONDS:
            self._watch.cancel()
            self._arm_timer(now, seconds)
        return future

    def _flush(self) -> None:
        if self._was_idle:
            self._alive_at = time.monotonic()  # measure the server's silence from the send, not from the queueing
        if self._transport is not None and self._out:
            self._transport.write(b"".join(self._out) if len(self._out) > 1 else self._out[0])
        self._out.clear()

    # -- the connection ------------------------------------------------------------------------------------

    async def _wait_until_open(self, seconds: float) -> None:
        if self.is_closed:
            raise errors.StoreUnavailable("query", str(self.address), "the client is closed")
        if self._opening is None:
            if not self.breaker.allows(time.monotonic()):
                raise errors.StoreUnavailable("query", str(self.address), "its circuit breaker is open", _HINT)
            if self._transport is not None:
                return  # still connected, and the breaker is half-open: this call is the trial
            self._opening = self._loop.create_task(self._open())
            self._opening.add_done_callback(ignore_failure)
        # Shielded, so that one caller's timeout does not cancel the connection attempt for the others.
        try:
            async with FairTimeout(max(seconds, self.address.connect_seconds)):
                await asyncio.shield(self._opening)
        except TimeoutError:
            raise errors.StoreUnavailable("connect", str(self.address), "timed out", _HINT) from None

    async def _open(self) -> None:
        address = self.address
        try:
            async with FairTimeout(address.connect_seconds):
                self._reader = hiredis.Reader()
                await self._loop.create_connection(lambda: self, address.host, address.port, ssl=address.ssl)
                secret = address.password or SecretStr("")
                await log_in_async(secret, self._log_in, lambda exc: isinstance(exc, errors.AccessDenied))
        except (OSError, TimeoutError, errors.StoreUnavailable) as exc:
            self.disconnect(f"{type(exc).__name__}: {exc}" if str(exc) else "timed out")
            self.breaker.record_failure(time.monotonic())
            raise errors.StoreUnavailable("connect", str(address), str(exc) or "timed out", _HINT) from exc
        except errors.TieringError:
            self.disconnect("refused")
            raise
        finally:
            self._opening = None
        self.breaker.record_success()

    async def _log_in(self) -> None:
        """Authenticate, and identify the server process by its run ID, which differs after a restart or failover."""
        address = self.address
        commands: list[tuple[Any, ...]] = []
        if address.password is not None:
            secret = address.password.get_secret_value()
            commands.append(("AUTH", address.username, secret) if address.username else ("AUTH", secret))
        if address.database:
            commands.append(("SELECT", address.database))
        commands.append(("INFO", "server"))
        packed = b"".join(
            map(hiredis.pack_command, [*commands, *(("SCRIPT", "LOAD", script) for script in self._scripts)])
        )
        replies = await self._enqueue(packed, len(commands) + len(self._scripts), address.connect_seconds)
        # Ignore errors from SCRIPT LOAD: missing scripts are loaded again on first use.
        replies = replies[: len(commands)] if len(commands) + len(self._scripts) > 1 else [replies]
        for reply in replies:
            if isinstance(reply, Exception):
                text = str(reply)
                if text.startswith(("WRONGPASS", "NOAUTH", "NOPERM", "ERR AUTH")):
                    raise errors.AccessDenied("connect", str(address), text, "Check the password in TIERING_REDIS_URL.")
                raise errors.StoreUnavailable("connect", str(address), text, _HINT)
        for line in bytes(replies[-1]).split(b"\r\n"):
            if line.startswith(b"run_id:"):
                self._incarnation = hashlib.sha256(line).digest()[:4]
            elif line.startswith(b"uptime_in_seconds:"):
                self.mark_started(float(line.partition(b":")[2]))
        self.set_epoch(self._epoch)

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport, self.opened_at = transport, time.monotonic()

    @override
    def data_received(self, data: bytes) -> None:
        reader, pending = self._reader, self._pending
        reader.feed(data)
        self._alive_at = time.monotonic()
        while pending:
            reply = reader.gets()
            if reply is False:
                return
            request = pending[0]
            if request.count > 1:
                request.replies.append(reply)
                if len(request.replies) < request.count:
                    continue
                reply = request.replies
            pending.popleft()
            if not request.future.done():
                request.future.set_result(reply)
        self.breaker.record_success()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is not None:
            self.disconnect(str(exc) if exc else "the server closed the connection")

    def disconnect(self, cause: str) -> None:
        """Drop the connection and fail its requests. The next call resolves the hostname again and reconnects."""
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
        self._out.clear()
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        requests, self._pending = self._pending, deque()
        for pending in requests:
            if not pending.future.done():
                pending.future.set_exception(errors.StoreUnavailable("query", str(self.address), cause, _HINT))

    # -- timeouts ------------------------------------------------------------------------------------------

    def _arm_timer(self, now: float, seconds: float) -> None:
        self._watch_at = now + seconds
        self._watch = self._loop.call_later(seconds, self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Fail overdue requests. They share one timer, because a timer per request would cost more than the GET."""
        self._watch = None
        now = time.monotonic()
        if not self._pending:
            return
        if now - self._watch_at > LATE_SECONDS:
            self._arm_timer(now, LATE_SECONDS / 2)  # replies may be waiting in the socket: read them first
            return
        if now - self._alive_at < SILENT_SECONDS:
            self._arm_timer(now, SILENT_SECONDS)
            return
        oldest = self._pending[0]
        has_failed = False
        for pending in self._pending:
            if pending.deadline <= now and not pending.future.done():
                has_failed = True
                pending.future.set_exception(errors.StoreUnavailable("query", str(self.address), "timed out", _HINT))
        if has_failed:
            self.breaker.record_failure(now)
        if now - oldest.requested_at > max(DEAD_SECONDS, oldest.deadline - oldest.requested_at):
            self.disconnect("timed out")
            return
        deadlines = [pending.deadline for pending in self._pending if not pending.future.done()]
        self._arm_timer(now, max(min(deadlines, default=now + DEAD_SECONDS / 4) - now, 0.001))

    def close(self) -> None:
        """Close the connection permanently."""
        self.is_closed = True
        if self._opening is not None:
            self._opening.cancel()
        self.disconnect("the client is closed")


def ignore_failure(task: asyncio.Future[Any]) -> None:
    """Mark a background task's exception as retrieved. Its waiters have seen it, and the next call retries."""
    if not task.cancelled():
        task.exception()
