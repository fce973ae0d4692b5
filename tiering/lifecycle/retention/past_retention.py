"""Tell the owner which rows are past their retention, and when they will be deleted. Read-only."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.past_retention import PastRetention, count_past_retention, units_past_retention
from tiering.lifecycle.planning.survey import survey, surveyor_of
from tiering.model import Dataset, Residence
from tiering.policy.classes import deployment_name
from tiering.settings import load_prefect_server
from tiering.stores.ledger import expiries
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)


def find_past_retention(
    stores: Stores, datasets: Iterable[Dataset], now: datetime, arriving: Mapping[datetime, int] | None = None
) -> list[PastRetention]:
    """Survey the datasets, and list those that have rows past their retention.

    The rows in `arriving`, counted by time, are taken as if they were stored already.
    """
    expiring = (dataset for dataset in datasets if dataset.is_tiered and dataset.policy.retention)
    found = (past_retention_of(stores, dataset, *survey(stores, dataset), now, arriving) for dataset in expiring)
    return [overdue for overdue in found if overdue]


def log_past_retention(stores: Stores, datasets: Iterable[Dataset], now: datetime) -> None:
    """Log a warning for each of the datasets that has rows past their retention."""
    for overdue in find_past_retention(stores, datasets, now):
        log.warning("%s", overdue)


def past_retention_of(
    stores: Stores,
    dataset: Dataset,
    residences: Sequence[Residence],
    newest_row_at: datetime | None,
    now: datetime,
    arriving: Mapping[datetime, int] | None = None,
) -> PastRetention | None:
    """Count a surveyed dataset's rows that are past their retention; None if there are none."""
    units = units_past_retention(dataset, residences, newest_row_at, now, arriving or {})
    if not units:
        return None
    with stores.warm.transaction("survey", dataset.name, read_only=True) as connection:
        arrivals = expiries.overdue_arrivals(connection, dataset.name, [home.unit.begin for home in units])
    deployment = f"expire/{deployment_name(dataset.policy.name)}"
    overdue = count_past_retention(dataset, surveyor_of(stores, dataset).recount_hot_units(units), arrivals, now)
    return overdue and replace(overdue, deployment=deployment, expires_at=_next_run_of(deployment))


def _next_run_of(deployment: str) -> datetime | None:
    """Ask Prefect, which alone knows of pauses and edits in the UI. None if no run is scheduled, or it is down."""
    try:
        server = load_prefect_server()
        if server is None:
            return None
        with closing(server):
            return server.next_run_time(deployment)
    except errors.TieringError:
        return None
