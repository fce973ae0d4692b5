"""The CPU seconds of a client and its server together."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import psutil

SAMPLE_SECONDS = 0.01


def cpu_seconds(server_pid: int) -> float:
    """Sum the CPU seconds of this process and of a server that is a single process."""
    return time.process_time() + sum(psutil.Process(server_pid).cpu_times()[:2])


@contextmanager
def sample_cpu_seconds(server_pid: int) -> Iterator[list[tuple[float, float]]]:
    """Collect pairs of `perf_counter` and `cpu_seconds` during the block, to measure a part of one function call."""
    samples = [(time.perf_counter(), cpu_seconds(server_pid))]
    has_ended = threading.Event()

    def sample() -> None:
        is_last = False
        while not is_last:
            is_last = has_ended.wait(SAMPLE_SECONDS)
            samples.append((time.perf_counter(), cpu_seconds(server_pid) - time.thread_time()))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        has_ended.set()
        thread.join()
