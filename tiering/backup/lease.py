"""Leases in the vault: of two who want to back up the same thing at once, one is refused.

To take over from a holder without a sign of life, its epoch (`stores/epochs.py`) is closed first; the holder closes it,
too, before it publishes. So of a holder that was thought dead and its successor only one publishes, whatever their
clocks say (fencing).
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from tiering.errors import AlreadyExists, PermanentError, TransientError
from tiering.stores.epochs import CLOSED, HELD, Epochs, Records

EXPIRES_AFTER = timedelta(minutes=2)
_BEATS_PER_LIFE = 4
_BEAT_MIN = timedelta(milliseconds=100)
_HINT = "Wait for it to end; after its death it is free within minutes."
_TAKEN_OVER = "somebody took the lease over, no sign of life having been seen"


@dataclass
class Lease:
    """The right to do something alone, for as long as signs of life are seen.

    Attributes:
        epochs: of what it is for, e.g. a store and source.
        owner: in words, for those who are refused.
        epoch: counts the holders.
    """

    epochs: Epochs
    owner: str
    since: datetime
    epoch: int
    token: str = field(default_factory=lambda: secrets.token_hex(8))
    _is_open: bool = True
    _trouble: PermanentError | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def check(self) -> None:
        """Make sure that nobody took it over.

        Raises:
            LeaseHeld: somebody did.
            PermanentError: signs of life cannot be written.
        """
        if self._trouble:
            raise self._trouble
        newest, objects = self.epochs.newest()
        if newest != self.epoch or (self._is_open and CLOSED in objects):
            raise self.epochs.refusal(_TAKEN_OVER)

    def taken_at(self) -> datetime:
        """Ask the bucket when it was taken, by the bucket's clock."""
        return next(self.epochs.records.names(self.epochs.place(self.epoch) + HELD)).modified_at

    def close_epoch(self) -> None:
        """Close the epoch as its holder, before the one thing that must not be done twice; open a new one if needed.

        Raises:
            LeaseHeld: somebody else closed it.
        """
        with self._lock:
            if not self._is_open:
                self.epoch = self.epochs.enter(self.epoch + 1, self.owner, self.since, self.token)
                self._is_open = True
            if not self.epochs.close(self.epoch, self.token):
                raise self.epochs.refusal(_TAKEN_OVER)
            self._is_open = False

    def release(self) -> None:
        """Let the next one have it; if the bucket is away, they wait for the lease to expire."""
        with self._lock:
            if self._is_open:
                with suppress(TransientError):
                    self.epochs.close(self.epoch, self.token)
            self._is_open = False

    def keep(self, stop: threading.Event, every: timedelta) -> None:
        """Give signs of life until told to stop; the one before is taken away. For a thread of its own."""
        number, last = 0, ""
        while not stop.wait(every.total_seconds()):
            with self._lock:
                name = f"{number:010d}"
                try:
                    if self._is_open:
                        self.epochs.beat(self.epoch, name)
                        self.epochs.forget_beats(self.epoch, filter(None, [last]))
                        last = name
                    number += 1
                except AlreadyExists:
                    number += 1
                except TransientError:
                    continue
                except PermanentError as exc:
                    self._trouble = exc
                    return


@contextmanager
def take(records: Records, subject: str, owner: str, now: datetime, expires_after: timedelta) -> Iterator[Lease]:
    """Take the lease of `subject`, renew it by a thread, and release it at the end.

    Raises:
        LeaseHeld: somebody else has it and gave a sign of life within `expires_after`.
    """
    epochs = Epochs(records, subject, _HINT)
    lease = Lease(epochs, owner, now, _free_epoch(epochs, expires_after))
    epochs.enter(lease.epoch, owner, now, lease.token)
    stop = threading.Event()
    every = max(expires_after / _BEATS_PER_LIFE, _BEAT_MIN)
    thread = threading.Thread(target=lease.keep, args=(stop, every), daemon=True)
    thread.start()
    try:
        yield lease
    finally:
        stop.set()
        thread.join()
        lease.release()


def _free_epoch(epochs: Epochs, expires_after: timedelta) -> int:
    """Return the number that the next holder takes; close the epoch of one that is dead."""
    epoch, objects = epochs.newest()
    if objects and CLOSED not in objects:
        signs = epochs.state(epoch)
        silent_for = signs.silent_for()
        if silent_for is not None and CLOSED not in signs.objects and silent_for < expires_after:
            holder = epochs.read(epoch, HELD)
            raise epochs.refusal(f"{holder.get('owner')} is at it since {holder.get('since')}")
        epochs.close(epoch, "")
    return epoch + 1
