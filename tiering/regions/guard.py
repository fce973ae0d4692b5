"""Implement `tiering guard`, which prevents two regions from accepting writes at once (split-brain).

The guard is a process that keeps renewing the lease that makes its region the primary. The lease is stored in an S3
bucket called the witness. If the guard cannot renew the lease, it blocks writes to its region's databases, which is
called fencing. There are three cases:

- The lease was renewed within the period `fence_after`. Writes continue. Other regions must wait for the lease's TTL,
  which is longer than `fence_after`.
- Another region holds the lease, or the lease was revoked. The guard blocks writes at once, and records in the witness
  that it has done so.
- The witness and at least one other region are unreachable. The guard blocks writes when `fence_after` has passed.

A new guard has no renewal to count from, so it blocks writes at once if its first renewal fails. Between renewals, the
guard fences a server that starts while the region has no lease, and lifts a fence that it finds while it has one.

If the guard is killed or hangs, a second process (`FencingWatchdog`) blocks writes at the same deadline. Deadlines use
the local uptime, read before each renewal, so clocks of different machines are never compared. With `decide:
automatic`, the guard of the next region also starts the failover (`take_over_if_due`).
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
from typing import override

from tiering.backup import addresses_of
from tiering.errors import LeaseHeld, PolicyError, SettingsError, TieringError, TransientError
from tiering.model.regions import Decide
from tiering.process.service import Reporter, Service
from tiering.regions.config import RegionConfiguration, read_regions
from tiering.regions.failover import Failover, open_failover, run_switch
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.plan.failover import automatic_refusals, choose_successor
from tiering.regions.servers import open_fences
from tiering.regions.stores.fence import WriteFence
from tiering.settings import RegionSettings, Settings, load_region_settings, load_settings

RENEW_EVERY = timedelta(seconds=5)
FENCE_AFTER = timedelta(seconds=30)
_RIGHTS_CHECK_SECONDS = 30.0
_RETRY_SECONDS = 1.0
_STARTING_POLL_SECONDS = 0.1
_STARTING_SECONDS = 30.0
"""How long after a server was last unreachable it is polled every `_STARTING_POLL_SECONDS`."""
_WITNESS_PRECISION_SECONDS = 2.0
"""The possible error in the age of a lease renewal, which is computed from two whole-second S3 timestamps."""
_DEADLINE_FORMAT = struct.Struct("<d")


@dataclass(frozen=True)
class GuardConfig:
    """The settings shared by `tiering guard` and its watchdog process, which block a region's writes.

    Attributes:
        region: The name of the region in which the guard runs.
        is_first: Whether this region becomes the primary if no region has ever held the lease.
        fences: For each of the region's servers, the object that blocks and allows its writes.
        report: A function that receives messages for the operator.
        fence_after: How long after the last lease renewal writes are blocked. It must be well below the lease's TTL.
    """

    region: str
    is_first: bool
    lease: RegionLease
    fences: Sequence[WriteFence]
    report: Callable[[str], None]
    renew_every: timedelta = RENEW_EVERY
    fence_after: timedelta = FENCE_AFTER

    def fence(self) -> bool:
        """Block writes on all servers, in parallel because one may hang; return whether all succeeded."""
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


def uptime_seconds() -> float:
    """Return the machine's uptime, including the time it was suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)  # on macOS this one counts sleep; time.monotonic() does not


