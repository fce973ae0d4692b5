"""Tiering's exceptions, in three groups: errors to retry, errors not to retry, and failed verifications of data.

    TieringError(operation, subject, cause, hint)
    ├─ TransientError      retry                 StoreUnavailable (TimedOut) · Throttled · LeaseHeld · CommitConflict
    ├─ PermanentError      do not retry          PolicyError · SettingsError · AccessDenied · NotFound (BadArgument) ·
    │                                            AlreadyExists · SchemaMismatch · StoreFull · HeldError ·
    │                                            ObjectLocked · InDeepArchive · KeyMissing · LedgerVersionMismatch ·
    │                                            NotReconciled · NotOwner · NoProgress
    └─ VerificationError   stop, keep every copy, page someone   FingerprintMismatch · CorruptCopy

Only the adapters in `stores/` folders map drivers' exceptions to these.
"""

from __future__ import annotations

from datetime import datetime
from typing import Self

from tiering.model.operation_names import describe_failure
from tiering.model.text import lines


class TieringError(Exception):
    """The base class of Tiering's errors. Each error says what failed, why, and what to do next.

    The message reads "Cannot OPERATION SUBJECT: CAUSE. HINT: ...".

    Args:
        operation: The operation that failed, such as "copy".
        subject: What the operation was applied to, such as a table or a file.
        cause: The reason, as a complete clause that begins in lower case. It must not contain secrets.
        hint: What the user can do about the error, as a full sentence. It may be empty.

    Attributes:
        summary: An optional plain sentence that opens the message, useful if `cause` quotes a database driver.
    """

    summary = ""

    def __init__(self, operation: str, subject: str, cause: str, hint: str = "") -> None:
        # All four go to Exception.args, so that the error can be pickled and passed between processes.
        super().__init__(operation, subject, cause, hint)
        self.operation = operation
        self.subject = subject
        self.cause = cause
        self.hint = hint

    def with_summary(self, summary: str) -> Self:
        """Set a short summary that is shown at the start of the error message, and return this error."""
        self.summary = summary
        return self

    def __str__(self) -> str:
        text = f"{describe_failure(self.operation, self.subject)}: {self.cause}"
        if self.summary:
            text = f"{self.summary} DETAIL: {text}"
        return lines(f"{text}. HINT: {self.hint}" if self.hint else text)


class TransientError(TieringError):
    """A temporary failure; the caller may retry."""


class StoreUnavailable(TransientError):
    """A server is unreachable, or the connection was lost.

    Attributes:
        store: The kind of server, such as "MongoDB", if connecting to it failed. Otherwise an empty string.
    """

    store = ""


def store_down(store: str, operation: str, subject: str, detail: str, hint: str) -> StoreUnavailable:
    """Build a StoreUnavailable error that names the kind of server, such as MongoDB, that could not be reached.

    A driver's own error names only the host and port.
    """
    error = StoreUnavailable(operation, subject, f"{store} is unavailable: {detail}", hint)
    error.store = store
    return error.with_summary(f"Cannot connect to {store}.")


class TimedOut(StoreUnavailable):
    """A server did not respond within the caller's timeout. The request may still take effect."""


class Throttled(TransientError):
    """A server is rate-limiting our requests."""


class LeaseHeld(TransientError):
    """Another process holds the lock or lease that this operation needs. The operation can be retried later."""


class CommitConflict(TransientError):
    """Another process changed the same record first, so this operation made no change."""


class PermanentError(TieringError):
    """A failure that a retry will not fix."""


class Unsupported(PermanentError):
    """The server's version or provider does not support this feature."""


class MissingExtra(PermanentError):
    """The call needs an optional dependency (a pip extra) of the package `tiering-client` that is not installed."""


class PolicyError(PermanentError):
    """The policy file is invalid."""


class SettingsError(PermanentError):
    """A setting is missing or invalid."""


class MissingLibrary(PermanentError):
    """A PostgreSQL server cannot load the library of an extension."""


class AccessDenied(PermanentError):
    """The server rejected the credentials, or they lack a privilege."""


class NotFound(PermanentError):
    """The requested object does not exist."""


class BadArgument(NotFound):
    """An argument is invalid or refers to something that does not exist. Commands exit with code 2."""


class AlreadyExists(PermanentError):
    """An object with this name already exists, and must not be overwritten."""


class SchemaMismatch(PermanentError):
    """Source and target columns differ in a way that would lose data."""


class IncompatibleColumns(SchemaMismatch):
    """A table's column has changed in a way that is incompatible with the rows that are already stored.

    The affected time range is not moved for now, but other time ranges are.
    """


class UnfinishedChange(PermanentError):
    """A read needs rows that an interrupted update, delete or undo has changed only in part."""


class DuplicateRows(PermanentError):
    """The rows of a time range contain duplicates of values that must be unique.

    That time range is quarantined, but other time ranges are still moved.
    """


class UnsupportedValue(PermanentError):
    """A value cannot be stored in Parquet and read back unchanged. Its time range is quarantined instead of moved."""


class ValueTooLarge(UnsupportedValue):
    """A value or row is larger than Tiering supports. Its time range is quarantined instead of moved."""


class DocumentConflict(PermanentError):
    """A MongoDB document has versions in several tiers that cannot be merged without losing data. All are kept."""


class RowsRefused(PermanentError):
    """A constraint or trigger rejected rows that were being moved back into the application's table.

    The rows stay where they were.
    """


class LedgerVersionMismatch(PermanentError):
    """Tiering's metadata tables have a newer schema version than this program, or could not be migrated."""


class StoreFull(PermanentError):
    """A server or the local machine has run out of disk space or memory."""


class HeldError(PermanentError):
    """The operation is refused for safety, for example because of a legal hold or a missing approval."""


class NotReconciled(PermanentError):
    """The databases and buckets are inconsistent after a restore or failover. `tiering reconcile` resolves this."""


class NotOwner(PermanentError):
    """Tiering refuses to write, because this PostgreSQL database is not the owner of the buckets or MongoDB data.

    For example, the database is a copy or has been replaced, or a bucket belongs to another installation.
    """


class NoProgress(PermanentError):
    """A run was stopped because it made no progress. It is not retried; the next run resumes its work."""


class ObjectLocked(PermanentError):
    """An object is protected by S3 Object Lock; `until` is when its retention ends."""

    def __init__(
        self, operation: str, subject: str, cause: str, hint: str = "", *, until: datetime | None = None
    ) -> None:
        super().__init__(operation, subject, cause, hint)
        self.until = until


class KeyMissing(PermanentError):
    """A backup was encrypted with a key that is not configured on this machine."""


class InDeepArchive(PermanentError):
    """An S3 object is in an archive storage class, and must be restored before it can be read. That takes hours.

    Attributes:
        key: The object's key.
        is_requested: Whether a restore is already in progress.
        ready_about: When the object is expected to become readable, if known.
    """

    def __init__(
        self,
        operation: str,
        subject: str,
        cause: str,
        hint: str = "",
        *,
        key: str = "",
        is_requested: bool = False,
        ready_about: datetime | None = None,
    ) -> None:
        super().__init__(operation, subject, cause, hint)
        self.key = key
        self.is_requested = is_requested
        self.ready_about = ready_about


class VerificationError(TieringError):
    """Two copies of the same data differ. Every copy is kept, and an operator must investigate."""


class FingerprintMismatch(VerificationError):
    """A copy of some rows differs from its source in the row count or in a column's checksum."""


class CorruptCopy(VerificationError):
    """A stored copy differs from the bytes that were written."""
