"""Plan the slot migrations after a master is added or removed. Balances by count; access/plan/sessions.py by load."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence


def plan_slots(owners: Sequence[str], masters: Sequence[str]) -> dict[int, str]:
    """Return the fewest moves (slot → new master) that spread all slots evenly over `masters`.

    `owners` lists each slot's current master. Masters give away their highest slots, and a slot joins its predecessor
    where possible. Adjacent slots hold adjacent user ranges, and each master should have few, long runs of them.
    """
    held = Counter(owners)
    share, more = divmod(len(owners), len(masters))
    by_size = sorted(masters, key=lambda name: (-held[name], name))
    needed = {name: share + (place < more) - held[name] for place, name in enumerate(by_size)}
    surplus = {name: max(0, -needed[name]) if name in needed else held[name] for name in held}
    leaving = []
    for slot in range(len(owners) - 1, -1, -1):
        if surplus[owners[slot]]:
            surplus[owners[slot]] -= 1
            leaving.append(slot)
    moves: dict[int, str] = {}
    for slot in reversed(leaving):
        before = moves.get(slot - 1, owners[slot - 1]) if slot else ""
        target = before if needed.get(before, 0) > 0 else max(needed, key=lambda name: (needed[name], name))
        moves[slot] = target
        needed[target] -= 1
    return moves
