"""Make a MongoDB restore all-or-nothing: the server keeps its old data unless the restore succeeds.

The data is restored into staging collections, which then replace the live collections. See `stores/mongo/staging.py`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from uuid import uuid4

from tiering.backup.catalogue import Catalogue
from tiering.backup.interface import with_outcome
from tiering.backup.mongo.take import AWAITS_RESTORE
from tiering.backup.stores.mongo.namespaces import read_free_bytes
from tiering.backup.stores.mongo.staging import (
    ABORT_COMMAND,
    RestorePhase,
    StagedRestore,
    end_interrupted_restore,
    read_restore_phase,
)
from tiering.errors import AccessDenied, HeldError, StoreFull, TieringError
from tiering.model.backup import Backup, StoreName
from tiering.model.text import format_bytes, plural
from tiering.stores.mongo.server.connection import MongoServer, OplogHistoryId, split_namespace
from tiering.stores.mongo.server.inventory import read_inventory

log = logging.getLogger(__name__)

SPACE_FACTOR = 3
"""The estimated disk space for restoring MongoDB, as a multiple of the backup's stored size.

The estimate covers the collections, their indexes, and the oplog that loading them writes.
"""

_IF_INTERRUPTED = (
    f"the server's data is kept until the restore is verified; to get that data back after a crash, run {ABORT_COMMAND}"
)


def describe_server_contents(server: MongoServer) -> str | None:
    """Describe the applications' data on a server; return None if there is none."""
    with suppress(AccessDenied):  # the user may be limited to the application's databases
        if read_restore_phase(server) is RestorePhase.SWAPPING:
            return "the collections of an unfinished restore"
    names = read_inventory(server).namespaces
    return f"{plural(len(names), 'collection')}, including {names[0]}" if names else None


def describe_ended_restore(phase: RestorePhase | None) -> str:
    """Say whether a MongoDB server has its old or the restored data, after a restore ended in `phase`."""
    if phase is None:
        return "the server has no unfinished restore, and was not changed"
    if phase is RestorePhase.COMMITTED:
        return "the restore was already complete, and the server has the restored data"
    return "the server has its data from before the restore"


def require_space(server: MongoServer, backup: Backup) -> None:
    """Raise StoreFull if a backup is unlikely to fit beside the server's data: mongod stops when its disk is full."""
    needed_bytes = SPACE_FACTOR * backup.stored_bytes
    free_bytes = read_free_bytes(server)
    if free_bytes is not None and free_bytes < needed_bytes:
        cause = (
            f"the restore needs about {format_bytes(needed_bytes)} of disk space in addition to the existing data, "
            f"but only {format_bytes(free_bytes)} are free"
        )
        raise StoreFull("restore", server.name, cause, "Add disk space, or restore into another server.")


def require_free_names(namespaces: Collection[str], time_series: Collection[str]) -> None:
    """Raise HeldError if the restore would replace one of these time series collections, which must stay."""
    # MongoDB refuses two databases whose names differ only in case.
    spellings = {database.lower(): database for database, _ in map(split_namespace, namespaces)}
    for namespace in time_series:
        database = split_namespace(namespace)[0]
        if namespace in namespaces or spellings.get(database.lower(), database) != database:
            cause = (
                "the restore would replace this time series collection or its database. The backup lacks it, "
                "so its data would be lost"
            )
            raise HeldError(
                "restore", namespace, cause, "Restore into another server, or export the collection and then drop it."
            )


@contextmanager
def stage_restore(
    server: MongoServer, backup: Backup, incarnation: OplogHistoryId, now: datetime, *, is_approved: bool
) -> Iterator[StagedRestore]:
    """Start restoring MongoDB into temporary collections, and roll back unless the `with` block commits.

    Errors are extended to say whether the server now holds its old data or the restored data.

    Raises:
        HeldError: The server has data, and replacing it was not approved.
        StoreFull: The server's disk is too small for both the existing and the restored data.
    """
    if (contents := describe_server_contents(server)) and not is_approved:
        hint = "Restore into an empty server, or approve replacing this server's data."
        raise HeldError("restore", server.name, f"the destination server already has {contents}", hint)

    # An earlier restore is ended before the space is measured, because its leftovers take disk space.
    end_interrupted_restore(server, now)
    if contents:
        require_space(server, backup)
        log.warning(_IF_INTERRUPTED)

    staged = StagedRestore(server, now)
    try:
        staged.begin()
        # A backup of an empty server must not become the latest, so its backups stop at once. A server with data is
        # backed up until the swap.
        if not contents:
            staged.stop_backups(incarnation, server.incarnation())
        yield staged
    except TieringError as exc:
        raise with_outcome(exc, _end_after_failure(staged)) from exc
    except BaseException:
        # Ctrl-C and unexpected errors undo the restore too, but have no hint that could carry the outcome.
        log.warning(_end_after_failure(staged))
        raise
    try:
        staged.end()
    except TieringError as exc:
        raise with_outcome(
            exc, f"the data is restored; to clean up and let backups resume, run {ABORT_COMMAND}"
        ) from exc


def _end_after_failure(staged: StagedRestore) -> str:
    with suppress(TieringError):
        return describe_ended_restore(staged.end())
    with suppress(TieringError):
        # If another process has taken the restore over and dropped the staging collections, the inserts of this process
        # may have created them again.
        staged.drop_collections("new")
    return f"to return the server's earlier data, run {ABORT_COMMAND}"


def incarnation_after_abort(catalogue: Catalogue, server: MongoServer, source: str) -> OplogHistoryId | None:
    """Return the oplog history ID (incarnation) that a MongoDB server gets if its restore is rolled back.

    The ID is new although the server keeps its old data, because no oplog replay may include the restore's renaming of
    collections.
    """
    current = server.incarnation()
    if current is None or current.name == AWAITS_RESTORE:
        return current
    fork = current.fork
    if any(backup.incarnation == current.name for backup in catalogue.backups(StoreName.MONGODB, source)):
        position = "" if server.is_standalone() else str(server.committed_position())
        fork = {"parent": current.name, "position": position, "at": server.clock().isoformat()}
    return replace(current, name=uuid4().hex[:16], fork=fork)
