"""Report time ranges that have moved although they are too young, as after a run with a wrong clock or `--at`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from tiering.lifecycle.plan import hot_until
from tiering.model import Dataset, Tier, Unit
from tiering.model.text import plural
from tiering.model.watched import Series
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.stores.opening import Stores


def check_early_moves(stores: Stores, now: datetime) -> Iterator[DoctorRemark]:
    """Report each dataset that has such ranges."""
    for dataset, units in _list_early_units(stores, now):
        text = f"{plural(len(units), 'time range has', 'time ranges have')} moved before the policy's age"
        untier = f"tiering untier {dataset.name}"
        remedy = f"Run `{untier} --from {units[0].begin:%Y-%m-%d}`, and then `{untier} --resume-tiering`."
        yield DoctorRemark(dataset.name, "moved too early", DoctorVerdict.PROBLEM, text, remedy)


def count_early_moves(stores: Stores, now: datetime) -> dict[Series, float]:
    """Return the metric `moved_too_early`, for each dataset that has such ranges."""
    return {Series("moved_too_early", dataset.name): len(units) for dataset, units in _list_early_units(stores, now)}


def _list_early_units(stores: Stores, now: datetime) -> Iterator[tuple[Dataset, list[Unit]]]:
    placement = stores.policies.placement
    for dataset in stores.policies.datasets:
        if dataset.parent or not (dataset.is_tiered and dataset.has_rows and dataset.policy.hot_age):
            continue
        records = stores.ledger.units(dataset.name, fingerprints=False)
        units = [record.unit for record in records if record.tier is not Tier.EXPIRED]
        if early := [unit for unit in units if hot_until(dataset, placement, unit.end - timedelta.resolution) > now]:
            yield dataset, early
