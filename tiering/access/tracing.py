"""OpenTelemetry spans around the client's calls, enabled by TIERING_TRACES.

A span records the operation, the key kind or dataset, and the error type, but never a key, value or user. It goes to
the application's tracer provider. Tracing is a subclass so that it costs nothing when it is off.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from opentelemetry import trace

from tiering.access.client import Access
from tiering.access.plan.keys import Key

TRACED = ("get", "look", "get_many", "read_row", "read", "write", "delete", "put", "preload")


class TracedAccess(Access):
    """The client, with a span around each method in TRACED."""


def _trace_method(name: str) -> Callable[..., Awaitable[Any]]:
    method = getattr(Access, name)
    subject_parameter = list(inspect.signature(method).parameters)[1]

    @functools.wraps(method)
    async def call(self: Access, /, *arguments: Any, **options: Any) -> Any:
        subject = arguments[0] if arguments else options.get(subject_parameter)
        first = subject[0] if isinstance(subject, list | tuple) and subject else subject
        attributes = {"tiering.kind": first.kind.name} if isinstance(first, Key) else {"tiering.dataset": str(first)}
        tracer = trace.get_tracer("tiering.access")
        with tracer.start_as_current_span(
            f"tiering.{name}", attributes=attributes, record_exception=False, set_status_on_exception=False
        ) as span:
            try:
                return await method(self, *arguments, **options)
            except Exception as exc:
                span.set_attribute("error.type", type(exc).__name__)  # the message may name a user
                span.set_status(trace.StatusCode.ERROR)
                raise

    return call


for _name in TRACED:
    setattr(TracedAccess, _name, _trace_method(_name))
