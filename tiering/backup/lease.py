"""Leases (expiring locks) in the backup repository, which prevent concurrent backups of the same source.

Each new holder of a lease gets a higher number, called an epoch (`stores/epochs.py`). An epoch can be closed only once.
The holder must close its epoch before it publishes a backup, and a process that takes over an expired lease must close
that same epoch. Only one of the two processes can succeed, whatever their clocks show, so a holder that was wrongly
presumed dead cannot publish. A lease also ends when its holder's process is seen to be gone.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from tiering.embedded import has_exited, identify_self
from tiering.errors import AlreadyExists, KeyMissing, LeaseHeld, NoProgress, PermanentError, TransientError
from tiering.stores.activity import ignore_this_thread, record_store_call
from tiering.stores.epochs import CLOSED, HELD, EpochLog, RecordStore

log = logging.getLogger(__name__)


EXPIRES_AFTER = timedelta(minutes=2)
WAIT_MAX = timedelta(hours=24)
_WAIT_POLL_SECONDS_MAX = 15.0
_RENEWALS_PER_EXPIRY = 4
_RENEWAL_INTERVAL_MIN = timedelta(milliseconds=100)
_POLLS_PER_EXPIRY = 60
_HINT = "Wait for the other process to finish. If that process has died, its lease (lock) expires within minutes."
_TAKEN_OVER = "the lease expired, and another process took it over"


@dataclass
class BackupLease:
    """An exclusive lock on one server's backups, which expires unless its holder keeps renewing it.

    Attributes:
        epochs: The records, in the backup repository, of the lock's successive holders.
        owner: A description of the holder, which is shown to processes that cannot get the lock.
        epoch: The holder's sequence number, which increases with every new holder.
    """

    epochs: EpochLog
    owner: str
    since: datetime
    epoch: int
    token: str = field(default_factory=lambda: secrets.token_hex(8))
    _is_open: bool = True
    _trouble: PermanentError | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def check(self) -> None:
        """Check that the lease is still held.

        Raises:
            LeaseHeld: another process took it over.
            PermanentError: it cannot be renewed.
        """
        if self._trouble:
            raise self._trouble
        newest_epoch, objects = self.epochs.newest_epoch()
        if newest_epoch != self.epoch or (self._is_open and CLOSED in objects):
            raise self.epochs.lease_held_error(_TAKEN_OVER)

    def taken_at(self) -> datetime:
        """Return when the lease was acquired, by the bucket's clock."""
        return next(self.epochs.records.list_objects(self.epochs.epoch_prefix(self.epoch) + HELD)).modified_at

    def close_epoch(self) -> None:
        """End this holder's term (epoch) of the lease, which confirms that no other process has taken the lease over.

        Only one process can end a given epoch, so this is called just before an action that only one holder may take,
        such as adding a backup to the catalogue. If this holder has already ended its epoch, it first acquires the next
        epoch.

        Raises:
            LeaseHeld: Another process has taken the lease over.
        """
        with self._lock:
            if not self._is_open:
                # A closed epoch leaves the lease free. To publish again, the holder competes for the next epoch.
                self.epoch = self.epochs.acquire_epoch(
                    self.epoch + 1, self.owner, self.since, self.token, identify_self()
                )
                self._is_open = True
            if not self.epochs.close(self.epoch, self.token):
                raise self.epochs.lease_held_error(_TAKEN_OVER)
            self._is_open = False

    def release(self) -> None:
        """Release the lease. If the bucket is unreachable, the next holder has to wait for it to expire."""
        with self._lock:
            if self._is_open:
                with suppress(TransientError):
                    self.epochs.close(self.epoch, self.token)
            self._is_open = False

    def renew(self, stop: threading.Event, interval: timedelta, renewals_max: int = 1) -> None:
        """Renew the lease until `stop` is set, deleting the previous renewal records. Runs in its own thread."""
        # Renewals continue while a backup hangs, so the watchdog must not count them as progress.
        ignore_this_thread()
        number = 0
        old_names: list[str] = []
        while not stop.wait(interval.total_seconds()):
            with self._lock:
                name = f"{number:010d}"
                try:
                    if self._is_open:
                        # The new renewal is written first, so that a contender never finds the epoch without one.
                        self.epochs.write_renewal(self.epoch, name)
                        if len(old_names) >= renewals_max:
                            self.epochs.delete_renewals(self.epoch, old_names)
                            old_names = []
                        old_names.append(name)
                    number += 1
                except AlreadyExists:
                    # An earlier attempt stored this renewal. Only a new name gets a new timestamp.
                    number += 1
                except TransientError:
                    continue
                except PermanentError as exc:
                    self._trouble = exc
                    return


