"""A guard whose lease and fence are in a directory."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from tests.support.directory_objects import DirectoryObjects
from tiering.regions.guard import GuardConfig, LeaseGuard
from tiering.regions.lease import RegionLease
from tiering.regions.stores.fence import WriteFence
from tiering.regions.stores.witness import PlainRecords

EAST = "us-east-1"
WEST = "us-west-2"
OPEN = "open"
SHUT = "shut"


@dataclass(frozen=True)
class FileFence(WriteFence):
    """A reference fence: a file records whether the region may write.

    As in PostgreSQL, fencing defeats a process that was paused while it lifted the fence: it holds the replaced file.
    """

    file: Path
    name: str = "file"

    def block_writes(self) -> None:
        replacement = self.file.with_suffix(f".{os.getpid()}")
        replacement.write_text(SHUT)
        replacement.replace(self.file)

    def is_blocking(self) -> bool:
        return self.file.exists() and self.file.read_text() == SHUT

    def allow_writes(self, confirm) -> None:
        self.file.touch()
        with self.file.open("r+") as session:
            confirm()
            session.write(OPEN)


def lease_in(directory: Path, ttl: timedelta = timedelta(seconds=8)) -> RegionLease:
    places = {name: PlainRecords(DirectoryObjects(directory / name)) for name in (EAST, WEST)}
    return RegionLease(PlainRecords(DirectoryObjects(directory / "witness")), places, ttl)


def config_of(directory: Path, region: str = EAST, fence_after: float = 4.0) -> GuardConfig:
    def report(text: str) -> None:
        with (directory / f"{region}.log").open("a") as log:
            log.write(text + "\n")

    fences = [FileFence(directory / f"{region}.fence")]
    times = {"renew_every": timedelta(seconds=0.2), "fence_after": timedelta(seconds=fence_after)}
    return GuardConfig(region, region == EAST, lease_in(directory), fences, report, **times)


@contextmanager
def running_guard(config: GuardConfig) -> Iterator[LeaseGuard]:
    guard = LeaseGuard(config, lambda _: None)
    stop = threading.Event()
    thread = threading.Thread(target=guard.run, args=(stop,))
    thread.start()
    try:
        yield guard
    finally:
        stop.set()
        thread.join()
