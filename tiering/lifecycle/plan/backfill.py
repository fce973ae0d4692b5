"""Plan the moves that take backfilled rows to the cold tier (S3) immediately, without waiting for a schedule.

A backfill never overrides the policy: rows that are too recent for the cold tier are rejected.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.moves import RESUMABLE_STATES
from tiering.model import Dataset, Move, Plan, Residence, Tier, Transition, Unit
from tiering.model.text import format_time
from tiering.policy.spans import due_time

CORRECTION_HINT = (
    "Fix the cause as docs/runbooks/quarantine.md describes. An UPDATE of the hot table does not reach these "
    "rows, because they have been taken out of it for the move."
)


def require_due_for_lake(dataset: Dataset, units: Collection[Unit], now: datetime) -> None:
    """Raise PermanentError unless the dataset is a table that moves to S3, and all these time ranges are old enough for
    that.
    """
    span = dataset.policy.warm_to_cold
    hint = "Write these rows with mode='real_time' or 'analytical'."
    if not dataset.is_tiered_table or span is None:
        raise errors.PermanentError(
            "write",
            dataset.name,
            "mode='archival' writes directly to S3, but this dataset is not a table that moves to the lake (Parquet "
            "files on S3)",
            hint,
        )
    if dataset.wait_for_backup:
        cause = (
            "the dataset sets `wait_for_backup`, so its rows must wait for a backup and cannot go directly to the lake"
        )
        raise errors.PermanentError(
            "write",
            dataset.name,
            cause,
            f"{hint} The scheduled runs move the rows to the lake (Parquet files on S3) later.",
        )
    young_units = [unit for unit in sorted(units) if due_time(unit.end, span) > now]
    if young_units:
        cause = (
            f"mode='archival' only accepts rows that are old enough for S3. {young_units[0].name} is not due for "
            f"the lake until {format_time(due_time(young_units[0].end, span))}"
        )
        raise errors.PermanentError("write", dataset.name, cause, hint)


def plan_backfill(
    dataset: Dataset, residences: Sequence[Residence], units: Collection[Unit], now: datetime, *, is_first: bool
) -> Plan:
    """Plan the next move for each backfilled time range whose rows are not all on S3 yet.

    With `is_first`, which is used before the new rows are written, only plan ranges that have an unfinished move or
    unmerged rows.

    Raises:
        PermanentError: A time range has expired, is expiring, or overlaps another.
        VerificationError: A time range is quarantined.
    """
    begins = {unit.begin for unit in units}
    candidates = [residence for residence in residences if residence.unit.begin in begins]
    if is_first:
        candidates = [
            residence
            for residence in candidates
            if residence.quarantine or residence.move_state in RESUMABLE_STATES or residence.late_count
        ]
    moves = [move for residence in candidates if (move := _next_move(residence))]
    return Plan(dataset.name, now, now, tuple(moves), ())


def _next_move(residence: Residence) -> Move | None:
    if residence.quarantine:
        hint = (
            f"The quarantined rows are stored and visible. {CORRECTION_HINT} "
            f"Then run `tiering release {residence.unit.name}`."
        )
        raise errors.VerificationError(
            "write", str(residence.unit), f"this time range is in quarantine: {residence.quarantine}", hint
        )
    if residence.tier is Tier.EXPIRED or residence.move_transition is Transition.EXPIRE:
        raise errors.PermanentError(
            "write",
            str(residence.unit),
            "this time range has expired, because its retention is over",
            "An expired time range no longer accepts rows. Leave its rows out of the write.",
        )
    if residence.overlaps:
        hint = "To resolve the overlap, see docs/runbooks/stuck-unit.md."
        raise errors.PermanentError(
            "write",
            str(residence.unit),
            f"this time range overlaps {residence.overlaps}, so Tiering cannot move it to the lake",
            hint,
        )
    if residence.move_state in RESUMABLE_STATES and residence.move_transition is not None:
        return Move(residence.unit, residence.move_transition, residence.row_count, residence.size_bytes)
    if residence.tier is Tier.HOT and not residence.has_only_waiting_rows:
        return Move(residence.unit, Transition.HOT_TO_WARM, residence.row_count, residence.size_bytes)
    if residence.late_count:
        unit = replace(residence.unit, generation=residence.unit.generation + 1)
        return Move(unit, Transition.MERGE, residence.row_count + residence.late_count, residence.size_bytes)
    if residence.tier is Tier.WARM:
        return Move(residence.unit, Transition.WARM_TO_COLD, residence.row_count, residence.size_bytes)
    return None
