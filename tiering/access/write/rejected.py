"""Keep track of buffered rows that the client acknowledged but never wrote to their database.

Either the database rejected such a row, or the replay after a crash withheld it to avoid overwriting a later change.
When a person's data is erased, both the row and the error text are removed from that person's entries, because the
error may quote the row.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import UUID

from tiering import errors
from tiering.access import extras
from tiering.access.plan.replay import ERASED, MAYBE_ERASED, ErasedPeople, PastErasure
from tiering.access.stores.journal import rejected as files
from tiering.access.stores.journal.rejected import Entry
from tiering.access.stores.later_changes import erased_since
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.write.records import JournalRecord
from tiering.lifecycle.plan import keyed_hash, subject_path
from tiering.model import Dataset, Policies
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.access.stores import bson_values
else:
    bson_values = extras.DOCUMENTS.module("tiering.access.stores.bson_values")

log = logging.getLogger(__name__)

LEDGER_SECONDS = 30.0


def subject_names(dataset: Dataset, row: Mapping[str, Any]) -> set[str]:
    """Return all spellings of the ID of the person that a row belongs to, for matching against erasures."""
    path = subject_path(dataset)
    names = set()
    for value in _values_at(row, [path] if path in row else path.split(".")):
        # An erasure is matched by a hash of the ID's text, so 42.0 and a UUID need their usual spellings.
        names.add(value if isinstance(value, str) else str(value).removesuffix(".0"))
        with suppress(ValueError):
            uuid = UUID(bytes=bytes(value)) if isinstance(value, bytes) else UUID(str(value))
            names |= {str(uuid), str(uuid).upper(), uuid.hex, uuid.hex.upper()}
    return names


def _values_at(value: Any, path: Sequence[str]) -> Iterator[Any]:
    if isinstance(value, list):
        for item in value:
            yield from _values_at(item, path)
    elif not path:
        if value is not None:
            yield value
    elif isinstance(value, Mapping):
        yield from _values_at(value.get(path[0]), path[1:])


def erase_from_files(root: Path, policies: Policies, *names: str) -> None:
    """Remove the rows of the people in `names` from every journal's `rejected.jsonl`. Raises StoreUnavailable."""
    scrub_files(root, policies, ErasedPeople([PastErasure(time.time(), b"", keyed_hash(b"", name)) for name in names]))


def scrub_files(root: Path, policies: Policies, erased: ErasedPeople) -> None:
    """Remove the rows of erased people from every journal's `rejected.jsonl`. Raises StoreUnavailable."""
    for path in files.list_files(root):
        files.rewrite_entries(path, partial(_scrub_entry, policies, erased))


def _scrub_entry(policies: Policies, erased: ErasedPeople, entry: Entry) -> Entry:
    dataset = next((dataset for dataset in policies.datasets if dataset.name == entry["dataset"]), None)
    written_at = datetime.fromisoformat(entry["written_at"]).timestamp() if "written_at" in entry else 0.0
    row = entry["row"]
    if dataset is None or not dataset.subject or row is None or written_at > erased.last_at:
        return entry
    if erased.covers(subject_names(dataset, row), written_at):
        return entry | {"problem": ERASED, "row": None}
    # A partial update without the subject column may belong to the erased person.
    if "_id" not in row and dataset.subject not in row:
        return entry | {"problem": MAYBE_ERASED, "row": {name: row[name] for name in dataset.key if name in row}}
    return entry


class RejectedRows:
    """Reads and updates the `rejected.jsonl` files of all journals under `root`. Bound to one event loop."""

    def __init__(self, root: Path, policies: Policies, ledger: AsyncPostgres) -> None:
        self._root = root
        self._policies = policies
        self._ledger = ledger
        self._has_warned = False
        self.is_buffering_allowed = False

    async def erased_since(self, since: float) -> ErasedPeople:
        """Return the people whose data was erased after the time `since`. Raises like `AsyncPostgres.fetch`."""
        return await erased_since(self._ledger, since, LEDGER_SECONDS)

    async def may_buffer_personal_rows(self) -> bool:
        """Return False while the role may not read the erasures, which the flush must compare buffered rows with."""
        try:
            await self.erased_since(time.time())
        except errors.AccessDenied as exc:
            self._warn_once(exc)
            return False
        except errors.TransientError:
            pass  # buffering is meant for outages, and the flush waits until it can read the erasures
        self.is_buffering_allowed = True
        return True

    def _warn_once(self, exc: errors.AccessDenied) -> None:
        if not self._has_warned:
            text = "personal rows are neither buffered nor removed from %s; grant SELECT on tiering.erasure: %s"
            log.error(text, files.FILE_NAME, exc)
        self._has_warned = True

    async def keep(
        self, directory: Path, record: JournalRecord, problems: Mapping[int, str], erased: ErasedPeople
    ) -> None:
        """Record rows as rejected. `problems` is keyed by their index in the record. Raises StoreUnavailable."""
        rows = record.rows()
        entries = []
        for place, problem in problems.items():
            row = rows[place] if record.columns else json.loads(bson_values.extended_json(rows[place]))
            written_at = datetime.fromtimestamp(record.origins[place].written_at, UTC).isoformat()
            entry = {"dataset": record.dataset, "written_at": written_at, "problem": problem}
            entries.append(_scrub_entry(self._policies, erased, entry | {"row": None if problem == ERASED else row}))
        await asyncio.to_thread(files.append_entries, directory, entries)
        count = plural(len(entries), "acknowledged row")
        path = directory / files.FILE_NAME
        log.error("%s of %s rejected and listed in %s", count, record.dataset, path)

    async def scrub(self) -> None:
        """Remove from the `rejected.jsonl` files the rows of people who were erased after writing them."""
        if await asyncio.to_thread(files.list_files, self._root):
            try:
                erased = await self.erased_since(0.0)
            except errors.AccessDenied as exc:
                self._warn_once(exc)
                return
            if erased.last_at > 0:
                await asyncio.to_thread(scrub_files, self._root, self._policies, erased)

    async def read(self) -> list[Entry]:
        """Return the entries of all journals, oldest first."""
        await self.scrub()
        return await asyncio.to_thread(self._read_files)

    def _read_files(self) -> list[Entry]:
        entries = [entry for path in files.list_files(self._root) for entry in files.read_entries(path)]
        return sorted(entries, key=lambda entry: entry.get("written_at", ""))
