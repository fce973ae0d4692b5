"""Where the sessions of a user are in a Redis Cluster, and which of them go elsewhere to even out its masters' load.

A user's position is a hash of the id. The positions are cut into RANGES ranges; each has a hash tag, and with it one
slot, and the slots lie in the order of the ranges: a master that serves consecutive slots serves a range of users.
The way from user to slot never changes. Which master serves a slot is Redis's own table, and that can be changed while
everything runs: the ranges are moved by moving their slots (docs/decisions/0017-session-ranges.md).
Does not: reach a server.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import product
from string import ascii_lowercase, digits
from zlib import crc32

from tiering.access.plan.key_text import escaped
from tiering.model.hash_slots import SLOTS, slot_of

KINDS = ("session", "watchlist", "prefs", "reader")
"""What a user has in the cache; `reader` is the number that stands for them in the log of reads."""

RANGES = 256
TOLERANCE = 0.1
"""A master may be so much busier than the mean before anything is moved."""


@cache
def tags() -> tuple[str, ...]:
    """The hash tag of each range: the first three characters whose slot lies in the range's part of all slots."""
    by_range: dict[int, str] = {}
    for letters in product(digits + ascii_lowercase, repeat=3):
        tag = "".join(letters)
        by_range.setdefault(slot_of(tag) * RANGES // SLOTS, tag)
        if len(by_range) == RANGES:
            break
    return tuple(by_range[number] for number in range(RANGES))


def range_of(user: str) -> int:
    """The number of the range that a user's position is in."""
    return crc32(user.encode()) * RANGES >> 32


def user_key(kind: str, user: str) -> str:
    """The key of something that a user has: `session:{007}:u-4711`."""
    return f"{kind}:{{{tags()[range_of(user)]}}}:{escaped(user)}"


def keys_of(user: str) -> list[str]:
    """Every key that the platform keeps of a user: ours, and as applications without this library write them."""
    plain = [f"{kind}:{spelt}" for kind in KINDS for spelt in (user, f"{{{user}}}")]
    return [user_key(kind, user) for kind in KINDS] + plain


@dataclass(frozen=True, slots=True)
class Shift:
    """A range of users that goes to another master.

    Attributes:
        number: of the range.
        slot: that is moved.
        source, target: names of the masters.
        load: of its slot, in the unit of what was measured.
    """

    number: int
    slot: int
    source: str
    target: str
    load: float


def plan_rebalance(
    homes: Sequence[str], loads: Sequence[float], others: Mapping[str, float], tolerance: float = TOLERANCE
) -> tuple[Shift, ...]:
    """Choose the ranges that move, as few as will do, until no master is busier than the mean by more than `tolerance`.

    They are split off where a master's ranges end, first where the next ones are already the target's, so that each
    master keeps few and long stretches of users.

    Args:
        homes: each range's master.
        loads: each range's load.
        others: every master → the load of its other slots, which stay.
        tolerance: as a share of the mean.
    """
    now, total = list(homes), dict(others)
    for home, load in zip(homes, loads, strict=True):
        total[home] += load
    limit = sum(total.values()) / max(len(total), 1) * (1 + tolerance)
    while (busiest := max(total, key=lambda name: (total[name], name))) and total[busiest] > limit:
        # Of two with nothing to do a new master comes first, which has no ranges yet.
        idlest = min(total, key=lambda name: (total[name], now.count(name), name))
        number = _splits_off(now, loads, busiest, idlest, total[busiest] - total[idlest])
        if number is None:
            break
        now[number] = idlest
        total[busiest] -= loads[number]
        total[idlest] += loads[number]
    return tuple(
        Shift(number, slot_of(tags()[number]), old, new, loads[number])
        for number, (old, new) in enumerate(zip(homes, now, strict=True))
        if old != new
    )


def _splits_off(now: Sequence[str], loads: Sequence[float], source: str, target: str, gap: float) -> int | None:
    """The range to move next: one whose move makes the two more even, at the best place of the source's stretches."""

    def rank(number: int) -> tuple[bool, bool, int]:
        around = [now[near] for near in (number - 1, number + 1) if 0 <= near < len(now)]
        return target in around, any(name != source for name in around) or len(around) < 2, number

    fitting = [number for number, home in enumerate(now) if home == source and 0 < loads[number] < gap]
    return max(fitting, key=rank, default=None)


def stretches(homes: Sequence[str]) -> list[tuple[int, int, str]]:
    """Join neighbouring ranges of one master: (first, last, master)."""
    joined: list[tuple[int, int, str]] = []
    for number, home in enumerate(homes):
        if joined and joined[-1][2] == home:
            joined[-1] = (joined[-1][0], number, home)
        else:
            joined.append((number, number, home))
    return joined
