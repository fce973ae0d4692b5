"""Tell the user which rows are past their retention period, and when they will be deleted. This module only reads."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.past_retention import PastRetention, count_past_retention, units_past_retention
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.survey import survey_dataset, surveyor_of
from tiering.model import Dataset, Residence
from tiering.policy.classes import deployment_name
from tiering.settings import load_prefect_server
from tiering.stores.ledger import expiries
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)


def find_past_retention(
    stores: Stores, datasets: Iterable[Dataset], now: datetime, arriving_rows: Mapping[datetime, int] | None = None
) -> list[PastRetention]:
    """List the datasets that have rows past their retention period, with a summary of those rows.

    `arriving_rows` counts rows that are about to be inserted, by time. They are treated as already stored.
    """
    expiring_datasets = (dataset for dataset in datasets if dataset.is_tiered and dataset.policy.retention)
    reports = (
        past_retention_of(stores, dataset, *survey_dataset(stores, dataset), now, arriving_rows)
        for dataset in expiring_datasets
    )
    return [report for report in reports if report]


def log_past_retention(stores: Stores, datasets: Iterable[Dataset], now: datetime) -> None:
    """Log a warning for each of the datasets that has rows past their retention."""
    for report in find_past_retention(stores, datasets, now):
        log.warning("%s", report)


def past_retention_of(
    stores: Stores,
    dataset: Dataset,
    residences: Sequence[Residence],
    newest_row_at: datetime | None,
    now: datetime,
    arriving_rows: Mapping[datetime, int] | None = None,
) -> PastRetention | None:
    """Summarize a dataset's rows that are past their retention period, or return None if there are none."""
    units = units_past_retention(with_age_rule(stores, dataset), residences, newest_row_at, now, arriving_rows or {})
    if not units:
        return None
    with stores.warm.transaction("survey", dataset.name, read_only=True) as connection:
        arrivals = expiries.overdue_arrivals(connection, dataset.name, [residence.unit.begin for residence in units])
    deployment = f"expire/{deployment_name(dataset.policy.name)}"
    report = count_past_retention(dataset, surveyor_of(stores, dataset).recount_hot_units(units), arrivals, now)
    return report and replace(report, deployment=deployment, expires_at=_next_run_of(deployment))


def _next_run_of(deployment: str) -> datetime | None:
    """Return a deployment's next run time; None if no run is scheduled or Prefect is unavailable.

    Prefect is asked because only it knows about pauses and edits made in its UI.
    """
    try:
        server = load_prefect_server()
        if server is None:
            return None
        with closing(server):
            return server.next_run_time(deployment)
    except errors.TieringError:
        return None
