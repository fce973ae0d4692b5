"""Report operations, such as deletes, that were interrupted and never finished.

They are reported both as a metric of the monitor and as problems in `tiering doctor`.
"""

from __future__ import annotations

from collections.abc import Iterator

from tiering.lifecycle import list_stopped_work
from tiering.model.unfinished import UnfinishedWork, WorkKind
from tiering.model.watched import Sample, Series
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.stores.opening import Stores


def collect_unfinished_work(stores: Stores) -> Sample:
    """Count the operations that stopped halfway, for each dataset that has any."""
    values: dict[Series, float] = {}
    details: dict[Series, str] = {}
    for work in _list_interrupted_work(stores):
        series = Series("unfinished_operations", work.dataset)
        values[series] = values.get(series, 0.0) + 1
        details.setdefault(series, f"Cause: {work.cause}.")
    return Sample(values, details=details)


def check_unfinished_work(stores: Stores) -> Iterator[DoctorRemark]:
    """Report each operation that stopped halfway as a problem in `tiering doctor`."""
    for work in _list_interrupted_work(stores):
        if work.kind is not WorkKind.CONVERSION:  # readers.py reports that among the table's migrations
            yield DoctorRemark(work.dataset, "unfinished work", DoctorVerdict.PROBLEM, work.cause, work.remedy)


def _list_interrupted_work(stores: Stores) -> list[UnfinishedWork]:
    """Leave out the cascades, which only wait for the next run."""
    return [work for work in list_stopped_work(stores, stores.policies.datasets) if work.kind is not WorkKind.CASCADE]
