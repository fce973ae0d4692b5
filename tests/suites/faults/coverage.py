"""Track which kinds of store call are known, which have had a kill, and which to target next."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.support.fakes import AFTER, BEFORE

TRIES_ANYWHERE = 4
"""After this, a kind is also targeted on a fresh ground, because some calls happen only once per ground."""
TRIES_MAX = 16
TRIES_UNTIL_RARE = 2


def phases(call: str) -> tuple[str, ...]:
    """List a call's kill points. A transaction has three: before BEGIN, before COMMIT and after COMMIT."""
    return (BEFORE,) if ".begin " in call else (BEFORE, AFTER)


@dataclass(frozen=True, order=True)
class Kind:
    """A kill point: before or after a named call of one kind of work in one mode."""

    mode: str
    work: str
    call: str
    phase: str

    def __str__(self) -> str:
        return f"{self.phase} {self.call!r} in {self.work}, {self.mode}"


@dataclass(frozen=True)
class RareCalls:
    """Kill points that apply to every mover, because some calls happen only once in hundreds of moves.

    Attributes:
        wanted: work, call and phase of the kinds that were missed when targeted, or were discovered late.
        known: work and call of all kinds; a mover is also killed before any unknown call. Empty at first.
    """

    wanted: frozenset[tuple[str, str, str]] = frozenset()
    known: frozenset[tuple[str, str]] = frozenset()

    def has(self, work: str, call: str, phase: str) -> bool:
        """Return whether to kill here."""
        is_new = bool(self.known) and phase == BEFORE and (work, call) not in self.known
        return is_new or (work, call, phase) in self.wanted


@dataclass
class Coverage:
    """The kinds of all modes.

    Attributes:
        occurrences: per kind, how often one move makes the call, roughly; in the order they were first seen.
        struck: how often a mover was killed there.
        misses: how often it was targeted and missed since the last hit.
        usual: per mode, the kinds observed in one undisturbed mover of each kind of work.
    """

    occurrences: dict[Kind, int] = field(default_factory=dict)
    struck: Counter[Kind] = field(default_factory=Counter)
    misses: Counter[Kind] = field(default_factory=Counter)
    usual: dict[str, set[Kind]] = field(default_factory=dict)

    def learn(self, mode: str, calls: Iterable[tuple[str, str]], moves: int) -> None:
        """Record the calls observed in a run of this many moves."""
        for (work, call), count in Counter(calls).items():
            for phase in phases(call):
                self.occurrences.setdefault(Kind(mode, work, call, phase), max(1, count // moves))

    def note(self, aimed: Kind | None, died_at: Kind | None) -> None:
        """Count a death, and a miss if it was to be elsewhere."""
        if died_at in self.occurrences:
            self.struck[died_at] += 1
        if aimed and aimed != died_at:
            self.misses[aimed] += 1

    def rare(self, mode: str) -> RareCalls:
        """Return the kill points for every mover of a mode; none until its usual kinds are known."""
        if mode not in self.usual:
            return RareCalls()
        kinds = [kind for kind in self.occurrences if kind.mode == mode]
        hard = [kind for kind in kinds if kind not in self.usual[mode] or self.misses[kind] >= TRIES_UNTIL_RARE]
        return RareCalls(
            frozenset((kind.work, kind.call, kind.phase) for kind in hard if not self.struck[kind]),
            frozenset((kind.work, kind.call) for kind in kinds),
        )

    def open(self, mode: str | None = None, work: str | None = None, *, early: bool = False) -> list[Kind]:
        """List the kinds not struck yet and not given up; `early`: those that need ground where nothing was moved."""
        return [
            kind
            for kind in self.occurrences
            if not self.struck[kind]
            and mode in (None, kind.mode)
            and work in (None, kind.work)
            and self.misses[kind] < TRIES_MAX
            and (not early or self.misses[kind] >= TRIES_ANYWHERE)
        ]

    def choose(self, mode: str, work: str, dice: random.Random) -> Kind | None:
        """Choose the next target: an untested kind with the fewest misses, or else any that was hit before."""
        candidates = [k for k in self.open(mode, work) if self.misses[k] < TRIES_ANYWHERE or self.misses[k] % 2]
        if candidates:
            least = min(self.misses[kind] for kind in candidates)
            return dice.choice([kind for kind in candidates if self.misses[kind] == least])
        known = [kind for kind in self.occurrences if (kind.mode, kind.work) == (mode, work) and self.struck[kind]]
        return dice.choice(known) if known else None

    def occurrence(self, kind: Kind, dice: random.Random) -> int:
        """Choose which of the calls of that name; after a miss rather an early one, which more runs make."""
        return dice.randint(1, max(1, self.occurrences[kind] >> self.misses[kind]))

    @property
    def missing(self) -> list[Kind]:
        """The known kinds that no mover died at."""
        return [kind for kind in self.occurrences if not self.struck[kind]]