class LeaseGuard:
    """Renews the lease that makes this region the primary, and blocks the region's writes when it cannot.

    Args:
        config: The region, its lease, and the servers whose writes are blocked.
        set_deadline: A function that receives the machine uptime until which the region may write. See
            `FencingWatchdog.set_deadline`.
    """

    def __init__(self, config: GuardConfig, set_deadline: Callable[[float], None]) -> None:
        self._config = config
        self._set_deadline = set_deadline
        self._until = -math.inf
        self._tenure: Tenure | None = None
        self._has_found_fence = False
        self._weakness = ""
        self._is_published = False
        self._lifts = 0
        self.state = "beginning"

    def run(self, stop: threading.Event) -> None:
        """Renew the lease periodically until stopped."""
        # In a thread, because a slow store must not delay the renewals.
        threading.Thread(target=self._watch_rights, args=(stop,), name="fencing rights", daemon=True).start()
        for fence in self._config.fences:
            threading.Thread(target=self._watch_fence, args=(fence, stop), name=fence.name, daemon=True).start()
        while not stop.is_set():
            self.check()
            stop.wait(self._config.renew_every.total_seconds())

    def check(self) -> None:
        """Renew the lease once. Block this region's writes if the lease is lost or its renewal is overdue."""
        # Read the clock before the renewal, so that a slow response cannot move the deadline past the lease's expiry.
        started_at = uptime_seconds()
        config = self._config
        try:
            tenure = self._renew()
        except TieringError as exc:
            if uptime_seconds() >= self._until:
                self._set_state("fenced", f"blocking writes because its lease cannot be renewed: {exc}")
                config.fence()
            else:
                self.state = "unsure"
            return

        if tenure and tenure.region == config.region and not tenure.is_revoked:
            self._act_as_primary(tenure, started_at)
            return

        reason = f"{tenure.region} holds the lease, epoch {tenure.epoch}" if tenure else "no region holds the lease yet"
        if tenure and tenure.is_revoked:
            reason = f"the lease of {tenure.region}, epoch {tenure.epoch}, was revoked"
        self._until = -math.inf
        self._set_state("not the primary", f"not the primary, and blocks its writes: {reason}")

        # A confirmation lets the successor skip the TTL, so it is written only when every store is fenced.
        if not config.fence():
            return

        # Disarm the watchdog only now: it must finish the fencing if this process hangs.
        self._set_deadline(math.inf)
        if tenure and tenure.region == config.region:
            with suppress(TieringError):
                config.lease.confirm_fenced(tenure)

    def check_rights(self, tenure: Tenure) -> None:
        """Check that the guard is able to block writes in each store, and record the result with the lease.

        A failover must not rely on the lease's expiry if the guard could not have blocked writes.
        """
        config = self._config
        obstacles = []
        weaknesses = []
        is_complete = True
        for fence in config.fences:
            try:
                if cause := fence.fencing_obstacle():
                    obstacles.append(f"{fence.name}: {cause}")
                elif cause := fence.weakness():
                    weaknesses.append(f"{fence.name}: {cause}")
            except TransientError:
                is_complete = False  # a store that is down keeps its last verdict
            except TieringError as exc:
                obstacles.append(f"{fence.name}: {exc.cause}")

        weakness = "; ".join(weaknesses)
        if is_complete and weakness != self._weakness:
            config.report(f"WARNING: {weakness}" if weakness else f"the fence of {config.region} refuses connections")
            self._weakness = weakness

        obstacle = f"the guard of {config.region} cannot fence {'; '.join(obstacles)}" if obstacles else ""
        if (obstacle or is_complete) and obstacle != config.lease.read_fencing_obstacle():
            config.report(f"ALARM: {obstacle}" if obstacle else f"the guard of {config.region} can fence again")
            config.lease.record_fencing_obstacle(tenure, obstacle)

    def _watch_rights(self, stop: threading.Event) -> None:
        while not stop.wait(_RETRY_SECONDS):
            if tenure := self._tenure:
                with suppress(TieringError):  # the witness is unreachable
                    self.check_rights(tenure)
                stop.wait(_RIGHTS_CHECK_SECONDS)

    def _watch_fence(self, fence: WriteFence, stop: threading.Event) -> None:
        """Keep one server's fence in step with the lease between two checks, which can be slow in a partition."""
        down_at = -math.inf
        began_at = uptime_seconds()
        while True:
            pause = _STARTING_POLL_SECONDS if uptime_seconds() - down_at < _STARTING_SECONDS else _RETRY_SECONDS
            try:
                if uptime_seconds() < self._until:
                    pause = self._config.renew_every.total_seconds()
                    if fence.is_blocking():
                        self._has_found_fence = True
                elif fence.is_open() and not self._is_spared(fence, began_at, down_at) and self._lacks_lease():
                    fence.block_writes()
            except TransientError:
                down_at = uptime_seconds()
                pause = min(pause, _STARTING_POLL_SECONDS) if down_at >= self._until else pause
            except TieringError:
                pause = self._config.renew_every.total_seconds()  # `check` and `check_rights` report it
            if stop.wait(pause):
                return

    def _is_spared(self, fence: WriteFence, began_at: float, down_at: float) -> bool:
        """Return whether a server may accept writes until the first check ends, so that a restart interrupts none.

        A server that has just started is not spared. At boot, it is often ready before the guard is.
        """
        if self.state != "beginning" or down_at > -math.inf:
            return False
        return uptime_seconds() - began_at < _RETRY_SECONDS or not fence.has_started_within(self._config.fence_after)

    def _lacks_lease(self) -> bool:
        if self.state == "not the primary":
            with suppress(TieringError):  # a failover may have promoted this region since the last check
                return self._config.lease.primary() != self._config.region
        return uptime_seconds() >= self._until

    def _act_as_primary(self, tenure: Tenure, started_at: float) -> None:
        config = self._config
        if self._has_found_fence:
            # Another process has fenced the region, such as the watchdog of an earlier guard.
            self._has_found_fence = False
            self._lifts = max(self._lifts, 1)
        if self.state != "primary" or uptime_seconds() > self._until - config.fence_after.total_seconds() / 10:
            # The watchdog may have fenced the region, or may still be doing so. The fences are therefore lifted in
            # several consecutive checks.
            self._lifts = 3

        # Set the deadline before lifting the fences, so that the watchdog fences again if this process hangs.
        self._extend_deadline(started_at)
        if self._lifts:
            self._lifts -= 1
            for fence in config.fences:
                try:
                    fence.allow_writes(partial(self._confirm_lease, tenure))
                except TieringError as exc:
                    config.report(f"{config.region}: {exc}")
                    self._lifts += 1
                    return  # retried by the next check
        self._set_state("primary", "the primary")

    def _confirm_lease(self, tenure: Tenure) -> None:
        """Renew the lease again just before writes are allowed.

        This process may have been paused since the last renewal, while another region took over.
        """
        started_at = uptime_seconds()
        self._config.lease.renew(tenure)
        self._extend_deadline(started_at)

    def _extend_deadline(self, started_at: float) -> None:
        self._until = started_at + self._config.fence_after.total_seconds()
        self._set_deadline(self._until)

    def _renew(self) -> Tenure | None:
        """Renew the lease if this region holds it; return the lease's current term, whoever holds it."""
        config = self._config
        if self._tenure is None:
            tenure = _read_tenure(config)
            if tenure is None and config.is_first:
                tenure = config.lease.take(config.region, datetime.now(UTC))
            if tenure is None or tenure.region != config.region or tenure.is_revoked:
                return tenure
            self._tenure = tenure
            self._is_published = False

        try:
            config.lease.renew(self._tenure)
        except LeaseHeld:
            self._tenure = None
            return config.lease.current_tenure()

        if not self._is_published:
            with suppress(TieringError):
                config.lease.publish_epoch(self._tenure)
                self._is_published = True
        return self._tenure

    def _set_state(self, state: str, description: str) -> None:
        if self.state != state:
            self._config.report(f"{self._config.region} is {description}")
        self.state = state


