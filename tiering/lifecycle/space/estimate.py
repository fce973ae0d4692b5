"""Estimate a plan's extra disk space, WAL and lake size from a sample of its rows. Read-only."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from tiering import errors
from tiering.lifecycle.plan.space import RowSizes, estimate_move, is_export
from tiering.lifecycle.space.kinds import space_of
from tiering.model import Dataset, Move, Residence, Tier
from tiering.model.space import SpaceCost
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

EXPORT_BYTES_MIN = 500_000
"""A smaller export is not worth the second that loading the Parquet writer takes."""


def estimate_costs(
    stores: Stores, dataset: Dataset, moves: Sequence[Move], residences: Sequence[Residence]
) -> dict[Move, SpaceCost]:
    """Estimate each move. The dataset's own lake files, once it has any, predict the next better than a sample."""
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
    return {move: estimate_move(dataset, profile, sizes, move, cold_counts.get(move.unit.begin, 0)) for move in moves}
