"""Split a stream of items into batches with a limited number of items or a limited total size.

Batching keeps SQL statements and buffers small, however much data is processed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice


def batched[T](items: Iterable[T], count: int) -> Iterator[list[T]]:
    """Yield the items in lists of `count`. The last list may be shorter."""
    remaining = iter(items)
    while batch := list(islice(remaining, count)):
        yield batch


def batched_within(values: Iterable[bytes], bytes_max: int, count_max: int | None = None) -> Iterator[list[bytes]]:
    """Group byte strings into lists of at most `bytes_max` bytes and `count_max` values.

    A value that is larger than `bytes_max` gets a list of its own.
    """
    batch: list[bytes] = []
    size_bytes = 0
    for value in values:
        if batch and (len(batch) == count_max or size_bytes + len(value) > bytes_max):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(value)
        size_bytes += len(value)
    if batch:
        yield batch


def batched_until[T](items: Iterable[T], bytes_enough: int, size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Group items into lists, and yield each list as soon as its total size reaches `bytes_enough`, without reading
    ahead.
    """
    batch: list[T] = []
    size_bytes = 0
    for item in items:
        batch.append(item)
        size_bytes += size_of(item)
        if size_bytes >= bytes_enough:
            yield batch
            batch = []
            size_bytes = 0
    if batch:
        yield batch
