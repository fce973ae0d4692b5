"""Move a dataset's units out of the hot tier with the ordinary moves."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.moves import plan_moves
from tiering.model import Tier, Transition
from tiering.stores.opening import Stores

NOW = datetime(max(2040, datetime.now(UTC).year + 2), 1, 1, tzinfo=UTC)
"""Later than every row, and than the objects that the servers stamp with the real time."""


def cool(stores: Stores, name: str = "originals", tier: Tier = Tier.COLD) -> None:
    """Move every unit to a tier and merge its late rows, as if the dataset had a row of `NOW`."""
    dataset = lifecycle.require_dataset(stores, name)
    cold = dataset.policy.warm_to_cold if tier is Tier.COLD else None
    dataset = replace(dataset, policy=replace(dataset.policy, retention=None, warm_to_cold=cold))
    for step in (Transition.HOT_TO_WARM, Transition.MERGE, Transition.WARM_TO_COLD):
        plan = plan_moves(dataset, lifecycle.survey_dataset(stores, dataset)[0], NOW, NOW, [step])
        for move in lifecycle.begin_moves(stores, plan):
            lifecycle.run_move(stores, move, NOW, "test")
    homes = lifecycle.survey_dataset(stores, dataset)[0]
    assert {(home.tier, home.late_count) for home in homes if home.row_count or home.late_count} == {(tier, 0)}
