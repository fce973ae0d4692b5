"""Implement leases (locks that expire) as objects in a bucket, for backups and regional failover.

Each new holder of a lease starts a numbered term, called an epoch. An epoch consists of these objects, where the
subject is the name of the thing that is locked:

    lease/<subject>/<epoch>/held              identifies the holder
    lease/<subject>/<epoch>/beat-<name>       records a renewal; earlier renewals are deleted
    lease/<subject>/<epoch>/knock-<token>     a temporary object whose timestamp gives the bucket's current time
    lease/<subject>/<epoch>/closed            says that the holder or the next holder has ended the epoch

Objects are never overwritten, so every race has one winner and a closed epoch never reopens. Only the bucket's
timestamps are compared, so the clients' clocks do not matter.

The rules for taking over a lease are in `backup/lease.py` and `regions/lease.py`.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Protocol

from tiering.errors import AlreadyExists, LeaseHeld
from tiering.stores.limits import parse_json
from tiering.stores.ports import ObjectStat

LEASES = "lease/"
HELD = "held"
CLOSED = "closed"
BEAT = "beat-"
_PROBE = "knock-"


class RecordStore(Protocol):
    """The interface to the storage of a lease's small, write-once objects.

    The objects are encrypted in the backup repository, or unencrypted where there is no key.
    """

    def put(self, name: str, data: bytes) -> object:
        """Store an object.

        Raises:
            AlreadyExists: the name is taken.
        """

    def read(self, name: str) -> bytes:
        """Return an object's bytes."""

    def list_objects(self, prefix: str) -> Iterator[ObjectStat]:
        """List the objects whose names start with `prefix`."""

    def discard(self, names: Sequence[str]) -> None:
        """Delete objects, except those under Object Lock."""


@dataclass(frozen=True, slots=True)
class EpochState:
    """The state of one holder's term (epoch) of a lease, as read from the bucket that stores the lease.

    Attributes:
        objects: The time at which each of the epoch's objects was written, by name. Temporary objects are left out.
        now: The current time according to the bucket.
    """

    objects: dict[str, datetime]
    now: datetime

    def time_since_renewal(self) -> timedelta | None:
        """Return the time since the lease was last acquired or renewed, or None if it was never acquired.

        A renewal that was written after the lease was closed is ignored. The holder checks after every renewal, so it
        knows that it has lost the lease.
        """
        renewals = [at for name, at in self.objects.items() if name == HELD or name.startswith(BEAT)]
        if not renewals:
            return None
        renewed_at = min(max(renewals), self.objects.get(CLOSED, self.now))
        return self.now - renewed_at