def _read_tenure(config: GuardConfig) -> Tenure | None:
    """Read the lease's current term from the witness, or from the other regions if they know it as this region's."""
    try:
        tenure = config.lease.current_tenure()
    except TieringError:
        if tenure := config.lease.published_tenure(config.region):
            return tenure
        raise
    with suppress(TieringError):  # the witness may have lost its records, which a renewal restores
        tenure = tenure or config.lease.published_tenure(config.region)
    return tenure


class FencingWatchdog:
    """A child process that blocks the region's writes if `tiering guard` hangs or exits without a successor.

    Create it before any threads and connections, because it forks.
    """

    def __init__(self, config: GuardConfig) -> None:
        reader, self._pipe = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            # The child sees the guard's exit as end of file only if it holds no write end itself.
            os.close(self._pipe)
            try:
                _run_watchdog(config, reader)
            finally:
                # The child must neither return into the guard's code nor run its exit handlers.
                os._exit(0)
        os.close(reader)

    def set_deadline(self, deadline: float) -> None:
        """Tell the watchdog to block the region's writes when the machine's uptime reaches `deadline` seconds."""
        os.write(self._pipe, _DEADLINE_FORMAT.pack(deadline))

    def detach(self) -> None:
        """Leave the watchdog running. It blocks writes at the deadline, unless a new guard renews the lease."""
        os.close(self._pipe)