@contextmanager
def hold_lease(
    records: RecordStore,
    subject: str,
    owner: str,
    now: datetime,
    expires_after: timedelta,
    *,
    awaits_expiry: bool = False,
    outage_max: timedelta = timedelta(),
    renewals_max: int = 1,
) -> Iterator[BackupLease]:
    """Hold an expiring lock (a lease) on `subject` during the block, renewing it in a background thread.

    Old renewal records are deleted `renewals_max` at a time, because a deletion takes three requests.

    With `awaits_expiry`, an existing lease does not cause an error right away. The call waits up to `expires_after`,
    and fails only if the holder renews the lease, which shows that the holder is alive.

    A live holder cannot renew its lease during an outage of the bucket, which it waits out for up to `outage_max`. If a
    lease expired less than `outage_max` ago, its holder is therefore given time to renew it before it is taken over.

    Raises:
        LeaseHeld: another process holds the lease and has renewed it within `expires_after`.
    """
    epochs = EpochLog(records, subject, _HINT)
    if awaits_expiry:
        _await_renewal_or_expiry(epochs, expires_after)
    lease = BackupLease(epochs, owner, now, _free_epoch(epochs, expires_after, outage_max))
    epochs.acquire_epoch(lease.epoch, owner, now, lease.token, identify_self())

    stop = threading.Event()
    interval = max(expires_after / _RENEWALS_PER_EXPIRY, _RENEWAL_INTERVAL_MIN)
    thread = threading.Thread(target=lease.renew, args=(stop, interval, renewals_max), daemon=True)
    thread.start()
    try:
        yield lease
    finally:
        stop.set()
        thread.join()
        lease.release()


def retry_when_released[Result](
    records: RecordStore, subject: str, expires_after: timedelta, wait_max: timedelta, work: Callable[[], Result]
) -> Result:
    """Run `work`, waiting and retrying whenever it fails because the lease on `subject` is held.

    The waiting cannot happen inside `hold_lease`, because a backup has already read its start time when it calls that
    function. Restores choose a backup by its start time, so `work` must run from the beginning, and read the time
    again, after the wait.

    Raises:
        NoProgress: the lease was not free within `wait_max`.
    """
    epochs = EpochLog(records, subject, _HINT)
    deadline = time.monotonic() + wait_max.total_seconds()
    while True:
        try:
            return work()
        except LeaseHeld as exc:
            if exc.subject != subject:
                raise
            holder: str | None = exc.cause

        log.warning("waiting for the lease of %s: %s", subject, holder)
        pause_seconds = 0.1
        while holder:
            if time.monotonic() >= deadline:
                hint = "If that process hangs, stop it. Then run the command again."
                raise NoProgress(
                    "lease", subject, f"the lease (lock) on these backups was not released in time: {holder}", hint
                )
            time.sleep(pause_seconds)
            # Waiting counts as progress for this run's watchdog. A holder that hangs has its own watchdog.
            record_store_call()
            pause_seconds = min(1.5 * pause_seconds, _WAIT_POLL_SECONDS_MAX)
            holder = _find_holder(epochs, epochs.newest_epoch()[0], expires_after)


def _await_renewal_or_expiry(epochs: EpochLog, expires_after: timedelta) -> None:
    epoch, objects = epochs.newest_epoch()
    if not objects or CLOSED in objects or not (holder := _find_holder(epochs, epoch, expires_after)):
        return
    seconds = expires_after.total_seconds()
    log.warning(
        "lease of %s: %s; waiting up to %.0f s to see whether that process is alive", epochs.subject, holder, seconds
    )
    for _ in range(_POLLS_PER_EXPIRY + 1):
        time.sleep(seconds / _POLLS_PER_EXPIRY)
        state = epochs.read_state(epoch)
        if state.objects.keys() - objects.keys() or (state.time_since_renewal() or timedelta()) >= expires_after:
            return


def _free_epoch(epochs: EpochLog, expires_after: timedelta, outage_max: timedelta) -> int:
    """Return the sequence number (epoch) for the next holder of a lease; raise LeaseHeld if the lease is in use.

    If the previous holder's lease has expired, it is first marked as ended.
    """
    epoch, objects = epochs.newest_epoch()
    if objects and CLOSED not in objects:
        holder = _find_holder(epochs, epoch, expires_after)
        # The lease expired recently enough for its holder to be waiting out an outage of the bucket.
        if not holder and outage_max and _find_holder(epochs, epoch, expires_after + outage_max):
            holder = _await_late_renewal(epochs, epoch, expires_after)
        if holder:
            raise epochs.lease_held_error(holder)
        # The former holder can no longer publish. It does not matter which contender closes the epoch, because only one
        # of them can acquire the next.
        epochs.close(epoch, "")
    return epoch + 1


def _await_late_renewal(epochs: EpochLog, epoch: int, expires_after: timedelta) -> str | None:
    """Wait three renewal intervals for an expired lease to be renewed; describe its holder, or return None."""
    log.warning("the lease of %s has expired; waiting to see whether its holder is back", epochs.subject)
    for _ in range(3 * _POLLS_PER_EXPIRY // _RENEWALS_PER_EXPIRY):
        time.sleep(expires_after.total_seconds() / _POLLS_PER_EXPIRY)
        if holder := _find_holder(epochs, epoch, expires_after):
            return holder
    return None


def _find_holder(epochs: EpochLog, epoch: int, expires_after: timedelta) -> str | None:
    """Describe the process that holds a lease; return None if the lease is over or the process is gone."""
    state = epochs.read_state(epoch)
    silent_for = state.time_since_renewal()
    if silent_for is None or CLOSED in state.objects or silent_for >= expires_after:
        return None
    try:
        holder = epochs.read(epoch, HELD)
    except KeyMissing:
        return "a process with another backup key holds the lease"
    if has_exited(str(holder.get("process", ""))):
        return None
    return f"{holder.get('owner')} has held the lease since {holder.get('since')}"
