"""The guard: it renews its region's lease, and fences the region when it cannot. This prevents split-brain.

    renewed     within `fence_after`: writes continue. Other regions wait for the lease's TTL, which is longer
    lost        another region holds the lease, or ours was revoked: fence at once, and confirm that in the witness
    unknown     the witness and at least one other region are unreachable: fence when `fence_after` has passed

If the guard is killed or hangs, a second process (`FencingWatchdog`) fences the region at the same deadline.
Deadlines use the local uptime, read before each renewal; clocks of different machines are never compared.

With `decide: automatic`, the guard of the next region also starts the failover (`take_over_if_due`).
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

from typing_extensions import override

from tiering.backup.stores.postgres.wal import places_of
from tiering.errors import LeaseHeld, PolicyError, SettingsError, TieringError
from tiering.model.regions import Decide
from tiering.regions.config import RegionConfiguration, read_regions
from tiering.regions.failover import Failover, open_failover, switch
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.plan.failover import automatic_refusals, choose_successor
from tiering.regions.servers import fences_of
from tiering.regions.stores.fence import WriteFence
from tiering.service import Reporter, Service
from tiering.settings import RegionSettings, Settings, load_region_settings, load_settings

RENEW_EVERY, FENCE_AFTER = timedelta(seconds=5), timedelta(seconds=30)
_AGAIN_SECONDS = 1.0
_UNTIL = struct.Struct("<d")


@dataclass(frozen=True)
class GuardConfig:
    """What a guard and its watchdog protect.

    Attributes:
        region: the region's name.
        is_first: it becomes the primary if no region has ever held the lease.
        fences: one for each of its stores.
        report: receives messages for the operator.
        fence_after: must be well below the lease's TTL.
    """

    region: str
    is_first: bool
    lease: RegionLease
    fences: Sequence[WriteFence]
    report: Callable[[str], None]
    renew_every: timedelta = RENEW_EVERY
    fence_after: timedelta = FENCE_AFTER

    def fence(self) -> bool:
        """Fence all stores, in parallel because one may hang; return whether all succeeded."""
        problems: list[str] = []

        def block(fence: WriteFence) -> None:
            try:
                fence.block_writes()
            except TieringError as exc:
                problems.append(str(exc))

        threads = [threading.Thread(target=block, args=(fence,)) for fence in self.fences]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for problem in problems:
            self.report(f"{self.region}: {problem}")
        return not problems


def seconds_up() -> float:
    """Return the machine's uptime, including the time it was suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)  # on macOS this one counts sleep; time.monotonic() does not


