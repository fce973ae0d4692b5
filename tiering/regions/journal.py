"""Record the progress of a failover, so that any process can resume the failover after an interruption.

The records are write-once objects under `failover/<epoch>/`, where the epoch numbers the primary's term. They are
stored in the witness, the S3 bucket that also records which region is the primary.
"""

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
    """The progress log of one failover, stored in the witness bucket.

    Each completed step has a record. Numbered entries decide whether a promotion or an abort came first.
    """

    witness: RecordStore
    epoch: int

    def record_once(self, name: str, content: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Write a record unless it exists; return the stored one."""
        if record := self.read(name):
            return record
        with suppress(errors.AlreadyExists):  # the first writer wins
            self.witness.put(self._key(name), json.dumps(content()).encode())
        return self.read(name)

    def read(self, name: str) -> dict[str, Any]:
        """Read a record; empty if there is none."""
        try:
            record = parse_json(self.witness.read(self._key(name)), "read", self._key(name))
        except errors.NotFound:
            return {}
        return record if isinstance(record, dict) else {}

    def entries(self) -> list[JournalEntry]:
        """Read the entries in order."""
        entries: list[JournalEntry] = []
        while record := self.read(f"entry-{len(entries)}"):
            entries.append(JournalEntry(PromotionEvent(record["event"]), record["run"], record["store"]))
        return entries

    def append_after(self, known_entries: Sequence[JournalEntry], entry: JournalEntry) -> bool:
        """Append an entry, unless another was appended after `known_entries`; return whether that worked."""
        return self.record_once(f"entry-{len(known_entries)}", lambda: asdict(entry)) == asdict(entry)

    def append(self, entry: JournalEntry) -> None:
        """Append an entry; raise HeldError if the failover was aborted."""
        while not self.append_after(self.require_active(), entry):
            continue

    def require_active(self) -> list[JournalEntry]:
        """Return the entries; raise HeldError if the failover was aborted."""
        if is_aborted(entries := self.entries()):
            target = self.read("approved")["to"]
            hint = f"To finish the abort and unblock writes, run `tiering failover --to {target} --abort`."
            raise errors.HeldError("fail over to", target, "this failover was aborted", hint)
        return entries

    def _key(self, name: str) -> str:
        return f"{PREFIX}{self.epoch:010d}/{name}"
