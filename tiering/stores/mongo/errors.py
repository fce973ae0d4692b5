"""Map pymongo's exceptions to `tiering.errors`."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Any

from bson.errors import BSONError
from pymongo.errors import (
    BulkWriteError,
    ConfigurationError,
    ConnectionFailure,
    ExecutionTimeout,
    InvalidOperation,
    OperationFailure,
    PyMongoError,
    ServerSelectionTimeoutError,
    WTimeoutError,
)

from tiering import errors
from tiering.stores.activity import record_store_call
from tiering.stores.hints import DAMAGED_DATA_HINT, FSCK_HINT, RETRY_HINT, RETRY_OR_REPORT_HINT, SERVER_DOWN_HINT
from tiering.stores.mongo.commands import finish_command, take_stall_cause
from tiering.stores.stalls import HINT as STALL_HINT

_Family = type[errors.TieringError]

DUPLICATE_KEY = 11000
AUTHENTICATION_FAILED = 18
_RETRY_HINT = f"The MongoDB server was busy, shutting down, or electing a primary. {RETRY_HINT}"
_LOGIN_HINT = "Check the user and password in the TIERING_*_MONGO_URL."
_BY_CODE: dict[int, tuple[_Family, str]] = {
    13: (
        errors.AccessDenied,
        (
            "Grant the MongoDB user the missing role. Moves need readWrite and dbAdmin on the database, and "
            "backups need the `backup` role. See docs/reference/servers.md."
        ),
    ),
    AUTHENTICATION_FAILED: (errors.AccessDenied, _LOGIN_HINT),
    26: (errors.NotFound, f"The collection does not exist. {FSCK_HINT}"),
    48: (errors.AlreadyExists, f"Another collection already has the new name. {FSCK_HINT}"),
    DUPLICATE_KEY: (
        errors.AlreadyExists,
        "Change the existing document that has the same value, or drop that unique index.",
    ),
    121: (
        errors.PermanentError,
        (
            "To write documents of a time that has moved, set `late: accept` in the policy file. To bring back moved "
            "documents that the collection's own validator rejects, grant Tiering's MongoDB user "
            "`bypassDocumentValidation`."
        ),
    ),
    14031: (errors.StoreFull, "Free space on the MongoDB server's disk."),
    10334: (errors.PermanentError, "A document exceeds the server's size limit."),
    211: (errors.StoreUnavailable, _RETRY_HINT),  # a newly started member has not read its replica set's keys yet
    136: (
        errors.StoreUnavailable,
        f"The oplog or capped collection overwrote the entries that were being read. {RETRY_HINT}",
    ),
    112: (errors.CommitConflict, f"The write conflicted with another transaction. {RETRY_HINT}"),
    **dict.fromkeys((24, 50, 239, 246, 251, 262), (errors.CommitConflict, _RETRY_HINT)),
    **dict.fromkeys(
        (6, 7, 43, 64, 89, 91, 133, 134, 189, 202, 290, 365, 402, 433, 449, 9001, 10107, 11600, 11602, 13435, 13436),
        (errors.StoreUnavailable, _RETRY_HINT),
    ),
}
_SUMMARIES = {
    13: "The MongoDB user lacks a privilege, or the URL contains no user name.",
    AUTHENTICATION_FAILED: "MongoDB rejected the user name or password.",
}
_COMMAND = re.compile(r"(?<=to execute command )\{ (\w+).*", re.DOTALL)
"""Matches the command that MongoDB quotes when it rejects one. The quote includes the values in filters."""
_TOO_OLD = re.compile(r"reports wire version \d+, but .* requires at least \d+ \((MongoDB [\d.]+)\)")
_CHECK_SERVER = SERVER_DOWN_HINT


@contextlib.contextmanager
def map_errors(operation: str, subject: str) -> Iterator[None]:
    """Map the driver's exceptions to `tiering.errors`, adding the operation and its subject."""
    try:
        yield
        record_store_call()
    except PyMongoError as exc:
        raise translate_error(exc, operation, subject) from exc
    except BSONError as exc:
        raise errors.CorruptCopy(operation, subject, str(exc), DAMAGED_DATA_HINT) from exc
    except GeneratorExit:  # the garbage collector may close a generator in the middle of another command
        raise
    except BaseException:
        finish_command()  # the driver does not report a command that Ctrl-C has interrupted
        raise


