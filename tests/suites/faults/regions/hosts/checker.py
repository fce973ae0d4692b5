"""The history of a campaign, and the rules that it must satisfy. All times are from one machine's clock."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

POSTGRESQL = "postgresql"
MONGODB = "mongodb"
STORES = (POSTGRESQL, MONGODB)
BOOT_SECONDS = 4.0
"""How long a server that has just started may accept writes until the guard reaches it, as the manual admits."""

RESTORE_PRECISION_SECONDS = 1.0
"""The oplog's timestamps are whole seconds."""


@dataclass(frozen=True, slots=True)
class Write:
    """One attempt to insert a row. If it was not acknowledged, the row may or may not exist."""

    id: int
    store: str
    region: str
    client: str
    began: float
    ended: float
    is_acknowledged: bool


@dataclass(frozen=True, slots=True)
class Switch:
    """A change of the primary region, from the start of its cause until Tiering had finished it.

    Attributes:
        reached: For each store, the reported time after which writes may be lost. None for a planned switchover.
    """

    old: str
    to: str
    began: float
    ended: float
    reached: Mapping[str, float] | None


@dataclass
class History:
    """What the clients and the operator did.

    Attributes:
        boots: The region and the time of each start of a host.
        deleted: The ids whose deletion was acknowledged by the primary.
    """

    writes: list[Write] = field(default_factory=list)
    switches: list[Switch] = field(default_factory=list)
    boots: list[tuple[str, float]] = field(default_factory=list)
    deleted: set[int] = field(default_factory=set)

    def acknowledged(self, since: float = 0.0) -> list[Write]:
        return [write for write in self.writes if write.is_acknowledged and write.began >= since]


def describe(problem: str, writes: Collection[Write]) -> list[str]:
    """Return one line about these writes, or nothing if there are none."""
    if not writes:
        return []
    clients = Counter(f"{write.client} in {write.region}" for write in writes)
    seconds = max(write.began for write in writes) - min(write.began for write in writes)
    return [f"{problem}: {dict(clients)}, over {seconds:.1f} s, first id {min(write.id for write in writes)}"]


def writes_at_boot(history: History) -> set[Write]:
    """Return the writes that each server acknowledged in its first moments after a boot."""
    found = set()
    for region, booted_at in history.boots:
        next_switch = min((switch.began for switch in history.switches if switch.began > booted_at), default=math.inf)
        writes = [write for write in history.acknowledged() if booted_at < write.ended < next_switch]
        for store in STORES:
            own = [write for write in writes if (write.region, write.store) == (region, store)]
            first = min((write.ended for write in own), default=0.0)
            found |= {write for write in own if write.began < first + BOOT_SECONDS}
    return found


def overlapping_writes(history: History) -> list[Write]:
    """Return the writes that a region began and acknowledged after its successor had acknowledged one."""
    terms = [(0.0, "east"), *((switch.began, switch.to) for switch in history.switches)]
    ends = [*(began for began, _ in terms[1:]), math.inf]
    found = []
    for (began, primary), ended in zip(terms, ends, strict=True):
        writes = [write for write in history.acknowledged(began) if write.ended < ended]
        opened = min((write.ended for write in writes if write.region == primary), default=ended)
        found += [write for write in writes if write.region != primary and write.began > opened]
    return found


def check_one_writer(history: History) -> list[str]:
    return describe("two regions acknowledged writes", set(overlapping_writes(history)) - writes_at_boot(history))


def check_contents(history: History, store: str, ids: Iterable[int]) -> list[str]:
    """Compare the rows of all tiers with the history. Only writes in a failover's reported window may be missing."""
    counts = Counter(ids)
    writes = [write for write in history.writes if write.store == store]
    problems = describe("rows are duplicated", [write for write in writes if counts[write.id] > 1])
    deleted = [write for write in writes if write.id in history.deleted]
    problems += describe("deleted rows are back", [write for write in deleted if write.id in counts])
    if unknown := counts.keys() - {write.id for write in writes}:
        problems.append(f"{store} has rows that nobody wrote: {sorted(unknown)[:5]}")
    missing = {write for write in writes if write.is_acknowledged and write.id not in counts} - set(deleted)
    unreported = [write for write in missing if not _is_reported(history, write)]
    return problems + describe("acknowledged writes are lost outside a reported window", unreported)


def _is_reported(history: History, write: Write) -> bool:
    for switch in history.switches:
        if switch.reached is None or write.region != switch.old:
            continue
        returns = [later.began for later in history.switches if later.to == switch.old and later.began > switch.began]
        if switch.reached[write.store] <= write.ended < min(returns, default=math.inf):
            return True
    return False


def check_restore(writes: Iterable[Write], surviving: set[int], restored: set[int], at: float) -> list[str]:
    """Compare a database that was restored to the time `at` with the surviving history of these writes."""
    missing = []
    extra = []
    for write in writes:
        is_due = write.is_acknowledged and write.ended < at - RESTORE_PRECISION_SECONDS
        # A write without an acknowledgment may have been committed at any later time.
        is_possible = write.id in surviving and write.began < at + RESTORE_PRECISION_SECONDS
        if write.id in restored and not is_possible:
            extra.append(write)
        elif write.id not in restored and write.id in surviving and is_due:
            missing.append(write)
    problems = describe("a restore lacks surviving writes", missing)
    return problems + describe("a restore has discarded or later writes", extra)
