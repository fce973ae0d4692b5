"""Write Arrow batches to PostgreSQL with binary COPY, and stream COPY from one server to another."""

from __future__ import annotations

import queue
import re
import secrets
import threading
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.errors import CorruptCopy
from tiering.model import Column, Kind
from tiering.stores.arrow.sizes import split_batch
from tiering.stores.hints import RETRY_OR_REPORT_HINT
from tiering.stores.postgres.connection import column_list, fetch_value, map_errors
from tiering.stores.postgres.copy import encode
from tiering.stores.postgres.copy.libpq import CopyStream, open_copy_stream
from tiering.stores.postgres.copy.matrix import ColumnMatrix
from tiering.stores.postgres.copy.read import Relation, quote_relation, read_batches
from tiering.stores.postgres.copy.receive import free_message

_HEADER = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_TRAILER = b"\xff\xff"
_ENCODE_ROWS = 16_384
_CHUNK_BYTES = 1 << 20
_CHUNKS = 4
_STATEMENT_BYTES = 16 << 20

_ENCODINGS: dict[Kind, int] = {
    Kind.BOOL: encode.PUT_1,
    Kind.INT2: encode.PUT_2,
    Kind.INT4: encode.PUT_4,
    Kind.FLOAT4: encode.PUT_4,
    Kind.DATE: encode.PUT_4,
    Kind.INT8: encode.PUT_8,
    Kind.FLOAT8: encode.PUT_8,
    Kind.TIMESTAMP: encode.PUT_8,
    Kind.TIMESTAMPTZ: encode.PUT_8,
    Kind.DECIMAL: encode.PUT_NUMERIC,
}
# Types whose binary form is their text. PostgreSQL casts every other EXACT_TEXT type from a staging table.
_TEXT_ON_WIRE = re.compile(r"json|xml|character(\(\d+\))?")
# A type leads to those of its domain, elements, fields and range.
_LACKS_BINARY_FORM = """
    WITH RECURSIVE used (id) AS (
        SELECT to_regtype(name)::oid FROM unnest(%s::text[]) name
        UNION SELECT unnest((
            SELECT ARRAY[typbasetype, typelem]
                || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0)
                || ARRAY(SELECT rngsubtype FROM pg_range WHERE id IN (rngtypid, rngmultitypid))
            FROM pg_type WHERE oid = id)) FROM used)
    SELECT EXISTS (SELECT FROM used JOIN pg_type ON oid = id WHERE 0 IN (typsend::oid, typreceive::oid))"""


def write_rows(
    connection: Connection, table: Relation, columns: Sequence[Column], batches: Iterable[pa.RecordBatch]
) -> int:
    """Insert Arrow batches from a Parquet file into a PostgreSQL table, restoring the original values exactly.

    Special values such as infinity are restored from the column `_exact`. This function uses the caller's transaction
    or starts one, and never commits.

    Args:
        connection: A connection that is not in autocommit mode. It is closed on failure, which aborts its transaction.
        table: The target table. It must have `columns`, with their PostgreSQL types.
        columns: The columns to write. Other columns get their defaults.
        batches: The rows, with the schema `batch_schema` or `arrow_schema`. They are iterated once.

    Returns:
        The number of rows written, as confirmed by the server.

    Raises:
        TieringError: The server rejected a row or is unreachable, or a batch does not match `columns`.
    """
    if all(_copies_directly(c) for c in columns):
        return _copy_in(connection, table, columns, batches)
    with map_errors("write", "staging table"):
        stage = _create_stage(connection, table, columns)
    count = _copy_in(connection, stage, [_staging_column(c) for c in columns], batches)
    subject = quote_relation(table).as_string(connection)
    try:
        with map_errors("write", subject), connection.cursor() as cursor:
            cursor.execute(_insert_statement(stage, table, columns))
            inserted_rows = cursor.rowcount
            cursor.execute(sql.SQL("DROP TABLE {}").format(stage))
    except BaseException:
        connection.close()
        raise
    if inserted_rows != count:
        connection.close()
        raise CorruptCopy(
            "write", subject, f"PostgreSQL inserted {inserted_rows} of {count} rows", RETRY_OR_REPORT_HINT
        )
    return count


def _copies_directly(column: Column) -> bool:
    is_text = column.kind is Kind.EXACT_TEXT
    return not is_text or column.pg_type == "jsonb" or _TEXT_ON_WIRE.fullmatch(column.pg_type) is not None


def _staging_column(column: Column) -> Column:
    """Return a column's definition for the temporary load table: unchanged, or `text` if PostgreSQL must parse it."""
    return column if _copies_directly(column) else Column(column.name, "text", Kind.TEXT, field_id=column.field_id)