class LeaseGuard:
    """Renews the lease, and fences its own region when it cannot.

    Args:
        config: what it protects.
        set_deadline: receives the uptime until which the region may write; see `FencingWatchdog.set_deadline`.
    """

    def __init__(self, config: GuardConfig, set_deadline: Callable[[float], None]) -> None:
        self._config, self._set_deadline = config, set_deadline
        self._until = seconds_up() + config.fence_after.total_seconds()
        self._tenure: Tenure | None = None
        self._is_published = False
        self._lifts = 0
        self.state = "beginning"

    def run(self, stop: threading.Event) -> None:
        """Renew the lease periodically until stopped."""
        while not stop.is_set():
            self.check()
            stop.wait(self._config.renew_every.total_seconds())

    def check(self) -> None:
        """Renew the lease once, or fence the region."""
        began, config = seconds_up(), self._config
        try:
            tenure = self._renew()
        except TieringError as exc:
            if seconds_up() >= self._until:
                self._become("fenced", f"fenced because its lease cannot be renewed: {exc}")
                config.fence()
            else:
                self.state = "unsure"
            return
        if tenure and tenure.region == config.region and not tenure.is_revoked:
            self._may_write(tenure, began)
            return
        why = f"{tenure.region} holds the lease, epoch {tenure.epoch}" if tenure else "no region holds the lease yet"
        if tenure and tenure.is_revoked:
            why = f"the lease of {tenure.region}, epoch {tenure.epoch}, was revoked"
        self._become("not the primary", f"not the primary: {why}; its stores reject writes")
        if not config.fence():
            return
        self._set_deadline(math.inf)  # only now: if this process hangs while fencing, the watchdog must finish
        if tenure and tenure.region == config.region:
            with suppress(TieringError):
                config.lease.confirm_fenced(tenure)

    def _may_write(self, tenure: Tenure, began: float) -> None:
        config = self._config
        if self.state != "primary" or seconds_up() > self._until - config.fence_after.total_seconds() / 10:
            self._lifts = 3  # the watchdog may have fenced the region, or may still be fencing it
        self._extend_deadline(began)  # before unfencing, so that the watchdog fences again if this process hangs
        if self._lifts:
            self._lifts -= 1
            for fence in config.fences:
                try:
                    fence.allow_writes(partial(self._confirm, tenure))
                except TieringError as exc:
                    config.report(f"{config.region}: {exc}")
                    self._lifts += 1
                    return  # retried by the next check
        self._become("primary", "the primary")

    def _confirm(self, tenure: Tenure) -> None:
        """Renew the lease again: this process may have been paused while another region took over."""
        began = seconds_up()
        self._config.lease.renew(tenure)
        self._extend_deadline(began)

    def _extend_deadline(self, began: float) -> None:
        self._until = began + self._config.fence_after.total_seconds()
        self._set_deadline(self._until)

    def _renew(self) -> Tenure | None:
        """Renew the lease if this region holds it; return the current tenure."""
        config = self._config
        if self._tenure is None:
            found = config.lease.current()
            if found is None and config.is_first:
                found = config.lease.take(config.region, datetime.now(UTC))
            if found is None or found.region != config.region or found.is_revoked:
                return found
            self._tenure, self._is_published = found, False
        try:
            config.lease.renew(self._tenure)
        except LeaseHeld:
            self._tenure = None
            return config.lease.current()
        if not self._is_published:
            with suppress(TieringError):
                config.lease.publish_epoch(self._tenure)
                self._is_published = True
        return self._tenure

    def _become(self, state: str, description: str) -> None:
        if self.state != state:
            self._config.report(f"{self._config.region} is {description}")
        self.state = state


class FencingWatchdog:
    """A child process that fences the region when its guard misses the deadline or exits.

    Create it before any threads and connections, because it forks.
    """

    def __init__(self, config: GuardConfig) -> None:
        reader, self._pipe = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(self._pipe)
            try:
                _watch(config, reader)
            finally:
                os._exit(0)
        os.close(reader)

    def set_deadline(self, until: float) -> None:
        """Set the uptime until which the region may write."""
        os.write(self._pipe, _UNTIL.pack(until))

    def detach(self) -> None:
        """Leave the watchdog running: it fences at the deadline, unless another guard renews the lease."""
        os.close(self._pipe)


def _watch(config: GuardConfig, reader: int) -> None:
    os.setsid()  # survive signals to the parent's terminal or process group
    until, has_parent, is_fenced = seconds_up() + config.fence_after.total_seconds(), True, False
    while has_parent or until < math.inf:
        left = None if is_fenced or until == math.inf else max(0.0, until - seconds_up())
        if has_parent and select.select([reader], [], [], left)[0]:
            data = os.read(reader, _UNTIL.size * 512)
            has_parent = bool(data)
            if data:
                until, is_fenced = _UNTIL.unpack(data[-_UNTIL.size :])[0], False
            continue
        if not has_parent:
            time.sleep(left or 0.0)
            if is_fenced or _is_guarded(config):
                return
        if not is_fenced:
            config.report(
                f"{config.region}: fencing after {config.fence_after.total_seconds():.0f} s without a renewal"
            )
            is_fenced = config.fence()
            if not is_fenced:
                time.sleep(_AGAIN_SECONDS)


def _is_guarded(config: GuardConfig) -> bool:
    """Return whether another guard of this region is renewing the lease."""
    try:
        found = config.lease.current()
    except TieringError:
        return False
    return bool(
        found and found.region == config.region and not found.is_revoked and found.silent_for < config.fence_after
    )