def translate_error(exc: PyMongoError, operation: str, subject: str) -> errors.TieringError:
    """Return the `tiering.errors` exception for a pymongo exception.

    No document or password can leak: only the server's message is quoted, without its details.
    """
    if cause := take_stall_cause():
        return errors.StoreUnavailable(operation, subject, cause, STALL_HINT)
    if isinstance(exc, BulkWriteError):
        return _translate_bulk(exc, operation, subject)
    if follows_refused_login(exc):  # transient, because this request has not tried the password
        error = errors.store_down("MongoDB", operation, subject, "the last login failed", _LOGIN_HINT)
        return error.with_summary(_SUMMARIES[AUTHENTICATION_FAILED])
    if isinstance(exc, ServerSelectionTimeoutError):
        detail = str(exc).split(", Timeout:")[0].split(" (configured timeouts")[0]
        return errors.store_down("MongoDB", operation, subject, detail, _CHECK_SERVER)
    if isinstance(exc, ConnectionFailure | WTimeoutError | ExecutionTimeout):
        # Drop the driver's list of every server that it tried.
        return errors.StoreUnavailable(operation, subject, str(exc).split(", Timeout:")[0], _CHECK_SERVER)
    if isinstance(exc, OperationFailure):
        text = _COMMAND.sub(r"\1", str(exc).split(", full error:")[0])
        return _error_for_code(exc.code or 0, text, operation, subject, exc)
    if isinstance(exc, ConfigurationError) and (match := _TOO_OLD.search(str(exc))):
        return errors.PermanentError(
            operation, subject, "the MongoDB server is too old", f"Upgrade the server to {match[1]} or later."
        )
    if isinstance(exc, ConfigurationError):  # its message may quote the URL, including the password
        return bad_url_error(subject)
    if isinstance(exc, InvalidOperation) and "after close" in str(exc):
        return errors.PermanentError(
            operation, subject, "the MongoDB client was closed while it was in use", RETRY_OR_REPORT_HINT
        )
    return errors.PermanentError(
        operation,
        subject,
        type(exc).__name__,
        f"The MongoDB driver raised this unexpected error. {RETRY_OR_REPORT_HINT}",
    )


def is_login_refused(exc: Exception) -> bool:
    """Return whether the server rejected the login."""
    return isinstance(exc, OperationFailure) and exc.code == AUTHENTICATION_FAILED


def follows_refused_login(exc: Exception) -> bool:
    """Return whether no server was selected because it rejected an earlier login.

    The driver skips such a server until its next heartbeat, and gives the reason only in its message.
    """
    return isinstance(exc, ServerSelectionTimeoutError) and "AuthenticationFailed" in str(exc)


def missing_url_error(subject: str) -> errors.SettingsError:
    """Return the error for a dataset that needs MongoDB when no MongoDB server is configured."""
    hint = (
        "Set TIERING_HOT_MONGO_URL. If you do not use MongoDB, remove these datasets from the policy file, or select "
        "other datasets with --class or --dataset."
    )
    return errors.SettingsError("read settings", subject, "no MongoDB server is configured", hint)


def bad_url_error(subject: str) -> errors.SettingsError:
    """Return the error for a malformed URL, without quoting the URL."""
    hint = (
        "Write the URL as mongodb://user:password@host:port/database. In the password, write % / @ : as %25 %2F %40 "
        "%3A."
    )
    return errors.SettingsError(
        "read settings", subject, "the MongoDB URL is malformed or contains no database name", hint
    )


def _error_for_code(code: int, text: str, operation: str, subject: str, exc: PyMongoError) -> errors.TieringError:
    if code in _BY_CODE:
        family, hint = _BY_CODE[code]
        return family(operation, subject, text, hint).with_summary(_SUMMARIES.get(code, ""))
    if exc.has_error_label("TransientTransactionError") or exc.has_error_label("RetryableWriteError"):
        return errors.StoreUnavailable(operation, subject, text, _RETRY_HINT)
    return errors.PermanentError(
        operation, subject, text, "This message comes from MongoDB. Fix the problem that it describes, and try again."
    )


def _translate_bulk(exc: BulkWriteError, operation: str, subject: str) -> errors.TieringError:
    details: dict[str, Any] = dict(exc.details or {})
    failures = details.get("writeErrors") or details.get("writeConcernErrors") or [{}]
    failure = next((e for e in failures if not is_duplicate_id(e)), failures[0])
    text = str(failure.get("errmsg", exc))
    if failure.get("code") == DUPLICATE_KEY:  # the server's message quotes the values
        text = (
            "a unique index rejects the document, because another document has the same value of "
            f"{', '.join(failure.get('keyPattern', ['the index key']))}"
        )
    if not details.get("writeErrors"):
        return errors.StoreUnavailable(operation, subject, text, _RETRY_HINT)
    return _error_for_code(int(failure.get("code") or 0), text, operation, subject, exc)


def is_duplicate_id(error: dict[str, Any]) -> bool:
    """Return whether a write error is only a duplicate `_id`."""
    if error.get("code") != DUPLICATE_KEY:
        return False
    pattern = error.get("keyPattern")
    return list(pattern) == ["_id"] if pattern else " index: _id_ " in str(error.get("errmsg", ""))


def known_members(client: Any) -> frozenset[object]:
    """Return the server addresses that a MongoDB client knows. Before its first use, these are the addresses in its
    URL.
    """
    return frozenset(client.topology_description.server_descriptions())


def has_lost_replica_set(client: Any, seeds: frozenset[object]) -> bool:
    """Return whether a client has lost contact with its replica set and needs to be reopened.

    That is the case if no member is reachable and the driver has discarded one of the URL's addresses (`seeds`). The
    driver never retries a discarded address.
    """
    topology = client.topology_description
    if topology.topology_type_name != "ReplicaSetNoPrimary":
        return False
    members = topology.server_descriptions()
    return not seeds <= members.keys() and all(member.error for member in members.values())
