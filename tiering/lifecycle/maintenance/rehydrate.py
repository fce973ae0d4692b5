"""Rehydration: load rows from Parquet files on S3 into temporary partitions or collections, for fast reading.

The Parquet file remains the primary copy. It is loaded under a staging name and verified by checksum. One transaction
then attaches and records the temporary copy, so a rerun only does what is missing. A move that changes the time range
drops the copy when it commits (`drop_read_copy`), so queries never see outdated rows.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.lifecycle.install import install_dataset
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.lake import readable
from tiering.lifecycle.plan.rehydrate import RehydrationAction, RequestedUnit, plan_rehydration
from tiering.lifecycle.planning.survey import survey_dataset
from tiering.lifecycle.retries import retry_while_moving, with_attempts
from tiering.lifecycle.space.budget import require_disk_budget
from tiering.model import Dataset, Span, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.table_time import on_clock
from tiering.model.text import format_time
from tiering.policy.spans import add_span
from tiering.stores.ledger.read_copies import CopyRecord, extend_copy, list_copies, lock_copy, put_copy
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

log = logging.getLogger(__name__)

RESTORE_SPEED = "Bulk"
LOCK_ATTEMPTS = 5


@dataclass(frozen=True, slots=True)
class RehydrationResult:
    """The result of loading one time range from S3 into a temporary database copy, or of extending that copy's life.

    Attributes:
        state: "copied", "extended", "waiting" (for a restore from deep archive), or "as it is".
        until: When the copy expires.
        ready_about: When the Parquet file will be readable, if the state is "waiting".
    """

    unit: Unit
    state: str
    text: str = ""
    row_count: int = 0
    size_bytes: int = 0
    until: datetime | None = None
    ready_about: datetime | None = None


def preview_rehydration(stores: Stores, dataset: Dataset, begin: datetime, end: datetime) -> tuple[RequestedUnit, ...]:
    """List what loading the period `[begin, end)` from S3 into the database would do for each time range.

    Raises:
        PermanentError: The period is empty, or the dataset consists of files.
    """
    if not dataset.has_rows:
        hint = (
            "Read the files directly from their bucket. To make archived files readable, run `tiering objects "
            f"restore --dataset {dataset.name}`."
        )
        raise errors.PermanentError(
            "rehydrate",
            dataset.name,
            f"this is a dataset of {dataset.form}, and only rows or documents can be copied into a database",
            hint,
        )
    residences, _ = survey_dataset(stores, dataset)
    with stores.warm.transaction("list copies of", dataset.name, read_only=True) as connection:
        copies = {copy.unit.begin: copy.unit.generation for copy in list_copies(connection, dataset.name)}
    return plan_rehydration(residences, copies, on_clock(dataset, begin), on_clock(dataset, end))


def prepare_rehydration(stores: Stores, dataset: Dataset, begin: datetime, end: datetime) -> tuple[RequestedUnit, ...]:
    """Plan which time ranges to load from S3 into the database, and update the warm table's columns so that they
    fit.
    """
    requests = preview_rehydration(stores, dataset, begin, end)
    install_dataset(stores, dataset)
    return requests


def rehydrate(
    stores: Stores, dataset: Dataset, begin: datetime, end: datetime, now: datetime, keep_for: Span, actor: str
) -> list[RehydrationResult]:
    """Load the rows in `[begin, end)` from S3 into temporary database copies, which last until `now + keep_for`.

    A repeated call extends the existing copies and creates the missing ones.
    """
    requests = prepare_rehydration(stores, dataset, begin, end)
    return [rehydrate_unit(stores, dataset, request, now, add_span(now, keep_for), actor) for request in requests]


def rehydrate_unit(
    stores: Stores, dataset: Dataset, request: RequestedUnit, now: datetime, until: datetime, actor: str
) -> RehydrationResult:
    """Load one time range from S3 into a temporary database copy, or extend the life of an existing copy.

    If the file is still being restored from deep archive, the result says so.

    Raises:
        FingerprintMismatch, CorruptCopy: The file differs from what was recorded. Nothing was changed.
    """
    if request.verb is RehydrationAction.NOTHING:
        return RehydrationResult(request.unit, "as it is", request.text)
    retry = with_attempts(retry_while_moving, LOCK_ATTEMPTS)
    result: RehydrationResult = retry(_rehydrate_unit, stores, dataset, request.unit.begin, now, until, actor)
    log.info("rehydrated unit=%s state=%s rows=%d", result.unit, result.state, result.row_count)
    return result


def _rehydrate_unit(
    stores: Stores, dataset: Dataset, begin: datetime, now: datetime, until: datetime, actor: str
) -> RehydrationResult:
    record = stores.ledger.unit(dataset.name, begin)
    if record is None or record.tier is not Tier.COLD:
        raise errors.CommitConflict(
            "rehydrate",
            f"{dataset.name} {begin}",
            "another command has just moved this time range from S3 back into the database",
            RUN_AGAIN_HINT,
        )
    with stores.warm.transaction("rehydrate", str(record.unit)) as connection:
        # The sweep takes the same lock, so it cannot drop the copy between this check and the extension.
        lock_copy(connection, dataset.name, begin)
        may_exist = kind_of(dataset).read_copies.has_copy(stores, record.unit)
        kept_until = extend_copy(connection, record.unit, until) if may_exist else None
        if kept_until is not None:
            return RehydrationResult(record.unit, "extended", row_count=record.row_count, until=kept_until)

    require_disk_budget(stores, "rehydrate", record, is_read_copy=True)
    try:
        # Requests the restore only once, and raises instead of waiting for it.
        readable.require_readable(stores, record, now, speed=RESTORE_SPEED, days=max(1, (until - now).days))
        copy = _create_read_copy(stores, dataset, record, now, until, actor)
    except errors.InDeepArchive as exc:
        ready_text = format_time(exc.ready_about) if exc.ready_about else "an unknown time"
        text = f"cold, restore requested, ready about {ready_text}"
        return RehydrationResult(record.unit, "waiting", text, ready_about=exc.ready_about)
    return RehydrationResult(copy.unit, "copied", "", copy.row_count, copy.size_bytes, copy.until)


def _create_read_copy(
    stores: Stores, dataset: Dataset, record: UnitRecord, now: datetime, until: datetime, actor: str
) -> CopyRecord:
    """Load one time range from S3 into a temporary database copy, and record that copy."""
    unit = record.unit
    with kind_of(dataset).read_copies.create(stores, dataset, record, actor) as (connection, location, size):
        copy = CopyRecord(unit, location, record.row_count, size, now, until)
        put_copy(connection, copy)
        append_audit(
            connection, actor, "rehydrate", unit.dataset, unit.begin, {"generation": unit.generation, "until": until}
        )
    return copy


def expire_read_copies(stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[CopyRecord]:
    """Drop the temporary database copies of S3 data that have expired, and return them. The cleanup job calls this.

    Raises:
        TransientError: Queries have locked some of the copies. The others were dropped.
    """
    dropped_copies: list[CopyRecord] = []
    problem: errors.TransientError | None = None
    for dataset in stores.policies.datasets:
        with stores.warm.transaction("list copies of", dataset.name, read_only=True) as connection:
            expired_copies = [copy for copy in list_copies(connection, dataset.name) if copy.until <= now]
        for copy in expired_copies:
            try:
                if dry_run or _drop_if_expired(stores, dataset, copy, now, actor):
                    dropped_copies.append(copy)
            except errors.TransientError as exc:
                problem = problem or exc
        if dataset.has_rows:
            kind_of(dataset).read_copies.sweep_leftovers(stores, dataset, dry_run=dry_run)
    if problem:
        raise problem
    return dropped_copies


def _drop_if_expired(stores: Stores, dataset: Dataset, copy: CopyRecord, now: datetime, actor: str) -> bool:
    with stores.warm.transaction("drop copy of", str(copy.unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        lock_copy(connection, dataset.name, copy.unit.begin)
        if not any(current.until <= now for current in list_copies(connection, dataset.name, copy.unit.begin)):
            return False  # extended or dropped since it was listed
        kind_of(dataset).read_copies.forget(stores, connection, dataset, copy.unit.begin)
        append_audit(connection, actor, "drop-copy", dataset.name, copy.unit.begin, {"location": copy.location})
        return True
