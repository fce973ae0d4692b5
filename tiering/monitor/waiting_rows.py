"""Report, for `tiering doctor`, the rows that are past their retention because they wait for `move_when`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from tiering.lifecycle.plan import age_reference, count_waiting_past_retention
from tiering.lifecycle.planning import survey_dataset, with_age_rule
from tiering.model.text import plural
from tiering.monitor.hot_tiers import hot_tier_of
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.stores.opening import Stores


def check_waiting_rows(stores: Stores, now: datetime) -> Iterator[DoctorRemark]:
    """Report each dataset with such rows. This is no problem, because the policy asks for them to stay."""
    for dataset in stores.policies.datasets:
        if not (dataset.move_when and dataset.is_tiered and hot_tier_of(stores, dataset).is_configured()):
            continue
        residences, newest = survey_dataset(stores, dataset, is_routine=True)
        reference = age_reference(with_age_rule(stores, dataset), newest, now)
        if count := count_waiting_past_retention(dataset, residences, reference):
            text = (
                f"{plural(count, 'row is', 'rows are')} past the retention of {dataset.policy.retention}, but "
                "retention does not delete rows that wait for `move_when`"
            )
            remedy = (
                f"`tiering explain {dataset.name} --all` shows their time ranges. Delete the rows, or change them so "
                "that they meet the condition, and the next runs expire them."
            )
            yield DoctorRemark(dataset.name, "move_when", DoctorVerdict.LIMIT, text, remedy)