def _run_watchdog(config: GuardConfig, reader: int) -> None:
    os.setsid()  # survive signals to the parent's terminal or process group
    deadline = uptime_seconds() + config.fence_after.total_seconds()
    has_parent = True
    last_read_at = uptime_seconds()
    is_fenced = False

    # An infinite deadline means that the guard has fenced the region itself, so the watchdog can exit with it.
    while has_parent or deadline < math.inf:
        seconds_left = None if is_fenced or deadline == math.inf else max(0.0, deadline - uptime_seconds())
        if has_parent and select.select([reader], [], [], seconds_left)[0]:
            data = os.read(reader, _DEADLINE_FORMAT.size * 512)
            has_parent = bool(data)
            last_read_at = uptime_seconds()
            if data:
                # Several deadlines may be queued in the pipe, and only the newest counts.
                deadline = _DEADLINE_FORMAT.unpack(data[-_DEADLINE_FORMAT.size :])[0]
                is_fenced = False
            continue

        # The guard has exited. A restarted guard has until the deadline to renew the lease.
        if not has_parent and (is_fenced or _await_other_guard(config, last_read_at, seconds_left or 0.0)):
            return
        if not is_fenced:
            config.report(
                f"{config.region}: fencing after {config.fence_after.total_seconds():.0f} s without a renewal"
            )
            is_fenced = config.fence()
            if not is_fenced:
                time.sleep(_RETRY_SECONDS)


def _await_other_guard(config: GuardConfig, exited_at: float, seconds: float) -> bool:
    """Wait up to `seconds` for another `tiering guard` to renew this region's lease, and return whether one did.

    `exited_at` is when the watched guard process exited. That process may have renewed the lease just before it died,
    so only a clearly later renewal counts.
    """
    is_guarded = threading.Event()
    is_over = threading.Event()

    def poll() -> None:
        while not is_over.wait(_RETRY_SECONDS / 2):
            seconds_since_exit = uptime_seconds() - exited_at
            with suppress(TieringError):
                tenure = _read_tenure(config)
                if tenure is None or tenure.region != config.region or tenure.is_revoked:
                    continue
                if tenure.silent_for.total_seconds() + _WITNESS_PRECISION_SECONDS < seconds_since_exit:
                    is_guarded.set()

    # In a thread, because an unreachable witness must not delay the fence.
    threading.Thread(target=poll, name="other guard", daemon=True).start()
    is_guarded.wait(seconds + _WITNESS_PRECISION_SECONDS)
    is_over.set()
    return is_guarded.is_set()


