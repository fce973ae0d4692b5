"""Pipelining for document copies: read, validate and write concurrently.

The server works on one connection's request while the client processes another's reply, so neither waits for the
other. The server also reads on two connections at nearly the speed of one each.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from tiering.stores.bson.batches import RawBatch

T = TypeVar("T")


def read_ahead(*sources: Iterable[T]) -> Generator[T, None, None]:
    """Prefetch one batch per source on background threads. One batch is the limit, to bound memory.

    Each source's batches keep their order; the sources are interleaved.
    """
    with ThreadPoolExecutor(len(sources), thread_name_prefix="read") as pool:
        coming = [(lane, pool.submit(next, lane, None)) for lane in map(iter, sources)]
        while coming:
            lane, future = coming.pop(0)
            if (batch := future.result()) is not None:
                coming.append((lane, pool.submit(next, lane, None)))
                yield batch


def write_behind(write: Callable[[RawBatch], T], batches: Iterable[RawBatch]) -> Iterator[T]:
    """Write the batches in order on a background thread while the next is produced, and yield `write`'s results.

    No write is in flight once the generator has exited, for any reason, so the caller can then remove or repeat a copy.
    """
    with ThreadPoolExecutor(1, thread_name_prefix="write") as pool:
        in_flight: Future[T] | None = None
        for batch in batches:
            before = in_flight
            if before:
                before.result()  # do not start the next write if this one failed
            in_flight = pool.submit(write, batch)
            if before:
                yield before.result()
        if in_flight:
            yield in_flight.result()
