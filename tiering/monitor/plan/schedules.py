"""Detect scheduled work that is not happening: paused deployments, and due data that does not move.

A unit is one time range of a dataset. A transition is a kind of move, such as hot-to-warm.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from tiering.lifecycle.plan import NO_PINS, ActivePins, plan_moves
from tiering.model import Dataset, Residence, Tier, Transition, Unit
from tiering.model.text import plural

STALL_RUNS = 3
NAMED_MAX = 3
QUIET_TIME_MAX = timedelta(days=4)
"""The longest time for which a healthy data feed may write no rows, which is a long weekend."""

_TIER_CHANGES = (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD)


@dataclass(frozen=True, slots=True)
class SchedulePause:
    """A condition in Prefect that keeps the scheduled runs of some deployments from starting, with its remedy."""

    cause: str
    remedy: str
    deployments: tuple[str, ...]

    @property
    def text(self) -> str:
        """A message that lists the first few affected deployments and the cause of the pause."""
        names = ", ".join(self.deployments[:NAMED_MAX])
        if len(self.deployments) > NAMED_MAX:
            names += f" and {len(self.deployments) - NAMED_MAX} more"
        return f"{names}: {self.cause}"


@dataclass(frozen=True, slots=True)
class RecentRuns:
    """A summary of the last STALL_RUNS flow runs that should have made one kind of move for a dataset.

    `since` is when the first of these runs was due. `have_failed` is true if they all failed.
    """

    since: datetime
    have_failed: bool = False


@dataclass(frozen=True, slots=True)
class DatasetProgress:
    """The input for detecting stalled moves: where a dataset's time ranges are, and when each last moved.

    `moved_at` is keyed by the kind of move, and then by the start of the time range. With calendar ages,
    `confirmed_until` is the time up to which rows may expire.
    """

    dataset: Dataset
    residences: Sequence[Residence]
    newest: datetime
    moved_at: Mapping[Transition, Mapping[datetime, datetime]] = field(default_factory=dict)
    pins: ActivePins = NO_PINS
    confirmed_until: datetime | None = None


@dataclass(frozen=True, slots=True)
class StalledUnits:
    """Time ranges of a dataset that were due for a move but that recent runs did not move, oldest first."""

    dataset: str
    transition: Transition
    units: tuple[Unit, ...]

    @property
    def text(self) -> str:
        """A message that says how many due time ranges the recent runs did not move."""
        count = plural(len(self.units), "due unit")
        return f"the last {STALL_RUNS} runs of {self.transition} left {count}, beginning with {self.units[0].name}"

    @property
    def remedy(self) -> str:
        """A message that tells the operator where to find out why the data did not move."""
        return (
            f"Read the logs of those runs in Prefect, and run `tiering explain {self.dataset}`. See "
            "docs/runbooks/stuck-unit.md."
        )


def find_stalls(
    progress: DatasetProgress, runs: Mapping[Transition, RecentRuns], now: datetime
) -> Iterator[StalledUnits]:
    """Yield the time ranges that were due to move at the first of the recent runs, and still have not moved.

    A range does not count as due if it is under a legal hold, pinned to its tier, quarantined or waiting for a backup.
    Those are intentional, or have their own alert.
    """
    residences = [_without_obstacles(residence) for residence in progress.residences]
    due_now = _due_by_flow(progress, residences, progress.newest, now)
    for transition, recent in runs.items():
        due_then = _due_by_flow(progress, due_now.get(transition, []), _newest_at(progress, recent.since), recent.since)
        # A backlog moves oldest first, so a unit behind one that has moved meanwhile only waits for its turn.
        moved_at = progress.moved_at.get(transition, {})
        backlog_begin = min((begin for begin, at in moved_at.items() if at >= recent.since), default=None)
        units = [
            residence.unit
            for residence in due_then.get(transition, [])
            if (backlog_begin is None or residence.unit.begin < backlog_begin)
            and _was_in_place(progress, residence, transition, recent)
        ]
        if units:
            yield StalledUnits(progress.dataset.name, transition, tuple(units))


def _without_obstacles(residence: Residence) -> Residence:
    """Return a time range's state as if it had no rows written after its move, no overlap and no open move.

    These conditions would hide the move that the range's age calls for, and may themselves be why it does not move.
    """
    has_obstacle = residence.late_count or residence.overlaps or residence.move_state
    if not has_obstacle or residence.quarantine or residence.lease_owner:
        return residence
    return replace(residence, late_count=0, overlaps="", move_state=None, move_transition=None)


def _due_by_flow(
    progress: DatasetProgress, residences: Sequence[Residence], newest: datetime | None, at: datetime
) -> dict[Transition, list[Residence]]:
    by_begin = {residence.unit.begin: residence for residence in residences}
    due: dict[Transition, list[Residence]] = {}
    plan = plan_moves(
        progress.dataset, residences, newest, at, pins=progress.pins, expires_until=progress.confirmed_until
    )
    for move in plan.moves:
        transition = move.transition
        if transition is Transition.HOT_TO_WARM and progress.dataset.policy.skips_warm:
            transition = Transition.WARM_TO_COLD
        due.setdefault(transition, []).append(by_begin[move.unit.begin])
    return due


def _newest_at(progress: DatasetProgress, at: datetime) -> datetime | None:
    """Estimate the timestamp that a dataset's newest row had at the earlier moment `at`.

    Where ages are counted from the newest row, no data becomes due to move while no new rows arrive.
    """
    if progress.newest <= at:
        return progress.newest
    units = [residence.unit for residence in progress.residences if residence.unit.begin <= at]
    if not units:
        return None
    return max(units[-1].begin, min(units[-1].end, at) - QUIET_TIME_MAX)


def _was_in_place(progress: DatasetProgress, residence: Residence, transition: Transition, recent: RecentRuns) -> bool:
    """Return whether a time range was already in its current location at the first of the recent runs."""
    if residence.tier is Tier.HOT:
        # Nothing records when rows arrived. Those older than all that has moved may have been loaded since the runs,
        # and those of a child arrive when its parent moves.
        # With `move_when`, the rows may have qualified since the runs.
        follows_moved_unit = progress.residences[0].tier is not Tier.HOT and not progress.dataset.move_when
        return not progress.dataset.parent and (recent.have_failed or follows_moved_unit)
    steps = list(_TIER_CHANGES)
    if transition in (Transition.COMPRESS, Transition.ARCHIVE):
        steps += [Transition.MERGE, Transition.CORRECTION]  # their new copy may need the transition again
    times = [progress.moved_at.get(step, {}).get(residence.unit.begin) for step in steps]
    return all(at < recent.since for at in times if at)
