"""Plan which Redis Cluster hash slots to move after a master is added or removed.

The plan gives every master about the same number of slots. To balance the masters by load instead, see
`access/plan/sessions.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence


def plan_slots(owners: Sequence[str], masters: Sequence[str]) -> dict[int, str]:
    """Return the fewest moves (slot → new master) that spread all hash slots evenly over `masters`.

    `owners` lists each slot's current master. A master gives away its highest slots first. Where possible, a slot goes
    to the master that has the preceding slot. Adjacent slots hold adjacent ranges of users, so each master should have
    a few long ranges of slots.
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
