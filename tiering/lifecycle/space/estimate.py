"""Estimate the extra disk space, WAL and S3 space that planned moves need, from a sample of their rows."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.in_place import Route
from tiering.lifecycle.plan.space import RowSizes, estimate_move, is_export, with_single_copy
from tiering.lifecycle.space.kinds import space_of
from tiering.lifecycle.stores.table_space import TableSample, sample_table
from tiering.model import Dataset, Move, Residence, Tier, Transition
from tiering.model.space import ChildEstimate, SpaceCost
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

log = logging.getLogger(__name__)

EXPORT_BYTES_MIN = 500_000
"""The smallest export whose Parquet size is sampled. Loading the Parquet writer takes a second."""


def estimate_costs(
    stores: Stores,
    dataset: Dataset,
    moves: Sequence[Move],
    residences: Sequence[Residence],
    now: datetime,
    routes: Mapping[Move, Route],
) -> dict[Move, SpaceCost]:
    """Estimate the disk space, WAL and S3 space that each move needs.

    Parquet sizes are based on the dataset's existing files if there are any, because those predict better than a
    sample.
    """
    if not moves:
        return {}
    space = space_of(stores, dataset)
    cold_units = [residence for residence in residences if residence.tier is Tier.COLD and residence.row_count]
    export_bytes = sum(move.size_bytes for move in moves if is_export(dataset, move))
    try:
        sizes = space.sample_rows(moves, with_lake=not cold_units and export_bytes >= EXPORT_BYTES_MIN)
    except (errors.PermanentError, errors.CommitConflict) as exc:
        log.warning("estimating %s without a sample: %s", dataset.name, exc.cause)
        sizes = RowSizes()
    if cold_units:
        row_count = sum(unit.row_count for unit in cold_units)
        sizes = replace(sizes, lake_bytes=sum(unit.size_bytes for unit in cold_units) / row_count)
    profile = space.read_profile(moves)
    cold_counts = {residence.unit.begin: residence.row_count for residence in cold_units}
    warm_counts = {residence.unit.begin: residence.row_count for residence in residences if residence.tier is Tier.WARM}
    costs = {}
    for move in moves:
        counts = cold_counts.get(move.unit.begin, 0), warm_counts.get(move.unit.begin, 0)
        costs[move] = estimate_move(dataset, profile.for_route(routes.get(move)), sizes, move, *counts)
    for move, size_bytes in space.measure_chunk_copies(moves, profile, now).items():
        costs[move] = with_single_copy(costs[move], size_bytes)
    return costs


def estimate_children(stores: Stores, dataset: Dataset, moves: Sequence[Move]) -> list[ChildEstimate]:
    """Estimate the child rows that will be moved with these parent moves, which no plan lists yet.

    Each child table is assumed to lose the same fraction of its rows as the parent.
    """
    leaving_moves = [move for move in moves if move.transition is Transition.HOT_TO_WARM]
    if dataset.parent or not dataset.children or not leaving_moves:
        return []
    try:
        with stores.hot.transaction("measure", dataset.name, read_only=True, lock_timeout_ms=LOCK_TIMEOUT_MS) as hot:
            parent_sample, *samples = [sample_table(hot, member.table) for member in dataset.family]
        share = min(1.0, sum(move.row_count for move in leaving_moves) / max(1.0, parent_sample.row_count))
        file_count = sum(is_export(dataset, move) for move in leaving_moves)
        pairs = zip(dataset.family[1:], samples, strict=True)
        return [_estimate_child(stores, child, sample, share, file_count) for child, sample in pairs]
    except (errors.PermanentError, errors.CommitConflict) as exc:
        log.warning("estimating %s without its children: %s", dataset.name, exc.cause)
        return []


def _estimate_child(
    stores: Stores, child: Dataset, sample: TableSample, share: float, file_count: int
) -> ChildEstimate:
    row_count = round(share * sample.row_count)
    lake_bytes = 0
    if file_count:
        from tiering.lifecycle.space.lake_sample import size_table_rows  # deferred: it loads the Parquet writer

        sizes = size_table_rows(stores.hot, child, sample)
        lake_bytes = round(row_count * sizes.lake_bytes) + file_count * sizes.file_bytes
    return ChildEstimate(child.name, row_count, round(row_count * sample.table_bytes), lake_bytes)
