"""A pipelined asyncio connection to one Redis server, for the client's cache.

While the connection is busy, all commands from one iteration of the event loop are sent together.

A redis.asyncio pool is not used, for two reasons. First, a cached value is valid only if the server process that
returns it also stored it (`ServerConnection.stamp`), and a pool hides which process replied. Second, 64 readers on one
pipelined connection cost a third as much as 64 readers on separate connections. Replies are parsed by hiredis.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import secrets
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, cast, override

import hiredis
from pydantic import SecretStr

from tiering import errors
from tiering.access.forks import disconnect_on_fork, require_process
from tiering.access.plan.bypass import (
    bypass_reason,
)
from tiering.access.stores.breaker import CircuitBreaker
from tiering.access.stores.cache.entries import FENCE_SECONDS, FORGET_SCRIPT
from tiering.access.stores.fair_timeout import FairTimeout
from tiering.stores.login import log_in_async
from tiering.stores.redis.urls import format_node

CALL_SECONDS = 0.05
"""The default timeout of a Redis command, which is half the default timeout of a read by key."""

DEAD_SECONDS = 1.0
"""A connection is dropped if a command has waited this long without a reply."""

SILENT_SECONDS = 0.025
"""If the server sent data this recently, it is alive and this process is behind, so no call times out."""

LATE_SECONDS = 0.01
"""A timer that fires this late shows that this process was stalled, not the server."""

STAMP_BYTES = 8

RECHECK_SECONDS = 5.0
"""How often a connection that was denied INFO or scripts checks whether its Redis user may now run them."""

_CHECKS: Sequence[tuple[Any, ...]] = (("INFO", "server"), ("EVALSHA", FORGET_SCRIPT.sha, 0))


@dataclass(frozen=True, slots=True)
class RedisAddress:
    """A server's address and credentials. With port 0, the host is the path of a Unix socket."""

    host: str
    port: int
    password: SecretStr | None = None
    username: str | None = None
    database: int = 0
    ssl: Any = None
    connect_seconds: float = 0.5

    def __str__(self) -> str:
        return f"Redis {format_node(self.host, self.port)}"


@dataclass(slots=True)
class _PendingRequest:
    """A request that awaits `count` replies."""

    future: asyncio.Future[Any]
    count: int
    requested_at: float
    deadline: float
    replies: list[Any] = field(default_factory=list)


