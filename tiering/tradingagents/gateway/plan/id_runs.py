"""Compress the list of `_id`s in a record of archived documents, so that the list needs fewer index entries.

A bulk insert produces consecutive ObjectIds, and such a run of IDs is stored as a single entry. A run's length must be
one of `RUN_LENGTHS`, and the run must begin at a multiple of its length. A search for any `_id` therefore needs to look
for only three possible entries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from tiering.tradingagents.gateway.plan.stubs import OBJECT_ID, kind_of

RUN_LENGTHS = (64, 8)


def pack_ids(ids: Sequence[Any]) -> list[Any]:
    """Compress sorted `_id`s by replacing each run of consecutive ObjectIds with a single entry.

    Run entries are bytes, which no `_id` in a stub is.
    """
    numbers = [int.from_bytes(key.binary) if kind_of(key) == OBJECT_ID else -1 for key in ids]
    entries = []
    place = 0
    while place < len(ids):
        first = numbers[place]
        aligned = (length for length in RUN_LENGTHS if first % length == 0)
        length = next((n for n in aligned if numbers[place : place + n] == list(range(first, first + n))), 1)
        entries.append(ids[place] if length == 1 else _run_entry(first, length))
        place += length
    return entries


def unpack_ids(entries: Iterable[Any], object_id: Callable[[bytes], Any]) -> Iterator[Any]:
    """Yield the individual `_id`s from a list in which `pack_ids` has compressed runs of consecutive ObjectIds."""
    for entry in entries:
        if isinstance(entry, bytes):
            first = int.from_bytes(entry[:12])
            yield from (object_id((first + offset).to_bytes(12)) for offset in range(entry[12]))
        else:
            yield entry


def entries_for(ids: Iterable[Any]) -> list[Any]:
    """Return the values to search for in packed ID lists: these `_id`s, and every run that could contain them."""
    entries = list(ids)
    numbers = [int.from_bytes(key.binary) for key in entries if kind_of(key) == OBJECT_ID]
    return [*entries, *{_run_entry(number, length) for number in numbers for length in RUN_LENGTHS}]


def _run_entry(number: int, length: int) -> bytes:
    return (number - number % length).to_bytes(12) + bytes([length])
