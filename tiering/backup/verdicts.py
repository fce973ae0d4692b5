"""Decide whether an error during the verification of a backup means that the backup itself is bad.

The distinction matters because a backup that is marked FAILED is no longer used for restores.
"""

from __future__ import annotations

import re

from tiering import errors
from tiering.embedded import StackError
from tiering.model.backup import CatalogueEntry

_INCONCLUSIVE_ERRORS = (
    errors.TransientError,
    errors.NoProgress,
    errors.KeyMissing,
    errors.AccessDenied,
    errors.NotOwner,
    errors.InDeepArchive,
    errors.SettingsError,
    errors.MissingLibrary,
    errors.StoreFull,
    errors.Unsupported,  # such as a later oplog entry that cannot be replayed
)

# Programs and scratch servers report a shortage only as text. They run in the C locale.
_SHORTAGE = re.compile(
    r"no space left on device|disk quota exceeded|wrote (only )?\d+ of \d+|OutOfDiskSpace|available disk space"
    r"|out of (shared )?memory|cannot allocate memory|too many open files|could not fork|signal 9\b|exit code -9\b",
    re.IGNORECASE,
)
_REDIS_LOAD_ERROR = re.compile(
    r"the process exited.*(error|bad file format|unexpected end|corrupt|wrong)", re.IGNORECASE | re.DOTALL
)
_SHORTAGE_HINT = (
    "This machine ran out of disk space, memory or processes. That does not mean that the backup is damaged. "
    "Free those resources, or set TIERING_SCRATCH_DIR to a larger file system, and run the command again."
)


def describe_gaps(entry: CatalogueEntry) -> str:
    """Say why a backup is INCOMPLETE, and what to do about that."""
    backup = entry.backup
    return (
        f"The backup {backup.backup_id} is stored, but INCOMPLETE: {entry.gaps}. Grant the privileges or install what "
        f"is missing, or list what you can do without in `backup_strategy.{backup.store}.may_omit`. Then run `tiering "
        f"backup {backup.store}`."
    )


def is_inconclusive(error: errors.TieringError) -> bool:
    """Return whether an error means that a backup could not be checked, rather than that the backup is bad.

    Examples are an outage, a timeout, or a program that this machine lacks.
    """
    # Of the servers that raise StackError, only Redis starts on a backup's files. So only its load errors show damage.
    if isinstance(error, StackError):
        return not (error.subject == "scratch Redis" and _REDIS_LOAD_ERROR.match(error.cause))
    return isinstance(error, _INCONCLUSIVE_ERRORS)


def puts_in_doubt(error: errors.TieringError) -> bool:
    """Return whether a test restore's error might also occur in a real recovery, even from another backup.

    The result is False only if the backup could not be read, because damaged or missing bytes affect only that one
    backup.
    """
    unread = (errors.CorruptCopy, errors.NotFound, errors.KeyMissing, errors.InDeepArchive, errors.NotOwner)
    return not isinstance(error, unread) or find_shortage(error) is not None


def find_shortage(error: errors.TieringError) -> errors.StoreFull | None:
    """Convert an error to StoreFull if its message shows a lack of disk space, memory or processes; else None."""
    if _SHORTAGE.search(error.cause):
        return errors.StoreFull(error.operation, error.subject, error.cause, _SHORTAGE_HINT)
    return None
