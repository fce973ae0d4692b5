"""Report which time ranges and how many rows each legal hold protects. This module only reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from tiering import errors
from tiering.lifecycle.held_ranges import select_holds
from tiering.lifecycle.plan.holds import DatasetHolds
from tiering.lifecycle.planning.survey import survey_dataset
from tiering.model import Dataset, Residence, Tier
from tiering.model.holds import Hold
from tiering.stores.opening import Stores


@dataclass(slots=True)
class HoldCoverage:
    """The data that one legal hold currently protects.

    Attributes:
        row_count: The number of rows in the protected time ranges. For large hot tables, this is an estimate.
        trash_count: The number of old or expired copies that the cleanup job keeps because of the hold.
        note: A remark about what could not be counted, or that the hold matches nothing.
    """

    hold: Hold
    unit_names: list[str] = field(default_factory=list)
    row_count: int = 0
    trash_count: int = 0
    note: str = ""


def measure_coverage(stores: Stores, holds: Sequence[Hold]) -> list[HoldCoverage]:
    """Find the time ranges, rows and old copies that each legal hold protects. Read errors are reported in `note`."""
    coverages = [HoldCoverage(hold) for hold in holds]
    for dataset in stores.policies.datasets if holds else ():
        if matches := _match_holds(stores, dataset, coverages):
            _count_held_data(stores, dataset, matches)
    for coverage in coverages:
        if coverage.note or coverage.unit_names or coverage.trash_count:
            continue
        if stores.policies.dataset(coverage.hold.dataset):
            coverage.note = "the hold matches no data now, and will cover rows that arrive later"
        else:
            coverage.note = "the hold matches no data, because the policy has no such dataset"
    return coverages


def _match_holds(
    stores: Stores, dataset: Dataset, coverages: Sequence[HoldCoverage]
) -> list[tuple[HoldCoverage, DatasetHolds]]:
    """Select the entries of `coverages` whose legal hold applies to the dataset, each with the time range held
    there.
    """
    own_begins = {coverage.hold.begin for coverage in coverages if coverage.hold.dataset == dataset.name}
    matches = []
    with stores.warm.transaction("list holds of", dataset.name, read_only=True) as connection:
        for coverage in coverages:
            hold = coverage.hold
            # A hold is stored once for each table of a family, and each entry counts its own table.
            if hold.dataset != dataset.name and hold.begin in own_begins and stores.policies.dataset(hold.dataset):
                continue
            held = select_holds(connection, stores.policies, dataset, [hold])
            if held.holds:
                coverage.hold = replace(hold, end=hold.end or held.holds[0].end)
                matches.append((coverage, held))
    return matches


def _count_held_data(stores: Stores, dataset: Dataset, matches: Sequence[tuple[HoldCoverage, DatasetHolds]]) -> None:
    residences: list[Residence] = []
    note = ""
    if dataset.is_state_table:
        note = f"{dataset.name} is not divided into time ranges, so all its rows are held"
    else:
        try:
            residences, _ = survey_dataset(stores, dataset, is_routine=True)
        except errors.TieringError as exc:
            note = f"the hold is in force, but the time ranges of {dataset.name} were not counted: {exc.cause}"
    trash = stores.ledger.trash(dataset.name)
    for coverage, held in matches:
        coverage.note = coverage.note or note
        coverage.trash_count += len([item for item in trash if held.reason_for_copy(item.begin)])
        for residence in residences:
            has_rows = residence.tier is not Tier.EXPIRED or residence.late_count or residence.waiting_count
            if has_rows and held.reason_for(residence.unit):
                coverage.unit_names.append(residence.unit.name)
                coverage.row_count += residence.row_count + residence.late_count + residence.waiting_count