def _create_stage(connection: Connection, table: Relation, columns: Sequence[Column]) -> sql.Identifier:
    """Create a temporary table like the target, with text columns for the values that PostgreSQL must parse."""
    stage = sql.Identifier(f"tiering_rows_{secrets.token_hex(6)}")
    statement = sql.SQL("CREATE TEMPORARY TABLE {} AS SELECT {} FROM {} WHERE false").format(
        stage,
        sql.SQL(", ").join(
            sql.SQL("{0}" if _copies_directly(c) else "{0}::text AS {0}").format(sql.Identifier(c.name))
            for c in columns
        ),
        quote_relation(table),
    )
    with connection.cursor() as cursor:
        cursor.execute(statement)
    return stage


def _insert_statement(stage: sql.Identifier, table: Relation, columns: Sequence[Column]) -> sql.Composable:
    # pg_type is format_type() output, already quoted by PostgreSQL.
    values = sql.SQL(", ").join(
        sql.SQL("{}").format(sql.Identifier(c.name))
        if _copies_directly(c)
        else sql.SQL("{}::{}").format(sql.Identifier(c.name), sql.SQL(c.pg_type))
        for c in columns
    )
    return sql.SQL("INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE SELECT {} FROM {}").format(
        quote_relation(table), column_list([c.name for c in columns]), values, stage
    )


def _copy_in_statement(connection: Connection, table: Relation, columns: Sequence[Column]) -> sql.Composable:
    if connection.autocommit:
        raise ValueError("a connection in autocommit mode could commit a part of the rows")
    names = column_list([column.name for column in columns])
    return sql.SQL("COPY {} ({}) FROM STDIN (FORMAT binary)").format(quote_relation(table), names)


def _copy_in(
    connection: Connection, table: Relation, columns: Sequence[Column], batches: Iterable[pa.RecordBatch]
) -> int:
    statement = _copy_in_statement(connection, table, columns)
    count = 0
    with open_copy_stream(connection, statement, False, "write", quote_relation(table).as_string(connection)) as stream:
        encoder = _Encoder(columns)
        writer = _RowWriter(stream)
        _put_bytes(stream, _HEADER)
        for batch in chain.from_iterable(map(split_batch, batches)):
            for begin in range(0, batch.num_rows, _ENCODE_ROWS):
                part = batch.slice(begin, _ENCODE_ROWS)
                size = encoder.encode(part)
                writer.put_rows(encoder.out.ctypes.data, size)
                count += part.num_rows
        _put_bytes(stream, _TRAILER)
        server_rows = writer.finish()
        if server_rows != count:
            stream.is_done = False  # closes the connection, so that nothing can be committed
            raise CorruptCopy(
                "write", stream.subject, f"the server received {server_rows} of {count} rows", RETRY_OR_REPORT_HINT
            )
    return count


class _RowWriter:
    """Sends binary COPY data as several COPY statements in one transaction, to limit the server's memory use.

    PostgreSQL buffers 1,000 rows before inserting them, and its byte limit only applies to the text format (`CopyFrom`
    in copyfrom.c). With wide binary rows, only the end of a statement frees that memory. Foreign keys and statement
    triggers would see each statement separately, but staging tables have neither.
    """

    def __init__(self, stream: CopyStream) -> None:
        self._stream = stream
        self._statement_bytes = self._row_count = 0

    def put_rows(self, address: int, size: int) -> None:
        """Send data that ends with a whole row, or with the trailer."""
        if self._statement_bytes >= _STATEMENT_BYTES:
            _put_bytes(self._stream, _TRAILER)
            self._row_count = self.finish()
            self._statement_bytes = 0
            self._stream.start(self._stream.statement, is_out=False)
            _put_bytes(self._stream, _HEADER)
        self._stream.put(address, size)
        self._statement_bytes += size

    def finish(self) -> int:
        """End the current COPY statement, and return the total number of rows that the server has confirmed so far."""
        self._stream.end_input()
        return self._row_count + self._stream.finish()


def _put_bytes(stream: CopyStream, data: bytes) -> None:
    buffer = np.frombuffer(data, np.uint8)
    stream.put(buffer.ctypes.data, len(data))


class _Encoder:
    """Encodes batches as COPY data, in a buffer that grows to fit the largest batch."""

    def __init__(self, columns: Sequence[Column]) -> None:
        self.columns = tuple(columns)
        self.put = np.array([_column_encoding(c) for c in columns], np.int64)
        self.scale = np.array([c.scale for c in columns], np.int64)
        self.out = np.empty(_CHUNK_BYTES, np.uint8)

    def encode(self, batch: pa.RecordBatch) -> int:
        matrix = ColumnMatrix(batch, self.columns)
        is_bytes = self.put >= encode.PUT_BYTES
        size_max = batch.num_rows * (2 + len(self.columns) * (5 + encode.NUMERIC_BYTES_MAX))
        size_max += int(matrix.extra[is_bytes].sum())
        if size_max > self.out.size:
            self.out = np.empty(size_max, np.uint8)
        size: int = encode.encode_rows(self.put, self.scale, matrix.values, matrix.extra, matrix.state, self.out)
        return size