class RegionGuard(Service):
    """The `tiering guard` service, which blocks this region's writes when it may no longer be the primary.

    The service also starts automatic failovers, if the policy asks for them. Create it before starting any thread,
    because it forks a watchdog process.
    """

    def __init__(self, report: Reporter) -> None:
        settings = load_settings()
        regions = read_regions(settings)
        lease = regions.lease() if regions else None
        if regions is None or lease is None:
            hint = "Set regions in the policy file and the witness bucket in .env.<region> (docs/optional/regions.md)."
            raise PolicyError(
                "guard",
                "regions",
                "no witness is configured. The witness is a bucket that records which region is the primary",
                hint,
            )
        fences = open_fences(regions.places | {regions.own: _own_settings(regions)}, regions.own)
        self._regions = regions
        self._config = GuardConfig(regions.own, regions.own == regions.policy.primary, lease, fences, report)
        self._watchdog = FencingWatchdog(self._config)
        self._guard = LeaseGuard(self._config, self._watchdog.set_deadline)

    def run(self, stop: threading.Event) -> None:
        """Run until stopped. The watchdog then blocks the region's writes, unless a new guard starts in time."""
        settings = self._regions.settings
        policy = self._regions.policy
        config = self._config
        # In a thread, because an unreachable witness must not delay the first check.
        threading.Thread(target=self._check_witness, name="witness", daemon=True).start()
        if policy.decide is Decide.AUTOMATIC:
            failover = open_failover(settings, policy, config.region, config.report)
            threading.Thread(
                target=_run_automatic_failover, args=(settings, failover, stop), name="stand by", daemon=True
            ).start()
        try:
            self._guard.run(stop)
        finally:
            self._watchdog.detach()
            if self._guard.state == "primary":
                seconds = config.fence_after.total_seconds()
                config.report(f"{config.region} will be fenced in {seconds:.0f} s unless a guard is started again")

    def _check_witness(self) -> None:
        try:
            self._config.lease.require_exclusive()
        except TieringError as exc:
            # Keep running: an exit would fence a healthy primary, and failovers check the witness themselves.
            self._config.report(f"ALARM: no failover is possible: {exc}")

    @override
    def status(self) -> str:
        return f"{self._config.region}: {self._guard.state}"

    @override
    def result(self) -> dict[str, object]:
        return {"region": self._config.region, "state": self._guard.state}


def _own_settings(regions: RegionConfiguration) -> RegionSettings:
    """Return settings that list only the servers of this region.

    With a URL that has several hosts, the guard would block writes on whichever server is the primary, even in another
    region.

    Raises:
        SettingsError: There is no `.env.<this region>` file, and a PostgreSQL URL has several hosts.
    """
    if region := load_region_settings(regions.settings, regions.own, is_own=False):
        return region
    region = regions.places[regions.own]
    if any(len(addresses_of(url)) > 1 for url in (region.hot_pg_url, region.warm_pg_url) if url):
        hint = f"Create .env.{regions.own} with only the servers of this region (docs/optional/regions.md)."
        raise SettingsError(
            "guard",
            regions.own,
            "the region's PostgreSQL URL has several hosts, so the guard could block writes on another region's server",
            hint,
        )
    return region


def _run_automatic_failover(settings: Settings, failover: Failover, stop: threading.Event) -> None:
    """Run automatic failover (`decide: automatic`) until stopped. Each reason that prevents it is logged once."""
    last_obstacle = ""
    while not stop.wait(RENEW_EVERY.total_seconds()):
        try:
            obstacle = take_over_if_due(settings, failover)
        except TieringError as exc:
            obstacle = str(exc)
        if obstacle and obstacle != last_obstacle:
            failover.report(f"no automatic failover to {failover.to}: {obstacle}")
        last_obstacle = obstacle


def take_over_if_due(settings: Settings, failover: Failover) -> str:
    """Fail over if the primary's lease has expired, or resume an automatic failover.

    Return the reasons that prevent a due failover, or an empty string.
    """
    approver = f"the guard of {failover.to}"
    tenure = failover.lease.current_tenure(failover.to)
    if tenure is None:
        return ""
    is_next = choose_successor(failover.policy, tenure.region) == failover.to
    is_begun = failover.unfinished_approver(tenure) == approver
    if not is_begun and not (is_next and tenure.silent_for >= failover.lease.ttl):
        return ""
    silent_since = datetime.now(UTC) - tenure.silent_for
    plan = failover.plan()
    if not is_begun and (reasons := automatic_refusals(failover.policy, plan, silent_since)):
        return "; ".join(reasons)

    # Planning waits for the unreachable servers, and the primary may have returned meanwhile.
    latest = failover.lease.current_tenure(failover.to)
    if not is_begun and latest and latest.silent_for < failover.lease.ttl:
        return ""
    run_switch(settings, failover, plan, approver, plan.phrase)
    return ""