@dataclass(frozen=True)
class EpochLog:
    """Reads and writes the objects that make up one lease in a bucket. Each holder's term is a numbered epoch.

    Attributes:
        hint: The advice to show in `LeaseHeld` errors.
    """

    records: RecordStore
    subject: str
    hint: str

    def epoch_prefix(self, epoch: int) -> str:
        """Return the key prefix of the objects that belong to one holder's term (epoch) of the lease."""
        return f"{LEASES}{self.subject}/{epoch:010d}/"

    def newest_epoch(self) -> tuple[int, dict[str, datetime]]:
        """Return the number of the lease's latest term (epoch), and the write time of each of its objects by name.

        Return `(0, {})` if the lease has never been acquired.
        """
        epochs: dict[int, dict[str, datetime]] = {}
        for stat in self.records.list_objects(f"{LEASES}{self.subject}/"):
            _, epoch, name = stat.key.rsplit("/", 2)
            epochs.setdefault(int(epoch), {})[name] = stat.modified_at
        newest = max(epochs, default=0)
        return newest, epochs.get(newest, {})

    def read_state(self, epoch: int) -> EpochState:
        """List the objects of one term (epoch) of the lease, and get the bucket's current time by writing a temporary
        object.
        """
        probe_key = f"{self.epoch_prefix(epoch)}{_PROBE}{secrets.token_hex(8)}"
        self.records.put(probe_key, b"")
        # List after the knock: if this process is paused in between, the holder appears more recent, never older.
        write_times = {stat.key: stat.modified_at for stat in self.records.list_objects(self.epoch_prefix(epoch))}
        self.records.discard([probe_key])
        by_name = {key.rpartition("/")[2]: at for key, at in write_times.items()}
        objects = {name: at for name, at in by_name.items() if not name.startswith(_PROBE)}
        return EpochState(objects, write_times[probe_key])

    def acquire_epoch(self, epoch: int, owner: str, since: datetime, token: str, process: str = "") -> int:
        """Acquire the lease under the given epoch number, and return that number.

        `process` identifies the caller, so that another process on the same machine can tell when the holder has died.

        Raises:
            LeaseHeld: Another process acquired the lease first.
        """
        record = json.dumps({"owner": owner, "since": since.isoformat(), "token": token, "process": process}).encode()
        if not self.put_once(epoch, HELD, record, token):
            raise self.lease_held_error("another process took the lease at the same time")
        # After a stale listing, this epoch may be one that has since been closed and deleted.
        if self.newest_epoch()[0] != epoch:
            self.close(epoch, token)
            raise self.lease_held_error("another process took the lease in the meantime")
        return epoch

    def close(self, epoch: int, token: str) -> bool:
        """End one holder's term (epoch) of the lease. Return False if another process has already ended it."""
        return self.put_once(epoch, CLOSED, json.dumps({"token": token}).encode(), token)

    def put_once(self, epoch: int, name: str, data: bytes, token: str) -> bool:
        """Create one of the lease's objects unless it exists, and return whether the caller was the one who wrote it.

        If the existing object contains `token`, it counts as the caller's own write whose response was lost.
        """
        try:
            self.records.put(self.epoch_prefix(epoch) + name, data)
            return True
        except AlreadyExists:
            return bool(token) and self.read(epoch, name).get("token") == token

    def read(self, epoch: int, name: str) -> dict[str, object]:
        """Read one of the lease's JSON objects, such as `held`, for the given epoch number."""
        key = self.epoch_prefix(epoch) + name
        record = parse_json(self.records.read(key), "lease", key)
        return record if isinstance(record, dict) else {}

    def write_renewal(self, epoch: int, name: str) -> None:
        """Renew the lease by writing an empty object, whose timestamp shows that the holder is still alive.

        Raises:
            AlreadyExists: the name is taken.
        """
        self.records.put(f"{self.epoch_prefix(epoch)}{BEAT}{name}", b"")

    def delete_renewals(self, epoch: int, names: Iterable[str]) -> None:
        """Delete the objects that recorded earlier renewals of the lease."""
        if old_keys := [f"{self.epoch_prefix(epoch)}{BEAT}{name}" for name in names]:
            self.records.discard(old_keys)

    def lease_held_error(self, cause: str) -> LeaseHeld:
        """Create the error for a process that cannot have the lease."""
        return LeaseHeld("lease", self.subject, cause, self.hint)


def past_epoch_names(records: RecordStore, before: datetime) -> list[str]:
    """List the lease objects that can be deleted, because they belong to earlier holders and predate `before`."""
    newest: dict[str, int] = {}
    objects: list[tuple[str, int, ObjectStat]] = []
    for stat in records.list_objects(LEASES):
        subject, epoch, _ = stat.key.rsplit("/", 2)
        newest[subject] = max(newest.get(subject, 0), int(epoch))
        objects.append((subject, int(epoch), stat))

    # The newest epoch stays even if it is closed, because the next epoch's number is derived from it.
    recent_epochs = {(subject, epoch) for subject, epoch, stat in objects if stat.modified_at >= before}
    return [
        stat.key
        for subject, epoch, stat in objects
        if epoch < newest[subject] and (subject, epoch) not in recent_epochs
    ]
