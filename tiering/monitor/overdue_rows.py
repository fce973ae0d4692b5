"""Report the rows that are past their retention by the calendar and do not expire, for `doctor` and for an alert.

Either their ages count from a newest row that is long past, or the date is not confirmed. A dataset that chooses
`age_from: newest_row` is not reported.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta

from tiering import errors
from tiering.lifecycle.plan import describe_held_back, list_overdue_units
from tiering.lifecycle.planning import read_expiry_reference, survey_dataset
from tiering.model import Dataset
from tiering.model.defaults import AgeFrom
from tiering.model.table_time import on_clock
from tiering.model.text import plural
from tiering.model.watched import Sample, Series
from tiering.monitor.hot_tiers import hot_tier_of
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.policy import defaults
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.opening import Stores

QUIET_TIME_MAX = timedelta(days=14)
"""How long an expiry may wait for newer rows before it is reported. No rows arrive during weekends and holidays."""


def check_overdue_rows(stores: Stores, now: datetime) -> Iterator[DoctorRemark]:
    """Report each dataset that has such rows."""
    for dataset in _list_expiring_datasets(stores):
        if remark := _find_overdue_rows(stores, dataset, now):
            yield remark


def collect_overdue_rows(stores: Stores, now: datetime) -> Sample:
    """Collect the metric `retention_overdue`. Datasets of files are left out, because a survey reads every object's
    record.
    """
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        if not is_ledger_installed(connection):
            return Sample({})
    values = {}
    for dataset in _list_expiring_datasets(stores):
        if dataset.has_rows:
            is_overdue = _find_overdue_rows(stores, dataset, now) is not None
            values[Series("retention_overdue", dataset.name)] = 1.0 if is_overdue else 0.0
    return Sample(values)


def _list_expiring_datasets(stores: Stores) -> Iterator[Dataset]:
    for dataset in stores.policies.datasets:
        expires = dataset.is_tiered and dataset.policy.retention and not dataset.parent
        if expires and dataset.age_from is not AgeFrom.NEWEST_ROW and hot_tier_of(stores, dataset).is_configured():
            yield dataset


def _find_overdue_rows(stores: Stores, dataset: Dataset, now: datetime) -> DoctorRemark | None:
    # A table that is not installed, or whose definition has changed, is reported by other checks.
    with suppress(errors.PermanentError):
        if dataset.ages_by_calendar:
            return _check_confirmed_date(stores, dataset, now)
        return _check_newest_row(stores, dataset, now)
    return None


def _check_confirmed_date(stores: Stores, dataset: Dataset, now: datetime) -> DoctorRemark | None:
    if read_expiry_reference(stores, dataset, (), None, now) == on_clock(dataset, now):
        return None
    residences, newest = survey_dataset(stores, dataset, is_routine=True)
    reference = read_expiry_reference(stores, dataset, residences, newest, now)
    text, _, remedy = describe_held_back(dataset, residences, reference, now).partition(". HINT: ")
    return DoctorRemark(dataset.name, "retention", DoctorVerdict.PROBLEM, text, remedy) if text else None


def _check_newest_row(stores: Stores, dataset: Dataset, now: datetime) -> DoctorRemark | None:
    quiet_since = now - QUIET_TIME_MAX
    newest_row = hot_tier_of(stores, dataset).newest_row()
    if newest_row and newest_row.at >= quiet_since:
        return None
    if newest_row is None and dataset.has_rows and not stores.ledger.has_moves(dataset.name):
        return None
    residences, newest = survey_dataset(stores, dataset, is_routine=True)
    reference = read_expiry_reference(stores, dataset, residences, newest, now)
    if not list_overdue_units(dataset, residences, reference, on_clock(dataset, quiet_since)):
        return None
    units = list_overdue_units(dataset, residences, reference, on_clock(dataset, now))
    row_count = sum(residence.row_count + residence.late_count for residence in units)
    text = (
        f"{plural(row_count, 'row is', 'rows are')} past the retention of {dataset.policy.retention} by the calendar, "
        f"but ages count only up to the newest row ({reference:%Y-%m-%d})"
    )
    remedy = (
        f"To expire them, add `{defaults.KEY}: {defaults.LATEST}` to the policy file. To keep them, add "
        f"`{defaults.AGE_FROM}: {AgeFrom.NEWEST_ROW}`."
    )
    return DoctorRemark(dataset.name, "retention", DoctorVerdict.LIMIT, text, remedy)
