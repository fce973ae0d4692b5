"""Rehydration: load cold units into temporary read copies, as warm partitions or as collections (documents/).

The cold object stays authoritative and published. One transaction loads the hash-checked object, verifies the rows
against the ledger's fingerprint, attaches the copy and records it, so a crash leaves nothing behind and a rerun does
only what is missing. A move that changes the unit drops the copy in its own commit (`forget_copy`), so readers of the
warm table never see a superseded row.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.documents import rehydrate as document_copies
from tiering.lifecycle.lake import readable
from tiering.lifecycle.lake.lake_file import fetched
from tiering.lifecycle.move_context import require_equal, retrying
from tiering.lifecycle.plan.rehydrate import RehydrationAction, RequestedUnit, plan_rehydration
from tiering.lifecycle.planning.survey import survey
from tiering.lifecycle.schema.columns import record_layout, recorded_fingerprint
from tiering.model import Dataset, Form, Span, Tier, Unit
from tiering.policy.spans import add
from tiering.stores.arrow.types import columns_in
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.units import audit, units
from tiering.stores.opening import Stores
from tiering.stores.parquet import file as parquet
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import fingerprint as pghash
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, identifier
from tiering.stores.warm.rehydrate import (
    CopyRecord,
    extend_copy,
    forget_copy,
    list_copies,
    lock_copies,
    lock_copy,
    put_copy,
)

log = logging.getLogger(__name__)

RESTORE_SPEED = "Bulk"
LOCK_ATTEMPTS = 5


@dataclass(frozen=True, slots=True)
class RehydrationResult:
    """The result for one unit.

    Attributes:
        state: "copied", "extended", "waiting" (for the restore of its object), or "as it is".
        until: when the copy expires.
        ready_about: when the object will be readable, if the state is "waiting".
    """

    unit: Unit
    state: str
    text: str = ""
    row_count: int = 0
    size_bytes: int = 0
    until: datetime | None = None
    ready_about: datetime | None = None


def preview(stores: Stores, dataset: Dataset, begin: datetime, end: datetime) -> tuple[RequestedUnit, ...]:
    """Return what rehydrating the range would do. Read-only.

    Raises:
        PermanentError: the range is empty, or this is a files dataset.
    """
    if dataset.form is Form.FILES:
        hint = "Its objects are read in place. Restore archived ones with `tiering objects restore`."
        raise errors.PermanentError("rehydrate", dataset.name, f"a dataset of {dataset.form}", hint)
    residences, _ = survey(stores, dataset)
    with stores.warm.transaction("list copies of", dataset.name, read_only=True) as connection:
        copies = {copy.unit.begin: copy.unit.generation for copy in list_copies(connection, dataset.name)}
    return plan_rehydration(residences, copies, begin, end)


def rehydrate(
    stores: Stores, dataset: Dataset, begin: datetime, end: datetime, now: datetime, keep_for: Span, actor: str
) -> list[RehydrationResult]:
    """Create read copies of the cold units in `[begin, end)` that last until `now + keep_for`.

    A repeated call extends the existing copies and creates the missing ones.
    """
    requested = preview(stores, dataset, begin, end)
    return [rehydrate_unit(stores, dataset, request, now, add(now, keep_for), actor) for request in requested]


def rehydrate_unit(
    stores: Stores, dataset: Dataset, request: RequestedUnit, now: datetime, until: datetime, actor: str
) -> RehydrationResult:
    """Create or extend one unit's read copy, or report that its object is still being restored.

    Raises:
        FingerprintMismatch, CorruptCopy: the object does not match the ledger; nothing was changed.
    """
    if request.verb is RehydrationAction.NOTHING:
        return RehydrationResult(request.unit, "as it is", request.text)
    attempts = retrying(errors.CommitConflict, attempts=LOCK_ATTEMPTS, pause=0.1)
    done: RehydrationResult = attempts(_rehydrate_unit, stores, dataset, request.unit.begin, now, until, actor)
    log.info("rehydrated unit=%s state=%s rows=%d", done.unit, done.state, done.row_count)
    return done


def _rehydrate_unit(
    stores: Stores, dataset: Dataset, begin: datetime, now: datetime, until: datetime, actor: str
) -> RehydrationResult:
    record = stores.ledger.unit(dataset.name, begin)
    if record is None or record.tier is not Tier.COLD:
        raise errors.CommitConflict("rehydrate", f"{dataset.name} {begin}", "the unit moved meanwhile", "Run it again.")
    with stores.warm.transaction("rehydrate", str(record.unit)) as connection:
        lock_copy(connection, dataset.name, begin)
        is_there = dataset.form is Form.TABLE or document_copies.has_copy(stores, record.unit)
        kept = extend_copy(connection, record.unit, until) if is_there else None
        if kept is not None:
            return RehydrationResult(record.unit, "extended", row_count=record.row_count, until=kept)
    try:
        # Requests the restore only once, and raises instead of waiting for it.
        readable.require_readable(stores, record, now, speed=RESTORE_SPEED, days=max(1, (until - now).days))
        copy = _copy(stores, dataset, record, now, until, actor)
    except errors.InDeepArchive as exc:
        about = f"{exc.ready_about:%Y-%m-%d %H:%M}Z" if exc.ready_about else "an unknown time"
        text = f"cold, restore requested, ready about {about}"
        return RehydrationResult(record.unit, "waiting", text, ready_about=exc.ready_about)
    return RehydrationResult(copy.unit, "copied", "", copy.row_count, copy.size_bytes, copy.until)


def _copy(
    stores: Stores, dataset: Dataset, record: UnitRecord, now: datetime, until: datetime, actor: str
) -> CopyRecord:
    """Create one unit's read copy in one transaction."""
    unit, name = record.unit, dataset.name
    if dataset.form is Form.DOCUMENTS:
        with stores.warm.transaction("rehydrate", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            lock_copies(connection, name, shared=True)
            lock_copy(connection, name, unit.begin)
            if document_copies.has_copy(stores, unit):
                _require_unchanged(connection, record)
            # Drop the copy of an older generation, or the record of one that was dropped manually.
            document_copies.forget(stores, connection, dataset, unit.begin)
            _require_unchanged(connection, record)
            copy = document_copies.make(stores, dataset, record, connection, now, until)
            _record(connection, copy, actor)
        return copy
    columns = record_layout(stores, dataset, actor).stored
    with (
        fetched(stores, record) as file,
        stores.warm.transaction("rehydrate", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        # Invisible until the commit. Two concurrent runs each build a table; the second then finds the first's copy.
        table = partitions.stage_table(unit, f"copy{connection.info.backend_pid}")
        partitions.create_like(connection, table, partitions.warm_parent(name), unit, dataset)
        known = columns_in(file, columns)
        pgcopy.write_rows(connection, identifier(table), known, parquet.read_parquet_batches(file, known))
        if record.fingerprint is not None:
            expected, compared = recorded_fingerprint(file, record.fingerprint, known)
            actual = pghash.fingerprint(connection, identifier(table), compared, dataset.key, expected.version)
            require_equal(f"{unit} (read copy)", expected, actual)
        lock_copy(connection, name, unit.begin)
        _require_unchanged(connection, record)
        forget_copy(connection, stores.warm_tables, dataset, unit.begin)
        location = stores.warm_tables.put(connection, dataset, unit, table)
        size = stores.warm_tables.size_bytes(connection, dataset, location)
        copy = CopyRecord(unit, location, record.row_count, size, now, until)
        _record(connection, copy, actor)
    return copy


def _record(connection: Connection, copy: CopyRecord, actor: str) -> None:
    unit = copy.unit
    put_copy(connection, copy)
    details = {"generation": unit.generation, "until": copy.until}
    audit(connection, actor, "rehydrate", unit.dataset, unit.begin, details)


def _require_unchanged(connection: Connection, record: UnitRecord) -> None:
    """Raise CommitConflict if the unit has changed, or another run has created its copy meanwhile.

    The caller holds the copy's lock, which a move that changes the unit also takes first.
    """
    unit = record.unit
    is_made = any(copy.unit == unit for copy in list_copies(connection, unit.dataset, unit.begin))
    if is_made or units(connection, unit.dataset, unit.begin) != [record]:
        raise errors.CommitConflict("rehydrate", str(unit), "the unit changed meanwhile", "Run it again.")


def expire(stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[CopyRecord]:
    """Drop the expired read copies and return them. Called by the sweep.

    Raises:
        TransientError: readers have locked some of the copies; the others were dropped.
    """
    gone: list[CopyRecord] = []
    problem: errors.TransientError | None = None
    for dataset in stores.policies.datasets:
        with stores.warm.transaction("list copies of", dataset.name, read_only=True) as connection:
            over = [copy for copy in list_copies(connection, dataset.name) if copy.until <= now]
        for copy in over:
            try:
                if dry_run or _expire(stores, dataset, copy, now, actor):
                    gone.append(copy)
            except errors.TransientError as exc:
                problem = problem or exc
        # A dataset that has never moved has no leftovers, and MongoDB may not even be running.
        if dataset.form is Form.DOCUMENTS and dataset.is_tiered and stores.ledger.knows(dataset.name):
            document_copies.sweep_leftovers(stores, dataset, dry_run=dry_run)
    if problem:
        raise problem
    return gone


def _expire(stores: Stores, dataset: Dataset, copy: CopyRecord, now: datetime, actor: str) -> bool:
    with stores.warm.transaction("drop copy of", str(copy.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        lock_copy(connection, dataset.name, copy.unit.begin)
        if not any(current.until <= now for current in list_copies(connection, dataset.name, copy.unit.begin)):
            return False  # extended or dropped since it was listed
        document_copies.forget(stores, connection, dataset, copy.unit.begin)
        audit(connection, actor, "drop-copy", dataset.name, copy.unit.begin, {"location": copy.location})
        return True