class ServerConnection(asyncio.Protocol):
    """A pipelined connection to one Redis server. Bound to one event loop.

    It opens on demand and reconnects after a failure. On connecting, it loads the Lua `scripts`.

    Attributes:
        restriction: The error with which the server refuses INFO or Lua scripts, if it does. Without them, a restart
            would go unnoticed or keys could not be filled safely, so the connection then caches no loaded values. It is
            still used for sessions, and to mark keys during writes.
    """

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
        self.is_closed = False
        self.has_replica = False
        self.opened_at = 0.0
        self._storing_from = 0.0
        self.restriction = ""
        self._failure = "timed out"
        self._is_slow_to_fail = False
        self._pid = os.getpid()

    def __repr__(self) -> str:
        return f"ServerConnection({self.address})"

    def unavailable(self, problem: object, operation: str = "query") -> errors.StoreUnavailable:
        """Build the error for a failure or an error reply, with its remedy."""
        cause = str(problem).partition(", with args beginning")[0]  # they may be a password or a value
        return errors.StoreUnavailable(operation, str(self.address), cause, bypass_reason(cause).hint)

    def set_epoch(self, epoch: int) -> None:
        """Switch to a new cache epoch. This changes `stamp`, so all values stored before become invalid."""
        self._epoch = epoch
        self.stamp = self._incarnation + (epoch & 0xFFFFFFFF).to_bytes(4, "big")

    @property
    def storing_stamp(self) -> bytes:
        """The stamp (server process and cache epoch) to store with new values, or empty if none may be stored.

        Values are refused while `restriction` is set, and while the server may have lost the markers of running writes,
        as after a restart.
        """
        return self.stamp if time.monotonic() >= self._storing_from and not self.restriction else b""

    def mark_started(self, age: float = 0.0) -> None:
        """Record that the server started, or replaced a lost master, `age` seconds ago.

        No values are stored on it until every write that was running at that time must have ended.
        """
        self._storing_from = max(self._storing_from, time.monotonic() + FENCE_SECONDS - age)

    async def wait_until_storing(self, seconds: float) -> None:
        """Connect within `seconds` if necessary, then wait until the server accepts values."""
        if not self.is_open:
            await self.ensure_connected(seconds)
        if self.restriction:
            raise self.unavailable(self.restriction)
        while (seconds_left := self._storing_from - time.monotonic()) > 0:
            await asyncio.sleep(seconds_left)  # may wake slightly early

    @property
    def is_open(self) -> bool:
        """Whether the connection is established and the server process is identified."""
        return self._transport is not None and self._opening is None

    @property
    def is_lost(self) -> bool:
        """Whether the circuit breaker has tripped, or an earlier connection has broken."""
        return self.breaker.is_tripped or (self.opened_at > 0 and self._transport is None)

    # -- commands ------------------------------------------------------------------------------------------

    async def ensure_connected(self, seconds: float) -> None:
        """Connect if necessary, so that `stamp` identifies the current server process. Raises like `call`."""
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
            raise self.unavailable("the connection broke")
        self._out.append(packed)
        if not self._pending:  # a lone caller saves a loop iteration
            self._alive_at = now  # the server's silence counts from here
            self._flush()
        elif len(self._out) == 1:
            self._loop.call_soon(self._flush)
        self._pending.append(_PendingRequest(future, count, now, now + seconds))
        if self._watch is None:
            self._arm_timer(now, seconds)
        elif now + seconds < self._watch_at - LATE_SECONDS:
            self._watch.cancel()
            self._arm_timer(now, seconds)
        return future

    def _flush(self) -> None:
        if self._transport is not None and self._out and not self._transport.is_closing():  # uvloop would raise
            self._transport.write(b"".join(self._out) if len(self._out) > 1 else self._out[0])
        self._out.clear()

    # -- the connection ------------------------------------------------------------------------------------

    async def _wait_until_open(self, seconds: float) -> None:
        if self.is_closed:
            raise errors.StoreUnavailable("query", str(self.address), "the client is closed", "Open a new client.")
        if self._opening is None:
            if not self.breaker.allows(time.monotonic()):
                raise self.unavailable(
                    f"the circuit breaker is open after repeated failures of this Redis node: {self._failure}"
                )
            if self._transport is not None:
                return  # still connected, and the breaker is half-open: this call is the trial
            self._opening = self._loop.create_task(self._open())
            self._opening.add_done_callback(ignore_failure)
        if self._is_slow_to_fail and seconds <= CALL_SECONDS:  # leave a read's budget to the database
            raise self.unavailable(self._failure, "connect")
        # Shielded, so that one caller's timeout does not cancel the connection attempt for the others.
        try:
            async with FairTimeout(max(seconds, self.address.connect_seconds)):
                await asyncio.shield(self._opening)
        except TimeoutError:
            raise self.unavailable("the connection attempt timed out", "connect") from None

    async def _open(self) -> None:
        address = self.address
        began = time.monotonic()
        try:
            require_process(self._pid, str(address))
            async with FairTimeout(address.connect_seconds):
                self._reader = hiredis.Reader()
                if address.port:
                    await self._loop.create_connection(lambda: self, address.host, address.port, ssl=address.ssl)
                else:
                    await self._loop.create_unix_connection(lambda: self, address.host)
            await log_in_async(address.password or SecretStr(""), self._log_in, _is_login_refused)
        except (OSError, errors.TieringError) as exc:
            self._failure = exc.cause if isinstance(exc, errors.TieringError) else str(exc) or "timed out"
            self._is_slow_to_fail = time.monotonic() - began > CALL_SECONDS
            self.disconnect(self._failure)
            self.breaker.record_failure(time.monotonic())
            raise self.unavailable(self._failure, "connect") from exc
        finally:
            self._opening = None
        self._failure = "timed out"
        self._is_slow_to_fail = False
        self.breaker.record_success()

    async def _log_in(self) -> None:
        """Authenticate, load the scripts, and identify the server process."""
        address = self.address
        commands: list[tuple[Any, ...]] = []
        if address.password is not None:
            secret = address.password.get_secret_value()
            commands.append(("AUTH", address.username, secret) if address.username else ("AUTH", secret))
        if address.database:
            commands.append(("SELECT", address.database))
        # Errors from SCRIPT LOAD are ignored: missing scripts are loaded again on first use.
        pipeline = [*commands, *(("SCRIPT", "LOAD", script) for script in self._scripts), *_CHECKS]
        packed = b"".join(map(hiredis.pack_command, pipeline))
        *replies, info, script_reply = await self._enqueue(packed, len(pipeline), address.connect_seconds)
        for reply in replies[: len(commands)]:
            if isinstance(reply, Exception):
                raise self.unavailable(reply, "connect")
        if isinstance(info, Exception) and not is_forbidden(info):
            raise self.unavailable(info, "connect")
        self._incarnation = secrets.token_bytes(4)  # without a run ID, no other connection's value is valid
        self._identify_server(info, script_reply)

    def _identify_server(self, info: Any, script_reply: Any) -> None:
        """Update `stamp` and `restriction` from the server's replies to _CHECKS.

        The stamp includes a hash of Redis's run ID, which changes after a restart or failover.
        """
        refusal: Exception | str = ""
        if isinstance(info, Exception):
            refusal = info
        elif is_forbidden(script_reply):
            refusal = script_reply
        self.restriction = self.unavailable(refusal).cause
        if self.restriction:
            self._loop.call_later(RECHECK_SECONDS, self._recheck, self._transport)
        for line in info.splitlines() if isinstance(info, bytes) else ():
            if line.startswith(b"run_id:"):
                self._incarnation = hashlib.sha256(line).digest()[:4]
            elif line.startswith(b"uptime_in_seconds:"):
                self.mark_started(float(line.partition(b":")[2]))
        self.set_epoch(self._epoch)

    def _recheck(self, transport: asyncio.WriteTransport | None) -> None:
        def on_reply(future: asyncio.Future[Any]) -> None:
            if future.exception() is None and transport is self._transport:
                self._identify_server(*future.result())
            else:
                self._loop.call_later(RECHECK_SECONDS, self._recheck, transport)

        if self.is_open and transport is self._transport:
            packed = b"".join(map(hiredis.pack_command, _CHECKS))
            self._enqueue(packed, len(_CHECKS), DEAD_SECONDS).add_done_callback(on_reply)

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        disconnect_on_fork(transport)
        self._transport = cast(asyncio.WriteTransport, transport)  # uvloop's is not a subclass
        self.opened_at = time.monotonic()

    @override
    def data_received(self, data: bytes) -> None:
        reader = self._reader
        pending = self._pending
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
        if self._opening is None:  # a refused login is a reply too
            self.breaker.record_success()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is not None:
            self.disconnect(str(exc) if exc else "the server closed the connection")

    def disconnect(self, cause: str) -> None:
        """Drop the connection and fail its requests. The next call resolves the hostname again and reconnects."""
        transport = self._transport
        self._transport = None
        if transport is not None:
            transport.abort()
        self._out.clear()
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        requests = self._pending
        self._pending = deque()
        for pending in requests:
            if not pending.future.done():
                pending.future.set_exception(self.unavailable(cause))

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
                pending.future.set_exception(self.unavailable("timed out"))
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


def is_forbidden(reply: object) -> bool:
    """Return whether a reply says that an ACL rule forbids the command, or that the provider has removed it."""
    return isinstance(reply, Exception) and bypass_reason(str(reply)).name == "acl"


def _is_login_refused(problem: Exception) -> bool:
    return isinstance(problem, errors.StoreUnavailable) and bypass_reason(problem.cause).name == "login"


def ignore_failure(task: asyncio.Future[Any]) -> None:
    """Mark a background task's exception as retrieved. Its waiters have seen it, and the next call retries."""
    if not task.cancelled():
        task.exception()
