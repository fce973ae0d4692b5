"""Write a changed version of a Parquet file on S3, without loading its rows into a database.

Merges of new rows, deletes, erasures and `tiering convert` use this module. The old file is streamed through Arrow into
the new one. Because checksums are sums over rows, the new file's checksum is known in advance: the old checksum, minus
the removed rows, plus the added rows. The new file can therefore be verified without a database.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from typing import IO

import pyarrow as pa
import pyarrow.compute as pc

from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.lake.contents import fingerprint_file
from tiering.lifecycle.move_context import MoveContext, compared_columns, require_equal_fingerprints
from tiering.lifecycle.schema.columns import recorded_fingerprint
from tiering.lifecycle.schema.default_rows import default_row, with_defaults
from tiering.model import EXACT_COLUMN, FINGERPRINT_VERSION, Column, ColumnPrint, Dataset, Fingerprint, Form, State
from tiering.stores.arrow.buffers import string_array
from tiering.stores.arrow.exact import exact_json
from tiering.stores.arrow.types import batch_schema, columns_in_file
from tiering.stores.ledger.move_details import LakeFileDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, fingerprint_to_json
from tiering.stores.opening import Stores
from tiering.stores.parquet.description import read_footer
from tiering.stores.parquet.file import read_parquet_batches
from tiering.stores.progress import Progress

Batches = Iterator[pa.RecordBatch]

RowSelector = Callable[[pa.RecordBatch, int], pa.BooleanArray]
"""A function that selects rows: it takes a batch and its position in the file, and returns a boolean mask without
nulls.
"""

BatchConverter = Callable[[pa.RecordBatch], tuple[Sequence[pa.RecordBatch], Fingerprint]]
"""A function that returns new values for some columns of a batch, and the resulting change in the checksum."""


class FileRewrite:
    """Streams the rows of a Parquet file while they are removed or changed, and tracks the checksum the new file must
    have.

    `columns` are the columns of the new file.

    Attributes:
        expected: The checksum of all rows that `without_rows` or `with_values` has yielded, once it has finished.
    """

    def __init__(
        self, stores: Stores, dataset: Dataset, record: UnitRecord, file: IO[bytes], columns: tuple[Column, ...]
    ) -> None:
        self.stores = stores
        self.dataset = dataset
        self.record = record
        self.columns = columns
        self._file = file
        self._hashed_columns = compared_columns(dataset, columns)
        self.row_count = read_footer(file)[1]
        self.expected = self._read_fingerprint()

    def read(self, columns: Sequence[Column], activity: str) -> Iterator[tuple[pa.RecordBatch, int]]:
        """Yield batches of the old Parquet file with their row positions. Columns that were added later get their
        default values.
        """
        file_columns = columns_in_file(self._file, columns)
        batches = read_parquet_batches(self._file, file_columns, keeps_plain_text=True)
        progress = Progress(activity, str(self.record.unit), self.record.row_count)
        position = 0
        for batch in progress.track(with_all_columns(self.stores, batches, file_columns, columns)):
            yield batch, position
            position += batch.num_rows

    def without_rows(
        self, select: RowSelector, on_removed: Callable[[pa.RecordBatch], object] = lambda _: None
    ) -> Batches:
        """Yield the rows that are not selected, and pass the others to `on_removed`."""
        for batch, position in self.read(self.columns, "rewrite"):
            mask = select(batch, position)
            if not mask.true_count:
                yield batch
                continue
            removed_rows = batch.filter(mask)
            self.expected -= fingerprint_file(self.dataset, [removed_rows], self._hashed_columns)
            on_removed(removed_rows)
            if mask.false_count:
                yield batch.filter(pc.invert(mask))

    def with_values(self, convert: BatchConverter) -> Batches:
        """Yield all rows of the Parquet file, with some columns replaced by the values that `convert` returns."""
        for batch, _ in self.read(self.columns, "convert"):
            parts, difference = convert(batch)
            self.expected = add_partial_fingerprint(self.expected, difference)
            offset = 0
            for values in parts:
                yield _replace_columns(batch.slice(offset, values.num_rows), values)
                offset += values.num_rows

    def unless_empty(self, batches: Batches) -> Batches | None:
        """Return the batches, or None if there are none. In that case, first verify by checksum that no rows should
        remain.
        """
        if (first_batch := next(batches, None)) is not None:
            return chain([first_batch], batches)
        no_rows = fingerprint_file(self.dataset, [], self._hashed_columns)
        require_equal_fingerprints(str(self.record.unit), self.expected, no_rows)
        return None

    def _read_fingerprint(self) -> Fingerprint:
        """Return the checksum of the old Parquet file's rows, recomputing it if the recorded one has other columns or
        is outdated.
        """
        recorded = self.record.fingerprint
        if recorded and self.dataset.form is Form.DOCUMENTS:
            return recorded
        if recorded:
            recorded, covered_columns = recorded_fingerprint(self._file, recorded, self.columns)
            if recorded.version == FINGERPRINT_VERSION and set(covered_columns) == set(self._hashed_columns):
                return recorded
            # The new fingerprint comes from the file alone, so the file must first match the recorded one.
            actual = self._compute_fingerprint(covered_columns, recorded.version)
            require_equal_fingerprints(f"{self.record.unit} (read from the lake)", recorded, actual)
        return self._compute_fingerprint(self._hashed_columns, FINGERPRINT_VERSION)

    def _compute_fingerprint(self, columns: tuple[Column, ...], version: int) -> Fingerprint:
        batches = (batch for batch, _ in self.read(columns, "verify"))
        return fingerprint_file(self.dataset, batches, columns, version)


@contextmanager
def open_rewrite(context: MoveContext, old_copy: UnitRecord, columns: tuple[Column, ...]) -> Iterator[FileRewrite]:
    """Download a Parquet file so that it can be rewritten. If it is in deep archive, request a restore and raise
    InDeepArchive.
    """
    readable.require_readable(context.stores, old_copy, context.now)
    with lake_file.open_lake_file(context.stores, old_copy) as file:
        yield FileRewrite(context.stores, context.dataset, old_copy, file, columns)


def write_verified_file(context: MoveContext, rewrite: FileRewrite, batches: Batches) -> MoveRecord:
    """Write the changed rows to a new Parquet file on S3, verify it, and mark the move VERIFIED. No rows means no
    file.
    """
    if (new_rows := rewrite.unless_empty(batches)) is None:
        return context.with_record(context.advance_and_commit(State.COPIED, row_count=0)).mark_verified()
    columns = context.stored_columns()
    context = context.with_record(lake_file.write_batches(context, new_rows, columns, expected_rows=rewrite.row_count))
    new_copy = lake_file.written_record(context)
    fingerprint = verify_new_file(context.stores, context.dataset, new_copy, columns, rewrite.expected)
    return context.mark_verified(details=LakeFileDetails(fingerprint=fingerprint_to_json(fingerprint)))


def verify_new_file(
    stores: Stores, dataset: Dataset, record: UnitRecord, columns: tuple[Column, ...], expected: Fingerprint
) -> Fingerprint:
    """Read an uploaded Parquet file back and return its checksum. Raise a VerificationError if it differs from
    `expected`.
    """
    with lake_file.open_lake_file(stores, record) as file:
        batches = read_parquet_batches(file, columns, keeps_plain_text=True)
        progress = Progress("verify", str(record.unit), record.row_count)
        actual = fingerprint_file(dataset, progress.track(batches), compared_columns(dataset, columns))
    require_equal_fingerprints(str(record.unit), expected, actual)
    return actual


def add_partial_fingerprint(total: Fingerprint, part: Fingerprint) -> Fingerprint:
    """Add to `total` a checksum that may cover only some columns. Missing columns are treated as NULL, which adds
    nothing.
    """
    by_name = {column.name: column for column in part.columns}
    columns = tuple(by_name.get(column.name, ColumnPrint(column.name, 0, 0)) for column in total.columns)
    return total + replace(part, columns=columns)


def with_all_columns(stores: Stores, batches: Batches, present: Sequence[Column], columns: Sequence[Column]) -> Batches:
    """Extend batches from the `present` columns to all `columns`, filling the rest with their initial defaults."""
    if len(present) < len(columns):
        batches = with_defaults(batches, default_row(stores, columns))
    schema = batch_schema(columns)
    return (_with_batch_types(batch, schema) for batch in batches)


def _with_batch_types(batch: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """Cast decimals and UUIDs to the Arrow types used for rows from PostgreSQL, so that both sort together."""
    for index, field in enumerate(schema):
        if field.type not in (pa.string(), batch.column(index).type):
            batch = batch.set_column(index, field.name, batch.column(index).cast(field.type))
    return batch


def _replace_columns(rows: pa.RecordBatch, values: pa.RecordBatch) -> pa.RecordBatch:
    """Replace columns of `rows` with those in `values`, and update their entries in the `_exact` column."""
    arrays = dict(zip(rows.schema.names, rows.columns, strict=True))
    arrays.update(zip(values.schema.names, values.columns, strict=True))
    if rows[EXACT_COLUMN].null_count < rows.num_rows:
        replaced_names = set(values.schema.names)
        cells = []
        for old_cell, new_cell in zip(rows[EXACT_COLUMN].to_pylist(), values[EXACT_COLUMN].to_pylist(), strict=True):
            exact = {name: text for name, text in json.loads(old_cell or "{}").items() if name not in replaced_names}
            exact.update(json.loads(new_cell or "{}"))
            cells.append(exact_json(exact) if exact else None)
        arrays[EXACT_COLUMN] = string_array(cells)
    return pa.RecordBatch.from_arrays(list(arrays.values()), names=list(arrays))
