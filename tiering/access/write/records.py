"""Encode, decode and merge the records in which the local journal stores buffered writes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tiering.access.codec import decode, encode
from tiering.access.plan.replay import WriteOrigin
from tiering.access.stores.mongo import pack_documents, unpack_documents
from tiering.stores.postgres.copy_text import decode_columns, select_lines
from tiering.upgrade.readers import client_journal

BATCH_ROWS_MAX = 10_000
BATCH_BYTES_MAX = 8 << 20
"""The most bytes that one flush writes when a backlog has built up; BATCH_ROWS_MAX limits the rows."""


@dataclass(slots=True)
class JournalRecord:
    """One journal entry: buffered rows of a single dataset that all have the same columns.

    Attributes:
        columns: The names of the rows' columns. It is empty for MongoDB documents.
        body: The rows in COPY text format, or the documents as BSON.
        origins: For each row, when it was written and which stored version it replaces.
        arrived_at: When the record reached the journal, by the monotonic clock.
        identities: The rows' primary keys in comparable form, computed on first use. See `RowVersions.identify`.
        cache_keys: The cache keys that the rows invalidate, computed on first use. None among them stands for all.
    """

    dataset: str
    columns: tuple[str, ...]
    body: bytes
    origins: list[WriteOrigin]
    number: int = 0
    arrived_at: float = 0.0
    identities: frozenset[object] | None = field(default=None, init=False)
    cache_keys: frozenset[str | None] | None = field(default=None, init=False)

    @property
    def count(self) -> int:
        """The number of rows."""
        return len(self.origins)

    def texts(self) -> dict[str, Sequence[str | None]]:
        """Decode a table's rows into columns."""
        return dict(zip(self.columns, decode_columns(self.body), strict=True))

    def rows(self) -> list[dict[str, Any]]:
        """Decode the documents, or the rows with PostgreSQL's text for each value."""
        if not self.columns:
            return unpack_documents(self.body)
        return [dict(zip(self.columns, row, strict=True)) for row in zip(*decode_columns(self.body), strict=True)]

    def select(self, places: Sequence[int]) -> JournalRecord:
        """Return a record with only the rows at the indexes `places`, which must be ascending."""
        if len(places) == self.count:
            return self
        if self.columns:
            body = select_lines(self.body, places)
        else:
            documents = self.rows()
            body = pack_documents([documents[place] for place in places])
        return replace(self, body=body, origins=[self.origins[place] for place in places])


def encode_record(record: JournalRecord, versions: list[int] | None) -> bytes:
    """Encode a new record, with the versions of the rows that it replaces."""
    origin = record.origins[0]
    content = [record.dataset, list(record.columns), record.count, record.body]
    return encode([*content, origin.written_at, origin.flushed, versions])


def decode_record(number: int, payload: bytes, modified_at: float, position: int) -> JournalRecord:
    """Decode a record of a journal that was last modified at `modified_at`, and is flushed up to `position`."""
    fields = client_journal.convert_payload(decode(payload), modified_at, position)
    dataset, columns, count, body, written_at, flushed, versions = fields
    origins = [WriteOrigin(written_at, flushed, version) for version in versions or [None] * count]
    return JournalRecord(dataset, tuple(columns), body, origins, number)


def first_batch(backlog: Sequence[JournalRecord]) -> list[JournalRecord]:
    """Return the records at the start of the backlog that fit into one flush."""
    records: list[JournalRecord] = []
    row_count = 0
    size_bytes = 0
    for record in backlog:
        row_count += record.count
        size_bytes += len(record.body)
        if records and (row_count > BATCH_ROWS_MAX or size_bytes > BATCH_BYTES_MAX):
            break
        records.append(record)
    return records


def merge_records(records: Sequence[JournalRecord]) -> list[JournalRecord]:
    """Concatenate records that one COPY can write, preserving the order within each dataset."""
    runs: list[list[JournalRecord]] = []
    latest: dict[str, list[JournalRecord]] = {}
    for record in records:
        run = latest.get(record.dataset)
        if run is None or run[0].columns != record.columns:
            run = latest[record.dataset] = []
            runs.append(run)
        run.append(record)
    merged = []
    for run in runs:
        body = b"".join([record.body for record in run])
        origins = [origin for record in run for origin in record.origins]
        merged.append(replace(run[0], body=body, origins=origins))
    return merged
