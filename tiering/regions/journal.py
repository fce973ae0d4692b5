"""The progress of one failover: write-once records in the witness bucket, under `failover/<epoch>/`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from tiering import errors
from tiering.regions.plan.abort import JournalEntry, PromotionEvent, is_aborted
from tiering.stores.epochs import RecordStore
from tiering.stores.limits import parse_json

PREFIX = "failover/"


@dataclass(frozen=True, slots=True)
class FailoverJournal:
    """A record for each completed step, and numbered entries that order a promotion and an abort."""

    witness: RecordStore
    epoch: int

    def note(self, name: str, content: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Write a record unless it exists; return the stored one."""
        if known := self.read(name):
            return known
        with suppress(errors.AlreadyExists):  # the first writer wins
            self.witness.put(self._key(name), json.dumps(content()).encode())
        return self.read(name)

    def read(self, name: str) -> dict[str, Any]:
        """Read a record; empty if there is none."""
        try:
            found = parse_json(self.witness.read(self._key(name)), "read", self._key(name))
        except errors.NotFound:
            return {}
        return found if isinstance(found, dict) else {}

    def entries(self) -> list[JournalEntry]:
        """Read the entries in order."""
        entries: list[JournalEntry] = []
        while found := self.read(f"entry-{len(entries)}"):
            entries.append(JournalEntry(PromotionEvent(found["event"]), found["run"], found["store"]))
        return entries

    def append_after(self, seen: Sequence[JournalEntry], entry: JournalEntry) -> bool:
        """Append an entry, unless another was appended after `seen`; return whether it was."""
        return self.note(f"entry-{len(seen)}", lambda: asdict(entry)) == asdict(entry)

    def append(self, entry: JournalEntry) -> None:
        """Append an entry; raise HeldError if the failover was aborted."""
        while not self.append_after(self.require_active(), entry):
            continue

    def require_active(self) -> list[JournalEntry]:
        """Return the entries; raise HeldError if the failover was aborted."""
        if is_aborted(entries := self.entries()):
            to = self.read("approved")["to"]
            hint = f"Run `tiering failover --to {to} --abort` to finish that and lift any remaining fence."
            raise errors.HeldError("fail over to", to, "it was aborted", hint)
        return entries

    def _key(self, name: str) -> str:
        return f"{PREFIX}{self.epoch:010d}/{name}"
