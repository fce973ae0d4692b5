"""Open the access client from settings and policies, for programs with asyncio and for those without."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial, update_wrapper
from typing import Any, Concatenate, ParamSpec, TypeVar

from anyio.from_thread import BlockingPortal, start_blocking_portal
from prometheus_client import CollectorRegistry

from tiering.access.client import DRAIN_SECONDS, Access
from tiering.access.metrics import Metrics
from tiering.access.read.by_key import Budgets
from tiering.context import load_policies
from tiering.model import Policies
from tiering.settings import Settings, load_settings

Asked = ParamSpec("Asked")
Answered = TypeVar("Answered")


@asynccontextmanager
async def open_access(
    settings: Settings | None = None,
    *,
    policies: Policies | None = None,
    budgets: Budgets | None = None,
    registry: CollectorRegistry | None = None,
    drain_seconds: float = DRAIN_SECONDS,
) -> AsyncIterator[Access]:
    """Open the client; at the end flush what is buffered and close it.

    Opens also where servers are away: calls then answer as docs/guides/access.md says.

    Args:
        settings: where the servers are; default: environment and `.env`.
        policies: the datasets; default: the settings' policy file.
        budgets: seconds per path.
        registry: for the metrics; default: one of its own (`access.metrics.registry`).
        drain_seconds: longest wait for buffered writes at the end.

    Raises:
        SettingsError, PolicyError: a setting or the policy file is wrong.
    """
    chosen = settings or load_settings()
    known = policies or load_policies(chosen.policies)
    kind: type[Access] = Access
    if chosen.traces:
        from tiering.access.tracing import TracedAccess  # what it imports is paid by those who trace

        kind = TracedAccess
    access = kind(chosen, known, budgets or Budgets(), Metrics(registry))
    try:
        await access.start()
        yield access
    finally:
        await access.close(drain_seconds)


def _waiting(
    method: Callable[Concatenate[Access, Asked], Coroutine[Any, Any, Answered]],
) -> Callable[Concatenate[SyncAccess, Asked], Answered]:
    """Make a method that does the same, and returns when it is done."""

    def call(self: SyncAccess, /, *args: Asked.args, **options: Asked.kwargs) -> Answered:
        # By its name: a client that traces has methods of its own.
        own: Callable[Asked, Coroutine[Any, Any, Answered]] = getattr(self._access, method.__name__)
        answer: Answered = self._loop.call(partial(own, *args, **options))
        return answer

    return update_wrapper(call, method)


class SyncAccess:
    """What `Access` does, without `await`. Any thread may call it; a coroutine may not, it would stop its loop."""

    def __init__(self, access: Access, loop: BlockingPortal) -> None:
        self._access, self._loop = access, loop

    get = _waiting(Access.get)
    get_many = _waiting(Access.get_many)
    look = _waiting(Access.look)
    put = _waiting(Access.put)
    forget = _waiting(Access.forget)
    preload = _waiting(Access.preload)
    read = _waiting(Access.read)
    read_row = _waiting(Access.read_row)
    recent = _waiting(Access.recent)
    sentiment_by_hour = _waiting(Access.sentiment_by_hour)
    correlate = _waiting(Access.correlate)
    write = _waiting(Access.write)
    flush = _waiting(Access.flush)
    recover = _waiting(Access.recover)


@contextmanager
def open_sync_access(settings: Settings | None = None, **options: Any) -> Iterator[SyncAccess]:
    """Open the client for a program without asyncio; takes and raises what `open_access` does."""
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(open_access(settings, **options)) as access:
        yield SyncAccess(access, loop)
