"""The guard of a region: while it is sure that its region is the primary, writes go on; else it fences it.

    sure        the lease was renewed within `fence_after`; that is less than the lease's life, by which others wait
    not ours    another region holds the lease, or ours was ended: fenced at once, and said so
    unknown     neither the witness nor every other region answers: fenced when `fence_after` is over

A guard that is killed, or hangs while its servers live, fences too: a second process (`Watcher`) does it when the first
one has not been sure for that long. Ages are the machine's own, from before each question; no two clocks are compared.

Does not: promote anything, or take the lease from another region.
"""

from __future__ import annotations

import math
import os
import select
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial

from tiering.errors import LeaseHeld, TieringError
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.stores.fence import Fence

RENEW_EVERY, FENCE_AFTER = timedelta(seconds=5), timedelta(seconds=30)
_AGAIN_SECONDS = 1.0
_UNTIL = struct.Struct("<d")


@dataclass(frozen=True)
class Ground:
    """What a guard guards.

    Attributes:
        region: its name.
        is_first: it is the primary where there never was one.
        lease: of all regions.
        fences: of the region's stores.
        tell: told what a person should know.
        renew_every, fence_after: the latter is well below the lease's life.
    """

    region: str
    is_first: bool
    lease: RegionLease
    fences: Sequence[Fence]
    tell: Callable[[str], None]
    renew_every: timedelta = RENEW_EVERY
    fence_after: timedelta = FENCE_AFTER

    def shut(self) -> bool:
        """Fence every store, side by side as one may hang; tell whether all are."""
        problems: list[str] = []

        def shut(fence: Fence) -> None:
            try:
                fence.shut()
            except TieringError as exc:
                problems.append(str(exc))

        threads = [threading.Thread(target=shut, args=(fence,)) for fence in self.fences]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for problem in problems:
            self.tell(f"{self.region}: {problem}")
        return not problems


def seconds_up() -> float:
    """Return the machine's age, which goes on while it sleeps."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)  # on macOS this one counts sleep; time.monotonic() does not


class Guard:
    """Renews the lease, and fences its own region when it cannot.

    Args:
        ground: what it guards.
        say_until: told until when (`seconds_up`) the region may write; `Watcher.say_until`.
    """

    def __init__(self, ground: Ground, say_until: Callable[[float], None]) -> None:
        self._ground, self._say_until = ground, say_until
        self._until = seconds_up() + ground.fence_after.total_seconds()
        self._tenure: Tenure | None = None
        self._have_others_heard = False
        self._lifts = 0
        self.state = "beginning"

    def run(self, stop: threading.Event) -> None:
        """Guard until told to end."""
        while not stop.is_set():
            self.look()
            stop.wait(self._ground.renew_every.total_seconds())

    def look(self) -> None:
        """Renew the lease, or fence."""
        began, ground = seconds_up(), self._ground
        try:
            tenure = self._renew()
        except TieringError as exc:
            if seconds_up() >= self._until:
                self._become("fenced", f"fenced, as nobody says that it is still the primary: {exc}")
                ground.shut()
            else:
                self.state = "unsure"
            return
        if tenure and tenure.region == ground.region and not tenure.is_ended:
            self._may_write(tenure, began)
            return
        now = f"{tenure.region} is, since epoch {tenure.epoch}" if tenure else "nobody is yet"
        if tenure and tenure.is_ended:
            now = f"epoch {tenure.epoch}, of {tenure.region}, was ended"
        self._become("not the primary", f"not the primary: {now}; its stores take no writes")
        if not ground.shut():
            return
        self._say_until(math.inf)  # only now: until the fence stands, the watcher lays it if this process hangs
        if tenure and tenure.region == ground.region:
            with suppress(TieringError):
                ground.lease.say_fenced(tenure)

    def _may_write(self, tenure: Tenure, began: float) -> None:
        ground = self._ground
        if self.state != "primary" or seconds_up() > self._until - ground.fence_after.total_seconds() / 10:
            self._lifts = 3  # the watcher may have fenced, and may still be at it
        self._sure_since(began)  # before any fence is lifted: the watcher lays it again if this process hangs then
        if self._lifts:
            self._lifts -= 1
            for fence in ground.fences:
                try:
                    fence.lift(partial(self._confirm, tenure))
                except TieringError as exc:
                    ground.tell(f"{ground.region}: {exc}")
                    self._lifts += 1
                    return  # the next look lifts it
        self._become("primary", "the primary")

    def _confirm(self, tenure: Tenure) -> None:
        """Renew the lease once more: this process may have been paused since, and another region has taken over."""
        began = seconds_up()
        self._ground.lease.renew(tenure)
        self._sure_since(began)

    def _sure_since(self, began: float) -> None:
        self._until = began + self._ground.fence_after.total_seconds()
        self._say_until(self._until)

    def _renew(self) -> Tenure | None:
        """Renew what is ours; else say whose it is."""
        ground = self._ground
        if self._tenure is None:
            found = ground.lease.look()
            if found is None and ground.is_first:
                found = ground.lease.take(ground.region, datetime.now(UTC))
            if found is None or found.region != ground.region or found.is_ended:
                return found
            self._tenure, self._have_others_heard = found, False
        try:
            ground.lease.renew(self._tenure)
        except LeaseHeld:
            self._tenure = None
            return ground.lease.look()
        if not self._have_others_heard:
            with suppress(TieringError):
                ground.lease.tell_others(self._tenure)
                self._have_others_heard = True
        return self._tenure

    def _become(self, state: str, news: str) -> None:
        if self.state != state:
            self._ground.tell(f"{self._ground.region} is {news}")
        self.state = state


class Watcher:
    """A process of its own that fences when its parent, a guard, was not sure for too long, or is no more.

    Make it before there are threads and connections: it is a fork.
    """

    def __init__(self, ground: Ground) -> None:
        heard, self._say = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(self._say)
            try:
                _watch(ground, heard)
            finally:
                os._exit(0)
        os.close(heard)

    def say_until(self, until: float) -> None:
        """Say until when the region may write."""
        os.write(self._say, _UNTIL.pack(until))

    def end(self) -> None:
        """Leave it alone: it fences when the time is over, unless another guard goes on."""
        os.close(self._say)


def _watch(ground: Ground, heard: int) -> None:
    os.setsid()  # what ends the parent's terminal or group does not end this
    until, has_parent, is_shut = seconds_up() + ground.fence_after.total_seconds(), True, False
    while has_parent or until < math.inf:
        left = None if is_shut or until == math.inf else max(0.0, until - seconds_up())
        if has_parent and select.select([heard], [], [], left)[0]:
            said = os.read(heard, _UNTIL.size * 512)
            has_parent = bool(said)
            if said:
                until, is_shut = _UNTIL.unpack(said[-_UNTIL.size :])[0], False
            continue
        if not has_parent:
            time.sleep(left or 0.0)
            if is_shut or _is_guarded(ground):
                return
        if not is_shut:
            ground.tell(
                f"{ground.region}: its guard was not sure for {ground.fence_after.total_seconds():.0f} s: fenced"
            )
            is_shut = ground.shut()
            if not is_shut:
                time.sleep(_AGAIN_SECONDS)


def _is_guarded(ground: Ground) -> bool:
    """Tell whether another guard of this region has gone on, or has nothing to guard."""
    try:
        found = ground.lease.look()
    except TieringError:
        return False
    return bool(
        found and found.region == ground.region and not found.is_ended and found.silent_for < ground.fence_after
    )
