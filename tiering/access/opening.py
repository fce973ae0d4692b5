"""Open the access client, with an asyncio or a blocking interface."""

from __future__ import annotations

import asyncio
import atexit
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial, update_wrapper
from typing import TYPE_CHECKING, Any, Concatenate

from prometheus_client import CollectorRegistry

from tiering.access import extras
from tiering.access.client import DRAIN_SECONDS, Access
from tiering.access.metrics import ClientMetrics
from tiering.access.read.by_key import Budgets
from tiering.access.threads import LoopThread
from tiering.context import load_policies
from tiering.model import Policies
from tiering.settings import Settings, load_settings

if TYPE_CHECKING:
    from tiering.access import tracing
else:
    tracing = extras.TRACES.module("tiering.access.tracing")


@asynccontextmanager
async def open_access(
    settings: Settings | None = None,
    *,
    policies: Policies | None = None,
    budgets: Budgets | None = None,
    registry: CollectorRegistry | None = None,
    drain_seconds: float = DRAIN_SECONDS,
) -> AsyncIterator[Access]:
    """Open the client. On exit, flush buffered writes and close it.

    Opening succeeds even if servers are down. docs/optional/client.md describes how calls then behave.

    Args:
        settings: The connection settings. By default, they are read from the environment and `.env`.
        policies: The parsed policy file. By default, it is read from the file that the settings name.
        budgets: The default timeouts for hot, warm and cold reads, and for writes.
        registry: The Prometheus registry for the client's metrics. The default is a new one, `access.metrics.registry`.
        drain_seconds: How long to wait on exit for buffered writes to reach their database.

    Raises:
        SettingsError, PolicyError: A setting or the policy file is invalid.
    """
    access = await _create_client(settings, policies=policies, budgets=budgets, registry=registry)
    try:
        await access.start()
        yield access
    finally:
        await access.close(drain_seconds)


async def _create_client(
    settings: Settings | None,
    *,
    policies: Policies | None = None,
    budgets: Budgets | None = None,
    registry: CollectorRegistry | None = None,
) -> Access:
    active_settings = settings or load_settings(s3_url="")
    active_policies = policies or load_policies(active_settings.policies)
    await _preload_extras(active_settings)
    client_class: type[Access] = Access
    if active_settings.traces:
        extras.TRACES.require("read settings", "TIERING_TRACES")
        client_class = tracing.TracedAccess
    return client_class(active_settings, active_policies, budgets or Budgets(), ClientMetrics(registry))


async def _preload_extras(settings: Settings) -> None:
    """Import the optional packages that the settings make usable, before the client's first call.

    Importing them during a call would use up seconds of its timeout, or stall the event loop.
    """
    usable = [extras.ARROW]
    if settings.hot_mongo_url:
        usable.append(extras.DOCUMENTS)
    if settings.has_lake:
        usable += [extras.COLD, extras.LIFECYCLE]
    if threading.main_thread().is_alive():  # in an exit handler, thread pools take no work
        await asyncio.to_thread(extras.preload, usable)


def _make_blocking[**Params, Result](
    method: Callable[Concatenate[Access, Params], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncAccess, Params], Result]:
    """Wrap a coroutine method of `Access` as a blocking method."""

    def call(self: SyncAccess, /, *args: Params.args, **options: Params.kwargs) -> Result:
        # Look it up by name, because TracedAccess overrides it.
        bound_method: Callable[Params, Coroutine[Any, Any, Result]] = getattr(self._access, method.__name__)
        answer: Result = self._loop.call(partial(bound_method, *args, **options))
        return answer

    return update_wrapper(call, method)


class SyncAccess:
    """A blocking version of `Access`. Call it from any thread, but not from a coroutine, whose loop it would block."""

    def __init__(self, access: Access, loop: LoopThread) -> None:
        self._access = access
        self._loop = loop

    get = _make_blocking(Access.get)
    get_many = _make_blocking(Access.get_many)
    look = _make_blocking(Access.look)
    put = _make_blocking(Access.put)
    forget = _make_blocking(Access.forget)
    preload = _make_blocking(Access.preload)
    read = _make_blocking(Access.read)
    read_row = _make_blocking(Access.read_row)
    recent = _make_blocking(Access.recent)
    sentiment_by_hour = _make_blocking(Access.sentiment_by_hour)
    correlate = _make_blocking(Access.correlate)
    write = _make_blocking(Access.write)
    delete = _make_blocking(Access.delete)
    put_file = _make_blocking(Access.put_file)
    list_files = _make_blocking(Access.list_files)
    get_file = _make_blocking(Access.get_file)
    flush = _make_blocking(Access.flush)
    rejected = _make_blocking(Access.rejected)
    recover = _make_blocking(Access.recover)


@contextmanager
def open_sync_access(settings: Settings | None = None, **options: Any) -> Iterator[SyncAccess]:
    """Open the client for a program without asyncio. Arguments and errors are those of `open_access`.

    It may be opened before a fork, and used or closed in an exit handler. If it is never closed, it flushes at exit.
    """
    drain_seconds = options.pop("drain_seconds", DRAIN_SECONDS)
    loop = LoopThread()
    access = None

    def flush_at_exit() -> None:
        if access is not None and loop.is_started:
            loop.call(partial(access.flush, drain_seconds))

    atexit.register(flush_at_exit)
    try:
        access = loop.call(partial(_create_client, settings, **options))
        loop.call(access.start)
        yield SyncAccess(access, loop)
    finally:
        if not sys.is_finalizing():  # by then the loop's thread no longer runs
            atexit.unregister(flush_at_exit)
            with closing(loop):
                if access is not None and loop.is_started:
                    loop.call(partial(access.close, drain_seconds))
