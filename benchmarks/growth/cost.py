"""Measure growth in CPU seconds of this process and PostgreSQL together."""

from __future__ import annotations

import resource
import time
from collections.abc import Callable, Mapping, Sequence

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Row
from tiering.embedded.progress import measure_work

FLAT = 1.5


def unit_counts(ground: BenchmarkContext) -> tuple[int, ...]:
    """List the numbers of units at which growth is measured."""
    return ground.size((40, 120), (40, 400, 4_000))


def cost(ground: BenchmarkContext, action: Callable[[], object], servers: Sequence[str] = ("postgres",)) -> float:
    """Count an action's CPU seconds in this process, its subprocesses and the servers."""
    pids = [pid for server in servers for pid in ground.stack.pids(server)]
    assert pids, "the stack is up"

    def used() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime + measure_work(pids)[0]

    before = used()
    action()
    return used() - before


def told(seconds: Mapping[int, float], what: str) -> str:
    """Write the seconds at each size as a row's note."""
    sizes = ", ".join(f"{size:,}" for size in seconds)
    figures = ", ".join(f"{one:.3g}" for one in seconds.values())
    return f"CPU seconds at {sizes} {what}: {figures}"


def level(name: str, seconds: Mapping[int, float], what: str) -> Row:
    """A cost that is to be the same at the largest size as at the smallest."""
    least = seconds[min(seconds)]
    most = seconds[max(seconds)]
    peer = f"at {min(seconds):,} {what}"
    return Row(name, "s", most, least, peer, most / least, FLAT, most / least <= FLAT, told(seconds, what))


def in_step(name: str, seconds: Mapping[int, float], what: str) -> Row:
    """A cost that must grow no faster than the size, between the two largest sizes."""
    *_, smaller, largest = sorted(seconds)
    ratio = seconds[largest] / seconds[smaller]
    bar = FLAT * largest / smaller
    peer = f"at {smaller:,} {what}"
    return Row(name, "s", seconds[largest], seconds[smaller], peer, ratio, bar, ratio <= bar, told(seconds, what))
