"""Choose which slots of a Redis Cluster go where when it gets a master more, or one less.

Does not: weigh them. What the users of each cost is evened out by access/plan/sessions.py.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence


def plan_slots(homes: Sequence[str], masters: Sequence[str]) -> dict[int, str]:
    """Choose as few slots as will do, so that each of `masters` has as many as the others, and nobody else any.

    Masters give their last ones away, and a slot goes where the one before it is, if there is room: neighbouring slots
    are neighbouring ranges of users, and each master is to have few and long stretches of them.

    Args:
        homes: each slot's master.
        masters: that are to have slots.

    Returns:
        Slot → its new master.
    """
    held = Counter(homes)
    share, more = divmod(len(homes), len(masters))
    by_size = sorted(masters, key=lambda name: (-held[name], name))
    room = {name: share + (place < more) - held[name] for place, name in enumerate(by_size)}
    surplus = {name: max(0, -room[name]) if name in room else held[name] for name in held}
    going = []
    for slot in range(len(homes) - 1, -1, -1):
        if surplus[homes[slot]]:
            surplus[homes[slot]] -= 1
            going.append(slot)
    moves: dict[int, str] = {}
    for slot in reversed(going):
        before = moves.get(slot - 1, homes[slot - 1]) if slot else ""
        taker = before if room.get(before, 0) > 0 else max(room, key=lambda name: (room[name], name))
        moves[slot] = taker
        room[taker] -= 1
    return moves
