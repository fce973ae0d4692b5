"""Read, process and write batches of rows concurrently, as a pipeline that uses a bounded amount of memory.

The pipeline uses threads. They can run in parallel because the database drivers, Arrow and Tiering's compiled functions
release the GIL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor


def read_ahead[T](*sources: Iterable[T]) -> Generator[T]:
    """Iterate over the batches of several sources, while background threads fetch the next batch of each source.

    Only one batch per source is fetched ahead, to limit memory use. Each source's batches keep their order, but batches
    of different sources are interleaved.
    """
    with ThreadPoolExecutor(len(sources), thread_name_prefix="read") as pool:
        prefetches = [(iterator, pool.submit(next, iterator, None)) for iterator in map(iter, sources)]
        while prefetches:
            iterator, future = prefetches.pop(0)
            if (batch := future.result()) is not None:
                prefetches.append((iterator, pool.submit(next, iterator, None)))
                yield batch


def map_in_background[T, Result](
    process: Callable[[T], Result], batches: Iterable[T], lanes: int = 1
) -> Iterator[Result]:
    """Apply `process` to each batch on up to `lanes` background threads, and yield the results in order.

    Once the generator has exited, for any reason, no call is still running. The caller can then safely delete or repeat
    whatever the calls were writing.
    """
    with ThreadPoolExecutor(lanes, thread_name_prefix="process") as pool:
        in_flight: deque[Future[Result]] = deque()
        for batch in batches:
            # Wait first, so that no call starts after a failure has been seen.
            results = [in_flight.popleft().result()] if len(in_flight) == lanes else []
            in_flight.append(pool.submit(process, batch))
            yield from results
        yield from (future.result() for future in in_flight)
