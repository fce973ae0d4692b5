"""Report the rows that are due by the calendar but wait for a person, for `doctor` and for two alerts.

Either the date is not confirmed, or the policy has to choose an age rule. A dataset that chooses `age_from: newest_row`
is not reported.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta

from tiering import errors
from tiering.lifecycle.plan import describe_held_back, plan_moves
from tiering.lifecycle.planning import read_active_pins, read_expiry_reference, survey_dataset, with_age_rule
from tiering.model import Dataset
from tiering.model.choices import AgeFrom
from tiering.model.table_time import on_clock
from tiering.model.text import plural
from tiering.model.watched import Sample, Series
from tiering.monitor.early_moves import count_early_moves
from tiering.monitor.hot_tiers import hot_tier_of
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.opening import Stores

QUIET_TIME_MAX = timedelta(hours=1)
"""How long a move may wait for the next row before it is reported. The newest row is always a little behind."""

AGE_RULE_REMEDY = (
    "To move and expire them, add the line `age_from: calendar` to the policy file. To keep them, add "
    "`age_from: newest_row`."
)


def check_overdue_rows(stores: Stores, now: datetime) -> Iterator[DoctorRemark]:
    """Report each dataset that has such rows."""
    for dataset in _list_aging_datasets(stores):
        if remark := _find_unconfirmed_date(stores, dataset, now) or _find_missing_rule(stores, dataset, now):
            yield remark


def collect_overdue_rows(stores: Stores, now: datetime) -> Sample:
    """Collect the metrics `retention_overdue`, `age_rule_missing` and `moved_too_early`."""
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if not is_ledger_installed(connection):
            return Sample({})
    values = count_early_moves(stores, now)
    for dataset in _list_aging_datasets(stores):
        values[Series("age_rule_missing", dataset.name)] = float(bool(_find_missing_rule(stores, dataset, now)))
        if dataset.policy.retention and dataset.has_rows:  # a survey of files reads every object's record
            values[Series("retention_overdue", dataset.name)] = float(
                bool(_find_unconfirmed_date(stores, dataset, now))
            )
    return Sample(values)


def _list_aging_datasets(stores: Stores) -> Iterator[Dataset]:
    for dataset in stores.policies.datasets:
        may_age_by_calendar = dataset.is_tiered and not dataset.parent and dataset.age_from is not AgeFrom.NEWEST_ROW
        if may_age_by_calendar and hot_tier_of(stores, dataset).is_configured():
            yield dataset


def _find_unconfirmed_date(stores: Stores, dataset: Dataset, now: datetime) -> DoctorRemark | None:
    dataset = with_age_rule(stores, dataset)
    if not (dataset.policy.retention and dataset.ages_by_calendar):
        return None
    # A table that is not installed, or whose definition has changed, is reported by other checks.
    with suppress(errors.PermanentError):
        if read_expiry_reference(stores, dataset, (), None, now) == on_clock(dataset, now):
            return None
        residences, newest = survey_dataset(stores, dataset, is_routine=True)
        reference = read_expiry_reference(stores, dataset, residences, newest, now)
        text, _, remedy = describe_held_back(dataset, residences, reference, now).partition(". HINT: ")
        if text:
            return DoctorRemark(dataset.name, "retention", DoctorVerdict.PROBLEM, text, remedy)
    return None


def _find_missing_rule(stores: Stores, dataset: Dataset, now: datetime) -> DoctorRemark | None:
    if with_age_rule(stores, dataset).ages_by_calendar:
        return None
    with suppress(errors.PermanentError):
        if waiting_rows := _describe_waiting_rows(stores, dataset, now):
            text = f"{waiting_rows} due by the calendar, but not by the newest row, and the policy chooses neither rule"
            return DoctorRemark(dataset.name, "age_from", DoctorVerdict.PROBLEM, text, AGE_RULE_REMEDY)
    return None


def _describe_waiting_rows(stores: Stores, dataset: Dataset, now: datetime) -> str:
    """Say which rows only the calendar would move or expire. Return "" if the two age rules agree."""
    quiet_since = now - QUIET_TIME_MAX
    residences, newest = survey_dataset(stores, dataset, is_routine=True)
    calendar_time = on_clock(dataset, quiet_since)
    if newest is None or newest >= calendar_time:
        return ""
    pins = read_active_pins(stores, dataset, now)
    by_newest_row = plan_moves(replace(dataset, age_from=AgeFrom.NEWEST_ROW), residences, newest, now, pins=pins)
    by_calendar = plan_moves(
        replace(dataset, age_from=AgeFrom.CALENDAR),
        residences,
        newest,
        quiet_since,
        pins=pins,
        expires_until=calendar_time,
    )
    due_anyway = {(move.unit, move.transition) for move in by_newest_row.moves}
    waiting = [move for move in by_calendar.moves if (move.unit, move.transition) not in due_anyway]
    if not waiting:
        return "rows by tenant may be" if dataset.tenant_retention else ""
    return plural(len(waiting), "time range is", "time ranges are")
