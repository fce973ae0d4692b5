"""The messages of PostgreSQL's protocol that postgres_fdw uses.

Source: https://www.postgresql.org/docs/current/protocol-message-formats.html
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import StrEnum

from tiering import errors
from tiering.model.text import format_time

CANCEL_REQUEST = 80877102
TLS_REQUEST = 80877103
GSS_REQUEST = 80877104
PROTOCOL_VERSION = 3 << 16
ERROR_CHARACTERS_MAX = 2000
_TEXT_OID = 25


class SqlState(StrEnum):
    """The error codes that the service sends. postgres_fdw passes them on to the reader."""

    PROTOCOL_VIOLATION = "08P01"
    NOT_SUPPORTED = "0A000"
    INVALID_AUTHORIZATION = "28000"
    INVALID_PASSWORD = "28P01"
    INVALID_CURSOR = "34000"
    OUTDATED_SNAPSHOT = "40001"
    UNDEFINED_COLUMN = "42703"
    UNDEFINED_TABLE = "42P01"
    OUT_OF_MEMORY = "53200"
    TOO_MANY_CONNECTIONS = "53300"
    LIMIT_EXCEEDED = "54000"
    NOT_READABLE = "55000"
    CANCELLED = "57014"
    STORE_UNAVAILABLE = "58000"
    DATA_CORRUPTED = "XX001"


class Refusal(Exception):
    """An error that is sent to the client as a PostgreSQL ErrorResponse, with a SQLSTATE and a hint."""

    def __init__(self, state: SqlState, cause: str, hint: str = "") -> None:
        super().__init__(cause)
        self.state = state
        self.cause = cause
        self.hint = hint


_LOG_HINT = "The service's log has the details."
_SUMMARIES = (
    (errors.VerificationError, SqlState.DATA_CORRUPTED, "a file is damaged", "Run `tiering scrub`."),
    (errors.CommitConflict, SqlState.OUTDATED_SNAPSHOT, "the table is being changed", "Retry the transaction."),
    (errors.TransientError, SqlState.STORE_UNAVAILABLE, "the object store or the ledger is unavailable", "Retry."),
    (
        errors.NotReconciled,
        SqlState.NOT_READABLE,
        "a file is missing, or the databases and the lake no longer match after a restore",
        "Run `tiering reconcile`.",
    ),
    (errors.StoreFull, SqlState.OUT_OF_MEMORY, "memory or disk space has run out", "Run `tiering doctor`."),
    (errors.TieringError, SqlState.NOT_READABLE, "the cold rows cannot be read", "Run `tiering doctor`."),
)


def refusal_for(error: errors.TieringError) -> Refusal:
    """Convert an internal error to a Refusal that is safe to show to a database user.

    Most errors are replaced by a generic summary, because their text can reveal a host, an object or a path.
    """
    if isinstance(error, errors.InDeepArchive) and error.ready_about:
        cause = (
            "a file is in deep archive. The restore was requested, and should be ready about "
            f"{format_time(error.ready_about)}"
        )
        return Refusal(
            SqlState.NOT_READABLE, cause, "Try again at that time. To see the progress, run `tiering objects status`."
        )
    if isinstance(error, errors.IncompatibleColumns | errors.UnfinishedChange | errors.LeaseHeld):
        return Refusal(SqlState.NOT_READABLE, error.cause, error.hint)
    _, state, cause, hint = next(summary for summary in _SUMMARIES if isinstance(error, summary[0]))
    return Refusal(state, cause, f"{hint} {_LOG_HINT}")


def malformed(what: str) -> Refusal:
    """Return the error for a violation of the protocol."""
    return Refusal(SqlState.PROTOCOL_VIOLATION, f"the client broke the PostgreSQL protocol (malformed {what})")


class MessageReader:
    """Reads the fields of a message's body in order. Each method raises Refusal if its field is malformed."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._offset = 0

    def take(self, size: int) -> bytes:
        """Read a number of bytes."""
        if not 0 <= size <= len(self._body) - self._offset:
            raise malformed("message")
        self._offset += size
        return self._body[self._offset - size : self._offset]

    def integer(self, size: int) -> int:
        """Read a signed integer of this many bytes."""
        return int.from_bytes(self.take(size), signed=True)

    def string(self) -> str:
        """Read a text that ends with a zero byte."""
        text = decode_text(self.take(self._body.find(b"\0", self._offset) - self._offset))
        self.take(1)
        return text

    def value(self) -> str | None:
        """Read a length-prefixed string, or None for NULL."""
        size = self.integer(4)
        return None if size == -1 else decode_text(self.take(size))


def decode_text(content: bytes) -> str:
    """Decode UTF-8 without zero bytes. Raises Refusal."""
    if b"\0" in content:
        raise malformed("text")
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise malformed("UTF-8") from None


def read_startup(body: bytes) -> dict[str, str]:
    """Return the parameters of a StartupMessage. Raises Refusal."""
    fields = MessageReader(body)
    parameters = {}
    if fields.integer(2) != PROTOCOL_VERSION >> 16:
        raise Refusal(SqlState.NOT_SUPPORTED, "only version 3 of the PostgreSQL protocol is supported")
    fields.take(2)
    while name := fields.string():
        parameters[name] = fields.string()
    return parameters


def read_parse(body: bytes) -> str:
    """Return the statement of a Parse message. Raises Refusal."""
    fields = MessageReader(body)
    if fields.string():
        raise Refusal(SqlState.NOT_SUPPORTED, "prepared statements are not supported")
    return fields.string()


def read_bind(body: bytes) -> list[str | None]:
    """Return the parameters of a Bind message. Raises Refusal."""
    fields = MessageReader(body)
    if fields.string() or fields.string() or any(fields.take(2 * fields.integer(2))):
        raise Refusal(SqlState.NOT_SUPPORTED, "only unnamed statements with text parameters are supported")
    return [fields.value() for _ in range(fields.integer(2))]


def message(kind: bytes, body: bytes = b"") -> bytes:
    """Build a PostgreSQL protocol message from its type byte and its body."""
    return kind + (len(body) + 4).to_bytes(4) + body


def strings(*texts: str) -> bytes:
    """Encode texts, each with a final zero byte."""
    return b"".join(text.replace("\0", "").encode(errors="replace") + b"\0" for text in texts)


def row_description(width: int) -> bytes:
    """Describe a result of text columns. postgres_fdw uses neither their names nor their types."""
    column = strings("?column?") + struct.pack("!ihihih", 0, 0, _TEXT_OID, -1, -1, 0)
    return message(b"T", width.to_bytes(2) + column * width)


def data_row(values: Sequence[bytes]) -> bytes:
    """Encode one row without NULLs."""
    return message(b"D", len(values).to_bytes(2) + b"".join(len(value).to_bytes(4) + value for value in values))


def error_response(error: Refusal, severity: str = "ERROR") -> bytes:
    """Encode an error with its SQLSTATE and hint."""
    fields = {"S": severity, "V": severity, "C": error.state, "M": f"lake service: {error.cause}", "H": error.hint}
    return message(b"E", strings(*(code + text[:ERROR_CHARACTERS_MAX] for code, text in fields.items() if text), ""))