def _column_encoding(column: Column) -> int:
    return encode.PUT_JSONB if column.pg_type == "jsonb" else _ENCODINGS.get(column.kind, encode.PUT_BYTES)


def _lacks_binary_form(connection: Connection, columns: Sequence[Column]) -> bool:
    types = [column.pg_type for column in columns if not _copies_directly(column)]
    with map_errors("describe", "column types"):
        return bool(types and fetch_value(connection, _LACKS_BINARY_FORM, (types,)))


def stream_table(
    source: Connection,
    source_table: Relation,
    target: Connection,
    target_table: Relation,
    columns: Sequence[Column],
) -> tuple[int, int]:
    """Stream a table from one server to another with binary COPY, reading and writing concurrently.

    The caller commits the target's transaction. The columns must have the same types in both tables.

    Returns:
        The row count, confirmed by both servers, and the size of the stream in bytes. If a type has no binary form,
        such as `isbn`, the rows pass through Arrow instead, and the size is 0.

    Raises:
        TieringError: either side failed. Both connections are then closed, so nothing can be committed.
    """
    if _lacks_binary_form(target, columns):
        return write_rows(target, target_table, columns, read_batches(source, source_table, columns)), 0
    columns_sql = column_list([c.name for c in columns])
    read = sql.SQL("COPY (SELECT {} FROM {}) TO STDOUT (FORMAT binary)").format(
        columns_sql, quote_relation(source_table)
    )
    write = _copy_in_statement(target, target_table, columns)
    source_subject = quote_relation(source_table).as_string(source)
    target_subject = quote_relation(target_table).as_string(target)
    with (
        open_copy_stream(target, write, False, "stream into", target_subject) as sink,
        open_copy_stream(source, read, True, "stream from", source_subject) as reader,
    ):
        writer = _RowWriter(sink)
        chunks = _Chunks(reader)
        total = 0
        try:
            for chunk, size in chunks:
                writer.put_rows(chunk.ctypes.data, size)  # the server sends each row as one message
                total += size
                chunks.recycle_chunk(chunk)
        finally:
            chunks.close()
        rows_sent = reader.finish()
        rows_received = writer.finish()
        if rows_sent != rows_received:
            sink.is_done = False
            raise CorruptCopy(
                "stream into",
                target_subject,
                f"the server received {rows_received} of {rows_sent} rows",
                RETRY_OR_REPORT_HINT,
            )
    return rows_received, total


class _Chunks:
    """A thread that reads a COPY OUT stream into a ring of chunks. Iterating yields them in order."""

    def __init__(self, reader: CopyStream) -> None:
        self._tap = reader
        self._free: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._full: queue.SimpleQueue[Any] = queue.SimpleQueue()
        for _ in range(_CHUNKS):
            self._free.put(np.empty(_CHUNK_BYTES, np.uint8))
        self._thread = threading.Thread(target=self._fetch, name="pump", daemon=True)
        self._thread.start()

    def __iter__(self) -> Any:
        while (item := self._full.get()) is not None:
            if isinstance(item, BaseException):
                raise item
            yield item

    def recycle_chunk(self, chunk: Any) -> None:
        """Make a buffer available to the reader thread again. A buffer that was enlarged for one big row is
        replaced.
        """
        self._free.put(chunk if chunk.size == _CHUNK_BYTES else np.empty(_CHUNK_BYTES, np.uint8))

    def close(self) -> None:
        """Stop the thread after its current chunk."""
        self._free.put(None)
        self._thread.join()

    def _fetch(self) -> None:
        state = np.zeros(3, np.int64)
        source = self._tap.source()
        try:
            while (chunk := self._free.get()) is not None:
                if state[encode.LENGTH] > chunk.size:
                    chunk = np.empty(int(state[encode.LENGTH]), np.uint8)
                outcome = encode.fill_chunk(source, state, chunk)
                if outcome < 0:
                    raise self._tap.error(None)
                if state[encode.BYTES]:
                    self._full.put((chunk, int(state[encode.BYTES])))
                else:
                    self._free.put(chunk)
                if outcome == 0:
                    break
            self._full.put(None)
        except BaseException as exc:
            self._full.put(exc)
        finally:
            if state[encode.BUFFER]:
                free_message(source, int(state[encode.BUFFER]))
