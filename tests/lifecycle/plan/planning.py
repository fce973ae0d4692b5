"""Plan one unit's move, and simulate applying a plan."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from tests.support.builders import NOW, dataset
from tiering.lifecycle.plan.moves import next_storage, plan_moves
from tiering.model import Dataset, Move, Plan, Residence, Stay, Tier, Transition

BARS = dataset()


def plan_one(home: Residence, now: datetime = NOW, newest: datetime | None = NOW, of: Dataset = BARS) -> Move | Stay:
    plan = plan_moves(of, [home], newest, now)
    return (*plan.moves, *plan.stays)[0]


def apply(plan: Plan, homes: Sequence[Residence], of: Dataset = BARS) -> list[Residence]:
    """Simulate applying a plan."""
    by_name = {home.unit.name: home for home in homes}
    for move in plan.moves:
        home = by_name[move.unit.name]
        done = replace(home, unit=move.unit, move_state=None, move_transition=None)
        by_name[move.unit.name] = {
            Transition.HOT_TO_WARM: replace(done, tier=Tier.WARM, is_compressed=False),
            Transition.MERGE: replace(done, late_count=0, is_compressed=False),
            Transition.COMPRESS: replace(done, is_compressed=True),
            Transition.WARM_TO_COLD: replace(done, tier=Tier.COLD, is_compressed=False),
            Transition.ARCHIVE: replace(
                done, storage_class=(next_storage(of, home, plan.reference) or (home.storage_class,))[0]
            ),
            Transition.EXPIRE: replace(done, tier=Tier.EXPIRED, late_count=0),
        }[move.transition]
    return list(by_name.values())
