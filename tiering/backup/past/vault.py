"""A view of the backup repository as it was at an earlier time, which hides everything uploaded since then.

Disaster recovery tests use this view to measure how much data a disaster at that time would have lost. The object
store's timestamps decide what is hidden, because the commit times inside the WAL or oplog do not show when it was
uploaded.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import override

from tiering.backup.catalogue import REMOVED, Catalogue
from tiering.backup.past.merges import read_merged_parts
from tiering.backup.plan.cutoff import contains_range, estimate_clock_offset, is_stored_by, select_held_ranges
from tiering.backup.records import RECORDS_PREFIX
from tiering.backup.vault.encrypted import Vault
from tiering.errors import NotFound, TieringError
from tiering.model.backup import LogRange, StoreName, lsn_number
from tiering.stores.limits import RECORD_RATIO_MAX
from tiering.stores.ports import ObjectStat

_UPLOAD_WAIT = timedelta(seconds=2)
_LOG_PREFIX = "log/"
_DATED_PREFIXES = (RECORDS_PREFIX, "history/", "primary/", "fork/")
"""The prefixes of the records that are hidden if they were stored after the cutoff.

A restore chooses its backup from these records. A backup's data needs no filter, as it is older than its record.
"""


class PastVault(Vault):
    """A view of the backup repository as it was at the time `at`. Thread-safe.

    `clock_offset` is how far the object store's clock is ahead of this machine's.
    """

    def __init__(self, vault: Vault, at: datetime, clock_offset: timedelta = timedelta(0)) -> None:
        super().__init__(vault._objects, vault._keys, vault.transfer)
        self.at = at
        self._cutoff = at + clock_offset
        self._present = Catalogue(vault)
        self._archives: dict[tuple[str, str], dict[str, LogRange]] = {}
        self._last_merged: tuple[LogRange, bytes] | None = None
        self._lock = threading.Lock()

    @override
    def list_objects(self, prefix: str, *, after: str = "") -> Iterator[ObjectStat]:
        if prefix.startswith(_LOG_PREFIX):
            for name, span in self._list_archive(prefix).items():
                if name.startswith(prefix) and name > after:
                    yield ObjectStat(name, span.stored.stored_bytes, "", span.stored_at)
            return
        for stat in super().list_objects(prefix, after=after):
            is_later = stat.key.startswith(_DATED_PREFIXES) and not is_stored_by(stat.modified_at, self._cutoff)
            # A backup that has expired since stays expired, because its data is gone.
            if not is_later or stat.key.endswith(REMOVED):
                yield stat

    @override
    def read(self, name: str, *, ratio: int = RECORD_RATIO_MAX, limit: int = 0) -> bytes:
        try:
            return super().read(name, ratio=ratio, limit=limit)
        except NotFound:
            part = self._list_archive(name).get(name) if name.startswith(_LOG_PREFIX) else None
            if part is None or (merged := self._read_merged(part, ratio, limit)) is None:
                raise
        return _extract_part(part, *merged)

    def _list_archive(self, prefix: str) -> dict[str, LogRange]:
        """Return the WAL or oplog ranges that existed at the cutoff for the source in `prefix`, keyed by name."""
        _, store, source, *_ = prefix.split("/")
        with self._lock:
            if (store, source) not in self._archives:
                # An upload that was in flight has to arrive first, or it would be taken for a lost range.
                time.sleep(max(0.0, (self.at + _UPLOAD_WAIT - datetime.now(UTC)).total_seconds()))
                ranges = self._present.logs(StoreName(store), source)
                # The merges are read second: a part that the listing has missed was recorded before its deletion.
                parts = read_merged_parts(self._present.vault, StoreName(store), source, self._cutoff)
                by_name = {span.stored.name: span for span in (*parts, *ranges)}
                held = select_held_ranges(list(by_name.values()), self._cutoff)
                self._archives[store, source] = {span.stored.name: span for span in held}
            return self._archives[store, source]

    def _read_merged(self, part: LogRange, ratio: int, limit: int) -> tuple[LogRange, bytes] | None:
        """Return the range and bytes of the merged WAL or oplog object that now contains `part`, or None."""
        folder = part.stored.name.rpartition("/")[0]
        with self._lock:
            # A hundred parts in a row are in the same object.
            last = self._last_merged
            if last and last[0].stored.name.startswith(folder) and contains_range(last[0], part):
                return last
            tried_names = {part.stored.name}
            while True:
                ranges = self._present.iter_logs(part.store, part.source, part.incarnation)
                untried = (span for span in ranges if span.stored.name not in tried_names)
                merged = next((span for span in untried if contains_range(span, part)), None)
                if merged is None:
                    return None
                tried_names.add(merged.stored.name)
                with suppress(NotFound):  # it has just been merged again
                    self._last_merged = merged, super().read(merged.stored.name, ratio=ratio, limit=limit)
                    return self._last_merged


def measure_clock_offset(vault: Vault) -> timedelta | None:
    """Measure how far the backup store's clock is ahead of this machine's; return None if the test write fails."""
    vault = vault.without_waits()
    name = f"clock/probe-{secrets.token_hex(8)}"
    offset = None
    with suppress(TieringError):
        sent_at = datetime.now(UTC)
        vault.put(name, b"")
        answered_at = datetime.now(UTC)
        for stat in vault.list_objects(name):
            offset = estimate_clock_offset(sent_at, stat.modified_at, answered_at)
        vault.discard([name])
    return offset


def _extract_part(part: LogRange, merged: LogRange, data: bytes) -> bytes:
    if part.store is StoreName.POSTGRESQL:
        start = lsn_number(merged.begins)
        return data[lsn_number(part.begins) - start : lsn_number(part.ends) - start]

    from tiering.stores.mongo.server.entries import join_entries, merge_entries
    from tiering.stores.mongo.server.position import OplogPosition

    begins = OplogPosition.parse(part.begins)
    ends = OplogPosition.parse(part.ends)
    return join_entries([(position, raw) for position, raw in merge_entries([data]) if begins <= position < ends])
