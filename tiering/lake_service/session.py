"""Handle the PostgreSQL protocol messages of a client that has logged in to the lake service.

The lake service is the server through which PostgreSQL reads the Parquet files on S3.
"""

from __future__ import annotations

from collections.abc import Callable

from tiering import errors
from tiering.lake_service.channel import Channel
from tiering.lake_service.checks import count_rows
from tiering.lake_service.cursors import SessionCursors
from tiering.lake_service.engines import EnginePool
from tiering.lake_service.limits import SMALL_MESSAGE_BYTES, Cancellation, ServiceUsage
from tiering.lake_service.plan import statements, wire
from tiering.lake_service.plan.wire import Refusal, SqlState
from tiering.process.service import Reporter
from tiering.stores.opening import Stores

QUERY = b"Q"
PARSE = b"P"
BIND = b"B"
DESCRIBE = b"D"
EXECUTE = b"E"
SYNC = b"S"
TERMINATE = b"X"


class Session:
    """Handles one connection from postgres_fdw, which uses the extended query protocol only to declare cursors."""

    def __init__(
        self,
        channel: Channel,
        current_stores: Callable[[], Stores],
        usage: ServiceUsage,
        engines: EnginePool,
        report: Reporter,
    ) -> None:
        self.cancellation = Cancellation()
        self._channel = channel
        self._usage = usage
        self._current_stores = current_stores
        self._report = report
        self._cursors = SessionCursors(current_stores, usage, engines, self.cancellation)
        self._parsed_text = ""
        self._bound_statement: statements.Declare | None = None

    def run(self) -> None:
        """Serve until the client leaves. Raises OSError if it is gone or idle, and Refusal for an oversized message."""
        try:
            while (kind := self._await_request()) != TERMINATE:
                self.cancellation.reset()
                self._channel.allow_seconds(self._usage.limits.stall_seconds)
                self._serve_request(kind)
                self._channel.flush(wire.message(b"Z", b"T" if self._cursors.depth else b"I"))
        finally:
            self._cursors.release()

    def _await_request(self) -> bytes:
        limits = self._usage.limits
        if self._cursors.is_lingering:
            self._channel.allow_seconds(limits.linger_seconds)
            try:
                return self._channel.receive(1)
            except TimeoutError:
                self._cursors.give_way()
        self._channel.allow_seconds(limits.stall_seconds if self._cursors.depth else limits.idle_seconds)
        return self._channel.receive(1)

    def _serve_request(self, kind: bytes) -> None:
        """Handle one Query message, or all messages up to a Sync. After an error, the remaining ones are skipped."""
        has_failed = False
        while True:
            if kind not in (QUERY, PARSE, BIND, DESCRIBE, EXECUTE, SYNC):
                raise wire.malformed("message")
            size = self._channel.receive_size(self._usage.limits.message_bytes)
            try:
                if has_failed:
                    self._channel.skip(size)
                else:
                    self._answer(kind, self._receive_body(size))
            except (Refusal, errors.TieringError) as exc:
                has_failed = True
                self._send_error(exc)
            if kind in (QUERY, SYNC):
                self._parsed_text = ""
                self._bound_statement = None
                return
            kind = self._channel.receive(1)

    def _send_error(self, error: Refusal | errors.TieringError) -> None:
        self._usage.count(errors=1)
        if isinstance(error, errors.TieringError):
            self._report(str(error))
            error = wire.refusal_for(error)
        self._channel.write(wire.error_response(error))

    def _receive_body(self, size: int) -> bytes:
        try:
            if size > SMALL_MESSAGE_BYTES:  # so that waiting sessions hold no lists of files
                self._cursors.admit()
        except Refusal, errors.TieringError:
            self._channel.skip(size)
            raise
        return self._channel.receive(size)

    def _answer(self, kind: bytes, body: bytes) -> None:
        if kind == QUERY:
            self._execute(statements.parse_statement(wire.MessageReader(body).string()))
        elif kind == PARSE:
            self._parsed_text = wire.read_parse(body)
            self._channel.write(wire.message(b"1"))
        elif kind == BIND:
            statement = statements.parse_statement(self._parsed_text, wire.read_bind(body))
            if not isinstance(statement, statements.Declare):
                raise Refusal(SqlState.NOT_SUPPORTED, "only DECLARE can use the extended protocol")
            self._bound_statement = statement
            self._channel.write(wire.message(b"2"))
        elif kind == DESCRIBE:
            self._channel.write(wire.message(b"n"))
        elif kind == EXECUTE:
            if self._bound_statement is None:
                raise wire.malformed("order of messages")
            self._execute(self._bound_statement)

    def _execute(self, statement: statements.Statement) -> None:
        match statement:
            case statements.Fetch(cursor, count):
                for messages in self._cursors.fetch(cursor, count):
                    self._channel.write(messages)
            case statements.Declare():
                self._cursors.declare(statement)
            case statements.Rewind(cursor):
                self._cursors.rewind(cursor)
            case statements.Close(cursor):
                self._cursors.close(cursor)
            case statements.SetDepth():
                self._cursors.set_depth(statement)
            case statements.CountRows():
                row_count = count_rows(self._current_stores(), statement)
                self._channel.write(wire.row_description(2) + wire.data_row([b"%d" % row_count, b"f"]))
            case statements.FixedAnswer(row) if row:
                self._channel.write(wire.row_description(len(row)) + wire.data_row(row))
        self._channel.write(wire.message(b"C", wire.strings("OK")))
