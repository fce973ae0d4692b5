"""Plan which Redis Cluster hash slots move after a master is added or removed.

This module balances the number of slots per master. `access/plan/sessions.py` balances them by load.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence


def plan_slots(owners: Sequence[str], masters: Sequence[str]) -> dict[int, str]:
    """Return the fewest moves (slot → new master) that spread all slots evenly over `masters`.

    `owners` lists each slot's current master. Masters give away their highest slots, and a slot joins its predecessor
    where possible. Adjacent slots hold adjacent user ranges, and each master should have few, long runs of them.
    """
    counts = Counter(owners)
    share, remainder = divmod(len(owners), len(masters))
    by_size = sorted(masters, key=lambda name: (-counts[name], name))
    deficit = {name: share - counts[name] for name in by_size}
    for name in by_size[:remainder]:
        deficit[name] += 1
    surplus = {name: max(0, -deficit[name]) if name in deficit else counts[name] for name in counts}
    moved_slots = []
    for slot in range(len(owners) - 1, -1, -1):
        if surplus[owners[slot]]:
            surplus[owners[slot]] -= 1
            moved_slots.append(slot)
    moves: dict[int, str] = {}
    for slot in reversed(moved_slots):
        neighbour = moves.get(slot - 1, owners[slot - 1]) if slot else ""
        target = neighbour if deficit.get(neighbour, 0) > 0 else max(deficit, key=lambda name: (deficit[name], name))
        moves[slot] = target
        deficit[target] -= 1
    return moves
