"""A set of byte strings that spills to disk, for large numbers of MongoDB `_id` values or their hashes."""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Collection, Iterable, Iterator, Set
from pathlib import Path
from typing import Any

from tiering.model.batching import batched
from tiering.stores.scratch_database import map_scratch_errors, open_unlinked_database

MEMORY_BYTES = 8 << 20
_ENTRY_BYTES = 90
"""The memory overhead of one key in a Python set, in addition to the key's own bytes."""
_KEYS_PER_STATEMENT = 500


class KeySet(Set[bytes]):
    """A set of byte strings that spills to disk when it outgrows its memory limit. Not thread-safe.

    The newest keys are in memory, and the others are in an unlinked file in the scratch directory.

    Look up a batch with `key_set & keys`, which is several times faster than `in` for each.
    """

    def __init__(self, scratch: Path | None, keys: Iterable[bytes] = (), memory_bytes: int = MEMORY_BYTES) -> None:
        self._scratch = scratch
        self._memory_bytes = memory_bytes
        self._recent: set[bytes] = set()
        self._recent_bytes = 0
        self._file: sqlite3.Connection | None = None
        self._stored_count = 0
        self._stored_max = b""
        self.update(keys)

    def update(self, keys: Iterable[bytes]) -> None:
        """Add keys."""
        for chunk in batched(keys, _KEYS_PER_STATEMENT):
            self._recent.update(chunk)
            self._recent_bytes += sum(map(len, chunk)) + _ENTRY_BYTES * len(chunk)
            if self._recent_bytes > self._memory_bytes:
                self._spill()

    def __and__(self, keys: Collection[Any]) -> set[bytes]:
        found_keys = self._recent.intersection(keys)
        if self._file:
            # Most `_id`s grow with time, so a new one needs no lookup.
            candidates = sorted(key for key in keys if key <= self._stored_max)
            for chunk in batched(candidates, _KEYS_PER_STATEMENT):
                found_keys.update(self._select(f"WHERE key IN ({','.join('?' * len(chunk))})", chunk))
        return found_keys

    def __sub__(self, other: Set[Any]) -> KeySet:
        remaining_keys = KeySet(self._scratch, memory_bytes=self._memory_bytes)
        for chunk in map(set, batched(self, _KEYS_PER_STATEMENT)):
            remaining_keys.update(chunk - (other & chunk))
        return remaining_keys

    def __contains__(self, key: object) -> bool:
        return bool(self & [key])

    def __bool__(self) -> bool:
        return bool(self._recent or self._stored_count)

    def __len__(self) -> int:
        if not self._file:
            return len(self._recent)
        self._spill()  # a key may be in both places
        return self._stored_count

    def __iter__(self) -> Iterator[bytes]:
        if not self._file:
            return iter(self._recent)
        self._spill()
        return self._select("", [])

    def _select(self, condition: str, keys: list[bytes]) -> Iterator[bytes]:
        assert self._file is not None
        with map_scratch_errors(self._scratch):
            for (key,) in self._file.execute(f"SELECT key FROM keys {condition}", keys):
                yield key

    def _spill(self) -> None:
        with map_scratch_errors(self._scratch):
            if not self._file:
                self._file = open_unlinked_database(self._scratch, "CREATE TABLE keys (key PRIMARY KEY) WITHOUT ROWID")
                weakref.finalize(self, self._file.close)
            # In order, the inserts visit each page of the file once.
            for chunk in batched(sorted(self._recent), _KEYS_PER_STATEMENT):
                statement = f"INSERT OR IGNORE INTO keys VALUES {','.join(['(?)'] * len(chunk))}"
                self._stored_count += self._file.execute(statement, chunk).rowcount
                self._stored_max = max(self._stored_max, chunk[-1])
        self._recent = set()
        self._recent_bytes = 0
