"""Read rows from PostgreSQL into Arrow columns, by decoding `COPY … TO STDOUT (FORMAT binary)`.

An incomplete read always raises an error, as does any unexpected input. A read is complete only if the stream's trailer
has arrived, the command has finished, and the server's row count equals the number of decoded rows.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.errors import CorruptCopy, SchemaMismatch, TieringError
from tiering.model import Column, Kind
from tiering.stores.arrow.buffers import validity_bitmap
from tiering.stores.arrow.exact import exact_array, format_exact_value
from tiering.stores.arrow.sizes import is_free_text
from tiering.stores.arrow.types import DECIMAL64_DIGITS_MAX, batch_schema, batch_type
from tiering.stores.hints import RETRY_OR_REPORT_HINT
from tiering.stores.postgres.connection import column_list
from tiering.stores.postgres.copy import decode
from tiering.stores.postgres.copy.libpq import CopyStream, open_copy_stream
from tiering.stores.postgres.copy.receive import free_message

ROWS_PER_BATCH = 32_768
DICTIONARY_WORDS_MAX = 1 << 15
"""A text column with more distinct values than this is not dictionary-encoded."""
_DICTIONARY_BYTES_MAX = 1 << 21
_HEAP_BYTES = 1 << 20
_CELLS_MAX = 1 << 20
"""The maximum number of values (rows times columns) per batch, so that wide tables get fewer rows per batch."""
_SPECIALS_MAX = 8_192
_SEGMENT_ROWS_MAX = 1_024

_VARIABLE_KINDS = (Kind.TEXT, Kind.BYTES, Kind.UUID, Kind.EXACT_TEXT)
_NARROW_DTYPES: dict[Kind, Any] = {
    Kind.INT2: np.int32,
    Kind.INT4: np.int32,
    Kind.FLOAT4: np.int32,
    Kind.DATE: np.int32,
}

type Relation = str | tuple[str, ...] | sql.Composable


def quote_relation(relation: Relation) -> sql.Composable:
    """Quote a relation, given as a name, a (schema, name) pair, or composed SQL."""
    if isinstance(relation, sql.Composable):
        return relation
    return sql.Identifier(*(relation if isinstance(relation, tuple) else (relation,)))


_DOMAIN_TEXT = """CASE WHEN (
    WITH RECURSIVE base (id, modifier) AS (
        SELECT to_regtype({type})::oid, -1
        UNION ALL SELECT typbasetype, typtypmod FROM base JOIN pg_type t ON t.oid = base.id WHERE typtype = 'd')
    SELECT bool_or(base.id = 'bpchar'::regtype AND base.modifier = -1) FROM base) AND {value} IS NOT NULL
    THEN concat({value}) ELSE {value}::text END"""


def select_list(columns: Sequence[Column]) -> sql.Composable:
    """Return the SELECT list for a COPY. Columns whose type Tiering stores as text, such as JSON, are cast to text."""
    return sql.SQL(", ").join(
        text_expression(c) if c.kind is Kind.EXACT_TEXT else sql.Identifier(c.name) for c in columns
    )


def text_expression(column: Column, alias: str | None = None) -> sql.Composable:
    """Return the SQL expression that converts a column to text.

    A `bpchar` without a length needs special handling: `::text` drops trailing spaces, and only a declared length would
    restore them. So does a domain over it, which only the catalog tells from the other user-defined types.
    """
    template = "{value}::text"
    if column.pg_type == "bpchar":
        template = "textin(bpcharout({value}))"
    elif "." in column.pg_type and not column.pg_type.endswith("[]"):
        template = _DOMAIN_TEXT
    return sql.SQL(template).format(value=column_list([column.name], alias), type=sql.Literal(column.pg_type))


def read_batches(
    connection: Connection,
    relation: Relation,
    columns: Sequence[Column],
    *,
    where: sql.Composable | None = None,
    arrays: Collection[str] | None = None,
    rows_per_batch: int = ROWS_PER_BATCH,
    subject: str = "",
) -> Iterator[pa.RecordBatch]:
    """Read a PostgreSQL table or query as Arrow batches, using binary COPY. Repetitive text is dictionary-encoded.

    Args:
        connection: A connection for this iterator alone. It is closed if the iterator fails or is abandoned.
        relation: A table, a view, or a parenthesized subquery with an alias.
        columns: The columns to read, in order.
        where: A condition without parameters, such as a range of `ctid`.
        arrays: For a compressed warm table, the columns that are arrays of `row_count` values. Each other column holds
            one value that those rows share.
        rows_per_batch: The maximum number of rows per batch. Wide rows give smaller batches.
        subject: The name to show in error messages. The default is the relation.

    Raises:
        StoreUnavailable: The connection broke.
        SchemaMismatch: A value does not fit its column.
        CorruptCopy: The stream is malformed, or rows are missing.
        TieringError: The server reported any other error.
    """
    condition = sql.SQL(" WHERE {}").format(where) if where is not None else sql.SQL("")
    statement = sql.SQL("COPY (SELECT {}{} FROM {}{}) TO STDOUT (FORMAT binary)").format(
        sql.SQL("" if arrays is None else "row_count, "), select_list(columns), quote_relation(relation), condition
    )
    subject = subject or (relation if isinstance(relation, str) else quote_relation(relation).as_string(connection))
    with open_copy_stream(connection, statement, True, "read", subject) as stream:
        yield from _Decoder(stream, columns, rows_per_batch, arrays).batches()


class _Dictionary:
    """Dictionary-encodes one text column while it is read. Once the dictionary is full, it is not used again."""

    def __init__(self) -> None:
        self.table = np.zeros(4 * DICTIONARY_WORDS_MAX, np.int32)
        self.words = np.empty(_DICTIONARY_BYTES_MAX, np.uint8)
        self.word_ends = np.zeros(DICTIONARY_WORDS_MAX, np.int64)
        self.used = np.zeros(2, np.int64)
        self._array: pa.Array | None = None

    def encode(self, heap: Any, starts: Any, lengths: Any, valid: Any, count: int) -> pa.Array | None:
        codes = np.empty(count, np.int32)
        if not decode.encode_words(
            heap, starts, lengths, valid, count, codes, self.table, self.words, self.word_ends, self.used
        ):
            return None
        if self._array is None or len(self._array) != self.used[0]:
            self._array = self._build()
            if is_free_text(self._array):
                return None
        short_codes = codes.astype(np.int16)
        indices = pa.Array.from_buffers(pa.int16(), count, [validity_bitmap(valid), pa.py_buffer(short_codes)])
        return pa.DictionaryArray.from_arrays(indices, self._array, safe=False)

    def _build(self) -> pa.Array:
        count = int(self.used[0])
        size = int(self.used[1])
        offsets = np.zeros(count + 1, np.int32)
        offsets[1:] = self.word_ends[:count]
        data = self.words[:size].copy()
        return pa.Array.from_buffers(pa.string(), count, [None, pa.py_buffer(offsets), pa.py_buffer(data)])


class _Decoder:
    """Decodes one COPY stream into batches, reusing the kernels' buffers."""

    def __init__(
        self, stream: CopyStream, columns: Sequence[Column], rows_per_batch: int, arrays: Collection[str] | None
    ) -> None:
        rows_per_batch = min(rows_per_batch, max(_SEGMENT_ROWS_MAX, _CELLS_MAX // max(1, len(columns))))
        self.stream = stream
        self.columns = tuple(columns)
        self.capacity = rows_per_batch
        self.schema = batch_schema(columns)
        self.wire = np.array([_wire_kind(c) for c in columns], np.int64)
        self.is_array = np.array([] if arrays is None else [c.name in arrays for c in columns], np.bool_)
        self.scale = np.array([c.scale for c in columns], np.int64)
        needs_extra = (self.wire == decode.WIRE_BYTES) | (self.wire == decode.WIRE_WIDE)
        self.slot = np.where(needs_extra, np.cumsum(needs_extra) - 1, -1).astype(np.int64)
        count = len(self.columns)
        self.values = np.empty((count, rows_per_batch), np.int64)
        self.extra = np.empty((max(1, int(needs_extra.sum())), rows_per_batch), np.int64)
        self.valid = np.empty((count, rows_per_batch), np.uint8)
        self.heap = np.empty(_HEAP_BYTES, np.uint8)
        self.special = np.empty((_SPECIALS_MAX + count * (1 if arrays is None else _SEGMENT_ROWS_MAX), 3), np.int64)
        self.state = np.zeros(decode.STATE_SIZE, np.int64)
        self.dictionaries = {i: _Dictionary() for i, c in enumerate(self.columns) if c.kind is Kind.TEXT}
        self.row_count = 0

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Decode to the end of the stream, then check that it was complete."""
        source = self.stream.source()
        limbs = np.zeros(4, np.uint64)
        try:
            while True:
                reason = decode.decode_rows(
                    source, self.state, self.is_array, self.wire, self.scale, self.slot,
                    self.values, self.extra, self.valid, self.heap, self.special, limbs,
                )  # fmt: skip
                if reason in (decode.FAILED, decode.MALFORMED, decode.INEXACT):
                    raise self._decode_error(reason)
                if self.state[decode.ROWS]:
                    yield self._take_batch()
                elif reason == decode.FULL:
                    # A single row is larger than the heap (PostgreSQL allows up to 1 GB).
                    self.heap = np.empty(int(self.state[decode.LENGTH]) + _HEAP_BYTES, np.uint8)
                if reason == decode.ENDED:
                    break
        finally:
            if self.state[decode.BUFFER]:
                free_message(source, int(self.state[decode.BUFFER]))
                self.state[decode.BUFFER] = 0
        self._check_end()

    def _decode_error(self, reason: int) -> TieringError:
        if reason == decode.FAILED:
            return self.stream.error(None)
        subject = self.stream.subject
        where = f"row {self.row_count + int(self.state[decode.ROWS]) + 1}"
        if reason == decode.INEXACT:
            hint = "The table's columns changed after Tiering inspected them. Run the command again."
            return SchemaMismatch("read", subject, f"{where}: a numeric does not fit its declared type", hint)
        return CorruptCopy("read", subject, f"{where}: the COPY stream is malformed", RETRY_OR_REPORT_HINT)

    def _check_end(self) -> None:
        server_rows = self.stream.finish()
        if not self.state[decode.TRAILER]:
            raise CorruptCopy(
                "read",
                self.stream.subject,
                "the COPY stream from PostgreSQL has no trailer (end marker), so rows may be missing",
                RETRY_OR_REPORT_HINT,
            )
        if server_rows != (received_rows := int(self.state[decode.RECEIVED])):
            raise CorruptCopy(
                "read",
                self.stream.subject,
                f"Tiering received {received_rows} of {server_rows} rows that PostgreSQL sent",
                RETRY_OR_REPORT_HINT,
            )

    def _take_batch(self) -> pa.RecordBatch:
        count = int(self.state[decode.ROWS])
        arrays = [self._column_array(i, column, count) for i, column in enumerate(self.columns)]
        arrays.append(self._exact_array(count))
        self.row_count += count
        if self.heap.size > _HEAP_BYTES:  # it was enlarged for one row
            self.heap = np.empty(_HEAP_BYTES, np.uint8)
        self.state[decode.ROWS] = self.state[decode.HEAP_USED] = self.state[decode.SPECIALS] = 0
        fields = [f if f.type == a.type else f.with_type(a.type) for f, a in zip(self.schema, arrays, strict=True)]
        return pa.RecordBatch.from_arrays(arrays, schema=pa.schema(fields))

    def _column_array(self, i: int, column: Column, count: int) -> pa.Array:
        values = self.values[i, :count]
        valid = self.valid[i, :count]
        if column.kind in _VARIABLE_KINDS:
            return self._variable_array(i, column, values, self.extra[self.slot[i], :count], valid, count)
        data: Any
        if column.kind is Kind.BOOL:
            data = np.packbits(values.astype(np.uint8), bitorder="little")
        elif column.kind is Kind.DECIMAL and column.precision > DECIMAL64_DIGITS_MAX:
            data = np.stack((values, self.extra[self.slot[i], :count]), axis=1)
        else:
            data = values.astype(_NARROW_DTYPES.get(column.kind, np.int64))
        return pa.Array.from_buffers(batch_type(column), count, [validity_bitmap(valid), pa.py_buffer(data)])

    def _variable_array(self, i: int, column: Column, starts: Any, lengths: Any, valid: Any, count: int) -> pa.Array:
        words = self.dictionaries.get(i)
        if words is not None:
            array = words.encode(self.heap, starts, lengths, valid, count)
            if array is not None:
                return array
            del self.dictionaries[i]
        if column.kind is Kind.UUID:
            lengths[:] = 16  # nulls also take space in a fixed-size layout
        size = int(lengths.sum())
        offsets = np.empty(count + 1, np.int32)
        data = np.empty(size, np.uint8)
        validity = np.ones(count, np.uint8) if column.kind is Kind.UUID else valid
        decode.gather_bytes(self.heap, starts, lengths, validity, count, offsets, data)
        if column.kind is Kind.UUID:
            storage = pa.Array.from_buffers(pa.binary(16), count, [validity_bitmap(valid), pa.py_buffer(data)])
            return pa.ExtensionArray.from_storage(pa.uuid(), storage)
        return pa.Array.from_buffers(
            batch_type(column), count, [validity_bitmap(valid), pa.py_buffer(offsets), pa.py_buffer(data)]
        )

    def _exact_array(self, count: int) -> pa.Array:
        rows: dict[int, dict[str, str]] = {}
        for row, index, raw in self.special[: int(self.state[decode.SPECIALS])].tolist():
            rows.setdefault(row, {})[self.columns[index].name] = format_exact_value(self.columns[index].kind, raw)
        return exact_array(rows, count)


def _wire_kind(column: Column) -> int:
    if column.kind in _VARIABLE_KINDS:
        return decode.WIRE_BYTES
    if column.kind is Kind.DECIMAL:
        return decode.WIRE_DECIMAL if column.precision <= DECIMAL64_DIGITS_MAX else decode.WIRE_WIDE
    if column.kind in (Kind.TIMESTAMP, Kind.TIMESTAMPTZ):
        return decode.WIRE_TIMESTAMP
    return decode.WIRE_DATE if column.kind is Kind.DATE else decode.WIRE_INT
