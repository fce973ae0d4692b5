"""Map users to Redis Cluster slots, and plan which user ranges to move to balance the masters' load.

The hashes of user IDs are split into RANGES ranges. Each range has a hash tag and thus one slot, in range order, so a
master with consecutive slots serves consecutive ranges. The mapping from user to slot never changes. A range moves by
an online migration of its slot (docs/decisions/0017-session-ranges.md).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import product
from string import ascii_lowercase, digits
from zlib import crc32

from tiering.access.plan.key_text import escape_part
from tiering.model.hash_slots import SLOTS, slot_of

KINDS = ("session", "watchlist", "prefs", "reader")
"""The kinds of per-user keys. `reader` holds the user's pseudonym in the read log."""

RANGES = 256
TOLERANCE = 0.1
"""The fraction by which a master's load may exceed the mean before ranges move."""


@cache
def hash_tags() -> tuple[str, ...]:
    """Return the Redis hash tag of each user range: the first three-character string that hashes into its slots."""
    by_range: dict[int, str] = {}
    for characters in product(digits + ascii_lowercase, repeat=3):
        tag = "".join(characters)
        by_range.setdefault(slot_of(tag) * RANGES // SLOTS, tag)
        if len(by_range) == RANGES:
            break
    return tuple(by_range[number] for number in range(RANGES))


def range_of(user: str) -> int:
    """Return which of the RANGES user ranges a user belongs to, by the hash of the user's ID."""
    return crc32(user.encode()) * RANGES >> 32


def user_key(kind: str, user: str) -> str:
    """Return a per-user key, such as `session:{007}:u-4711`."""
    return f"{kind}:{{{hash_tags()[range_of(user)]}}}:{escape_part(user)}"


def all_user_keys(user: str) -> list[str]:
    """List all Redis keys of a user, including the key formats used by applications that bypass this client library."""
    untagged_keys = [f"{kind}:{spelling}" for kind in KINDS for spelling in (user, f"{{{user}}}")]
    return [user_key(kind, user) for kind in KINDS] + untagged_keys


@dataclass(frozen=True, slots=True)
class SessionRangeMove:
    """A planned move of one group of users, and its Redis Cluster slot, from one master to another.

    `load` is the group's load, in whichever unit was measured.
    """

    number: int
    slot: int
    source: str
    target: str
    load: float


def plan_rebalance(
    owners: Sequence[str], loads: Sequence[float], others: Mapping[str, float], tolerance: float = TOLERANCE
) -> tuple[SessionRangeMove, ...]:
    """Plan a small set of user ranges to move between Redis masters to balance their load.

    The goal is that no master's load exceeds the mean by more than the fraction `tolerance`. A user range is a group of
    users that share one Redis Cluster slot. Each master should keep a few long blocks of consecutive ranges. Ranges are
    therefore taken from the ends of such blocks, preferably next to a block of the receiving master.

    `owners` and `loads` give each range's master and load. `others` gives each master's load from slots that are not
    moved.
    """
    planned = list(owners)
    total = dict(others)
    for owner, load in zip(owners, loads, strict=True):
        total[owner] += load
    limit = sum(total.values()) / max(len(total), 1) * (1 + tolerance)
    while (busiest := max(total, key=lambda name: (total[name], name))) and total[busiest] > limit:
        # Among equally idle masters, prefer a new one that has no ranges yet.
        idlest = min(total, key=lambda name: (total[name], planned.count(name), name))
        number = _next_range(planned, loads, busiest, idlest, total[busiest] - total[idlest])
        if number is None:
            break
        planned[number] = idlest
        total[busiest] -= loads[number]
        total[idlest] += loads[number]
    return tuple(
        SessionRangeMove(number, slot_of(hash_tags()[number]), old, new, loads[number])
        for number, (old, new) in enumerate(zip(owners, planned, strict=True))
        if old != new
    )


def _next_range(planned: Sequence[str], loads: Sequence[float], source: str, target: str, gap: float) -> int | None:
    """Choose a user range to move from `source` to `target`, or None if no move would narrow the load `gap`.

    Prefer a range next to one of the target's, and then a range at the end of one of the source's blocks.
    """

    def rank(number: int) -> tuple[bool, bool, int]:
        neighbors = [planned[near] for near in (number - 1, number + 1) if 0 <= near < len(planned)]
        return target in neighbors, any(name != source for name in neighbors) or len(neighbors) < 2, number

    candidates = [number for number, owner in enumerate(planned) if owner == source and 0 < loads[number] < gap]
    return max(candidates, key=rank, default=None)


def group_ranges(owners: Sequence[str]) -> list[tuple[int, int, str]]:
    """Group adjacent ranges of the same master into (first, last, master)."""
    groups: list[tuple[int, int, str]] = []
    for number, owner in enumerate(owners):
        if groups and groups[-1][2] == owner:
            groups[-1] = (groups[-1][0], number, owner)
        else:
            groups.append((number, number, owner))
    return groups
