"""Numbered epochs of write-once objects: of two who want to be the only one, one is refused.

    lease/<subject>/<epoch>/held              who took it
    lease/<subject>/<epoch>/beat-<name>       a sign of life; the one before is taken away
    lease/<subject>/<epoch>/knock-<token>     somebody else asks: its time is the bucket's clock
    lease/<subject>/<epoch>/closed            the epoch is over: closed by its holder or its successor

Every object is written under a new name or not at all, so each question has one winner, and an epoch that was closed is
never open again. Why the knock: ages are differences between two times of the bucket; nobody's own clock counts.

Does not: decide who may take over when. `backup/lease.py` does for a store's backups, `regions/lease.py` for a
region.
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
HELD, CLOSED, BEAT, _KNOCK = "held", "closed", "beat-", "knock-"


class Records(Protocol):
    """Small write-once objects: the vault's sealed ones, or plain ones where there is no key."""

    def put(self, name: str, data: bytes) -> object:
        """Store an object.

        Raises:
            AlreadyExists: the name is taken.
        """

    def read(self, name: str) -> bytes:
        """Return an object's bytes."""

    def names(self, prefix: str) -> Iterator[ObjectStat]:
        """List what begins with `prefix`."""

    def discard(self, names: Sequence[str]) -> None:
        """Destroy objects; those under lock stay."""


@dataclass(frozen=True, slots=True)
class Signs:
    """What an epoch's objects tell.

    Attributes:
        objects: when each was written, by its name within the epoch; knocks are left out.
        now: the bucket's clock.
    """

    objects: dict[str, datetime]
    now: datetime

    def silent_for(self) -> timedelta | None:
        """Say how long ago its holder was surely still sure of it; None if there never was a sign.

        What comes after the closing is none: its holder looks after each, and finds that it is over.
        """
        heard = [at for name, at in self.objects.items() if name == HELD or name.startswith(BEAT)]
        return self.now - min(max(heard), self.objects.get(CLOSED, self.now)) if heard else None


@dataclass(frozen=True)
class Epochs:
    """The epochs of one subject.

    Attributes:
        hint: what those may do who are refused.
    """

    records: Records
    subject: str
    hint: str

    def place(self, epoch: int) -> str:
        """Return where an epoch's objects are."""
        return f"{LEASES}{self.subject}/{epoch:010d}/"

    def newest(self) -> tuple[int, dict[str, datetime]]:
        """Return the newest epoch and when its objects were written, by name; 0 and nothing if there was none."""
        epochs: dict[int, dict[str, datetime]] = {}
        for stat in self.records.names(f"{LEASES}{self.subject}/"):
            _, epoch, name = stat.key.rsplit("/", 2)
            epochs.setdefault(int(epoch), {})[name] = stat.modified_at
        newest = max(epochs, default=0)
        return newest, epochs.get(newest, {})

    def signs(self, epoch: int) -> Signs:
        """Look at an epoch by the bucket's clock."""
        knock = f"{self.place(epoch)}{_KNOCK}{secrets.token_hex(8)}"
        self.records.put(knock, b"")
        # Listed only now: who asks may have been held up.
        written = {stat.key: stat.modified_at for stat in self.records.names(self.place(epoch))}
        self.records.discard([knock])
        named = {key.rpartition("/")[2]: at for key, at in written.items()}
        return Signs({name: at for name, at in named.items() if not name.startswith(_KNOCK)}, written[knock])

    def enter(self, epoch: int, owner: str, since: datetime, token: str) -> int:
        """Be the holder of an epoch.

        Raises:
            LeaseHeld: somebody else is.
        """
        record = json.dumps({"owner": owner, "since": since.isoformat(), "token": token}).encode()
        if not self.put_own(epoch, HELD, record, token):
            raise self.refusal("somebody else took it in the same moment")
        # Whoever listed long ago may enter an epoch that was over and swept meanwhile.
        if self.newest()[0] != epoch:
            self.close(epoch, token)
            raise self.refusal("somebody else took it meanwhile")
        return epoch

    def close(self, epoch: int, token: str) -> bool:
        """End an epoch; False if somebody else did."""
        return self.put_own(epoch, CLOSED, json.dumps({"token": token}).encode(), token)

    def put_own(self, epoch: int, name: str, data: bytes, token: str) -> bool:
        """Write an object once; True also if a lost answer hid that it was we who wrote it."""
        try:
            self.records.put(self.place(epoch) + name, data)
            return True
        except AlreadyExists:
            return bool(token) and self.read(epoch, name).get("token") == token

    def read(self, epoch: int, name: str) -> dict[str, object]:
        """Return one of an epoch's records."""
        whole = self.place(epoch) + name
        record = parse_json(self.records.read(whole), "lease", whole)
        return record if isinstance(record, dict) else {}

    def beat(self, epoch: int, name: str) -> None:
        """Give a sign of life.

        Raises:
            AlreadyExists: the name is taken.
        """
        self.records.put(f"{self.place(epoch)}{BEAT}{name}", b"")

    def forget_beats(self, epoch: int, names: Iterable[str]) -> None:
        """Take away signs of life that have a newer one behind them."""
        if spent := [f"{self.place(epoch)}{BEAT}{name}" for name in names]:
            self.records.discard(spent)

    def refusal(self, cause: str) -> LeaseHeld:
        """Make the error for who is refused."""
        return LeaseHeld("lease", self.subject, cause, self.hint)


def past_epoch_names(records: Records, before: datetime) -> list[str]:
    """Name the objects of epochs that ended before `before` and have a newer one: nobody needs them."""
    newest: dict[str, int] = {}
    objects: list[tuple[str, int, ObjectStat]] = []
    for stat in records.names(LEASES):
        subject, epoch, _ = stat.key.rsplit("/", 2)
        newest[subject] = max(newest.get(subject, 0), int(epoch))
        objects.append((subject, int(epoch), stat))
    late = {(subject, epoch) for subject, epoch, stat in objects if stat.modified_at >= before}
    return [stat.key for subject, epoch, stat in objects if epoch < newest[subject] and (subject, epoch) not in late]