class RegionGuard(Service):
    """The `tiering guard` service: the guard of this region, its watchdog, and automatic failover.

    Create it before starting any thread, because it forks the watchdog.
    """

    def __init__(self, report: Reporter) -> None:
        settings = load_settings()
        regions = read_regions(settings)
        lease = regions.lease() if regions else None
        if regions is None or lease is None:
            hint = "Set regions in the policy file and the witness bucket in .env.<region> (docs/guides/regions.md)."
            raise PolicyError("guard", "regions", "no witness is configured", hint)
        fences = fences_of(regions.places | {regions.own: _own_settings(regions)}, regions.own)
        self._regions = regions
        self._config = GuardConfig(regions.own, regions.own == regions.policy.primary, lease, fences, report)
        self._watchdog = FencingWatchdog(self._config)
        self._guard = LeaseGuard(self._config, self._watchdog.set_deadline)

    def run(self, stop: threading.Event) -> None:
        """Run until stopped. Afterwards the watchdog fences the region, unless another guard starts in time."""
        settings, policy, config = self._regions.settings, self._regions.policy, self._config
        try:
            config.lease.require_exclusive()
        except TieringError as exc:  # failovers are refused; exiting would also fence the primary
            config.report(f"ALARM: no failover is possible: {exc}")
        if policy.decide is Decide.AUTOMATIC:
            failover = open_failover(settings, policy, config.region, config.report)
            threading.Thread(target=_stand_by, args=(settings, failover, stop), name="stand by", daemon=True).start()
        try:
            self._guard.run(stop)
        finally:
            self._watchdog.detach()
            if self._guard.state == "primary":
                seconds = config.fence_after.total_seconds()
                config.report(f"{config.region} will be fenced in {seconds:.0f} s unless a guard is started again")

    @override
    def status(self) -> str:
        return f"{self._config.region}: {self._guard.state}"

    @override
    def result(self) -> dict[str, object]:
        return {"region": self._config.region, "state": self._guard.state}


def _own_settings(regions: RegionConfiguration) -> RegionSettings:
    """Return the servers of this region only: a multi-host URL would fence whichever server is primary.

    Raises:
        SettingsError: there is no `.env.<this region>`, and a PostgreSQL URL has several hosts.
    """
    if own := load_region_settings(regions.settings, regions.own, is_own=False):
        return own
    own = regions.places[regions.own]
    if any(len(places_of(url)) > 1 for url in (own.hot_pg_url, own.warm_pg_url) if url):
        hint = f"Create .env.{regions.own} with only the servers of this region (docs/guides/regions.md)."
        raise SettingsError("guard", regions.own, "its PostgreSQL URL has several hosts", hint)
    return own


def _stand_by(settings: Settings, failover: Failover, stop: threading.Event) -> None:
    """Run automatic failover (`decide: automatic`) until stopped. Each reason that prevents it is logged once."""
    reported = ""
    while not stop.wait(RENEW_EVERY.total_seconds()):
        try:
            why_not = take_over_if_due(settings, failover)
        except TieringError as exc:
            why_not = str(exc)
        if why_not and why_not != reported:
            failover.report(f"no automatic failover to {failover.to}: {why_not}")
        reported = why_not


def take_over_if_due(settings: Settings, failover: Failover) -> str:
    """Fail over if the primary's lease has expired, or resume an automatic failover. Return what prevents it."""
    approver, tenure = f"the guard of {failover.to}", failover.lease.current(failover.to)
    if tenure is None:
        return ""
    is_next = choose_successor(failover.policy, tenure.region) == failover.to
    is_begun = failover.begun_by(tenure) == approver
    if not is_begun and not (is_next and tenure.silent_for >= failover.lease.ttl):
        return ""
    silent_since, plan = datetime.now(UTC) - tenure.silent_for, failover.plan()
    if not is_begun and (reasons := automatic_refusals(failover.policy, plan, silent_since)):
        return "; ".join(reasons)
    switch(settings, failover, plan, approver, plan.phrase)
    return ""
