"""Count the rows that are past their retention, and say what will happen to them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.lifecycle.plan.ages import age_reference
from tiering.lifecycle.plan.expiry import arrived_overdue
from tiering.model import Dataset, Residence, Tier, Unit
from tiering.model.text import format_time, plural
from tiering.policy.spans import subtract_span, unit_bounds


@dataclass(frozen=True, slots=True)
class PastRetention:
    """A summary of a dataset's rows that are past their retention period, and that the next runs will expire.

    Attributes:
        row_count: The number of rows. This is an estimate if many of them are still in the hot tier.
        before: All of the rows are older than this time.
        has_long_trash: Whether some rows were already too old when inserted, so that the expiry can be undone for two
            weeks.
        deployment, expires_at: The Prefect deployment that expires the rows, and its next scheduled run, if any.
    """

    dataset: str
    row_count: int
    before: datetime
    retention: str
    has_long_trash: bool
    deployment: str = ""
    expires_at: datetime | None = None

    def __str__(self) -> str:
        rows = plural(self.row_count, "row is", "rows are")
        when = f"next run: {format_time(self.expires_at)}" if self.expires_at else "no run is scheduled now"
        delay = "two weeks later" if self.has_long_trash else "after the undo window"
        return (
            f"{self.dataset}: {rows} past the retention of {self.retention} (before {self.before:%Y-%m-%d}). "
            f"{self.deployment} will remove them once they have been moved out of the hot tier ({when}), and the "
            f"cleanup deletes them permanently {delay}. To keep them, raise `retention` in the policy file."
        )


def units_past_retention(
    dataset: Dataset,
    residences: Sequence[Residence],
    newest_row_at: datetime | None,
    now: datetime,
    arriving_rows: Mapping[datetime, int],
) -> list[Residence]:
    """List the time ranges that are old enough to expire, and are not protected by a legal hold or by `tiering untier`.

    `arriving_rows` counts rows that are about to be inserted, by time. They are listed as extra hot ranges.
    """
    times = [*arriving_rows, newest_row_at] if newest_row_at else [*arriving_rows]
    if not dataset.is_tiered or dataset.policy.retention is None or not times:
        return []
    if dataset.policy.hot_age is None and dataset.has_rows:  # rows expire only outside the hot tier
        return []
    cutoff = subtract_span(age_reference(dataset, max(times), now) or now, dataset.policy.retention)
    kept_begins = {residence.unit.begin for residence in residences if residence.hold or residence.is_kept}
    new_residences = [
        Residence(Unit(dataset.name, *unit_bounds(time, dataset.unit)), Tier.HOT, "", row_count=count)
        for time, count in arriving_rows.items()
    ]
    return [
        residence
        for residence in (*residences, *new_residences)
        if residence.unit.end <= cutoff
        and residence.unit.begin not in kept_begins
        and (residence.tier is not Tier.EXPIRED or residence.late_count)
    ]


def count_past_retention(
    dataset: Dataset, units: Sequence[Residence], arrivals: Mapping[datetime, datetime], now: datetime
) -> PastRetention | None:
    """Summarize the time ranges that are past their retention, or return None if they contain no rows.

    `arrivals` maps the start of a range to the time at which its overdue rows left the hot tier.
    """
    row_count = sum(residence.row_count + residence.late_count for residence in units)
    if not row_count:
        return None
    left_hot = []
    for residence in units:
        has_hot_rows = residence.tier is Tier.HOT or residence.late_count
        left_at = now if has_hot_rows else arrivals.get(residence.unit.begin)
        left_hot.append((residence.unit, left_at))
    has_long_trash = count_overdue_arrivals(dataset, left_hot) > 0
    before = max(residence.unit.end for residence in units)
    return PastRetention(dataset.name, row_count, before, str(dataset.policy.retention), has_long_trash)


def count_overdue_arrivals(dataset: Dataset, left_hot: Sequence[tuple[Unit, datetime | None]]) -> int:
    """Count the time ranges whose rows were already past their retention when they were inserted, judging by when they
    moved.
    """
    if not dataset.has_rows:  # an object's age counts from its arrival
        return 0
    if dataset.root.move_when:  # a row that has waited leaves the hot tier late, although it arrived on time
        return 0
    return sum(arrived_overdue(dataset.policy, unit, left_at) for unit, left_at in left_hot if left_at)
