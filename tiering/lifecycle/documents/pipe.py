"""Documents on their way from one collection to another: read, judged and written at the same time.

The server works for one connection while we work on what another has sent: by turns, each would wait for the other.
And it reads for two connections nearly as fast as for one.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from tiering.stores.bson.batches import RawBatch

T = TypeVar("T")


def read_ahead(*sources: Iterable[T]) -> Generator[T, None, None]:
    """Read the next batch of each source on a thread of its own while others are in use; no more, for the memory.

    The batches of one source come in their order; those of several by turns.
    """
    with ThreadPoolExecutor(len(sources), thread_name_prefix="read") as pool:
        coming = [(lane, pool.submit(next, lane, None)) for lane in map(iter, sources)]
        while coming:
            lane, future = coming.pop(0)
            if (batch := future.result()) is not None:
                coming.append((lane, pool.submit(next, lane, None)))
                yield batch


def write_behind(write: Callable[[RawBatch], T], batches: Iterable[RawBatch]) -> Iterator[T]:
    """Write every batch, in their order, on a thread of its own while the next one is got.

    Whatever ends this early, nothing is being written any more when it has ended: a copy is taken back, or made
    anew, only after that.

    Returns:
        What `write` says of each.
    """
    with ThreadPoolExecutor(1, thread_name_prefix="write") as pool:
        under_way: Future[T] | None = None
        for batch in batches:
            before = under_way
            if before:
                before.result()  # one at a time: the next is not begun when this one failed
            under_way = pool.submit(write, batch)
            if before:
                yield before.result()
        if under_way:
            yield under_way.result()
