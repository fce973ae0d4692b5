"""A kill campaign: rounds of movers that are killed at chosen store calls and at random times, during late writes.

It targets every kind of store call that any run has made, and ends when the requested number of kills is reached and a
mover has died both before and after each kind. A target is the n-th call with a given name, so retries of other calls
do not shift it. A call that is too rare to target kills whichever mover makes it.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.suites.faults import mover
from tests.suites.faults.coverage import Coverage, Kind
from tests.suites.faults.mover import Job, Outcome
from tests.suites.faults.ports import FaultTarget, GroundKind
from tests.suites.faults.verdict import Verdict
from tests.support.fakes import AFTER
from tiering.embedded import Stack
from tiering.model import Transition

ROUND_KILLS = 60
OUTAGES_UNDER = (Transition.HOT_TO_WARM, Transition.MERGE, Transition.WARM_TO_COLD, Transition.ARCHIVE)
EARLY_STRIKES_MAX = 6
Say = Callable[[str], None]


@dataclass
class Tally:
    """The counters for one kind of work."""

    kills: int = 0
    lost: int = 0
    doubled: int = 0
    changed: int = 0
    broken: int = 0
    outages: int = 0

    def add(self, verdict: Verdict) -> None:
        self.lost += len(verdict.lost)
        self.doubled += len(verdict.doubled)
        self.changed += len(verdict.changed)
        self.broken += len(verdict.broken)


@dataclass
class Campaign:
    """The configuration and results of a campaign. One seed determines all choices.

    Attributes:
        only: kill only during this work. Empty for all.
        covers: continue until every kind of call has been hit.
        outages_every: kill servers in every n-th round of a ground.
        outages_max: the number of kinds of outage in such a round.
        tell: an optional callback for each mover.
        problems: violated invariants. Any entry ends the campaign.
    """

    stack: Stack
    directory: Path
    seed: int
    grounds: Sequence[GroundKind]
    only: str = ""
    covers: bool = True
    outages_every: int = 2
    outages_max: int = 100
    say: Say = print
    tell: Say | None = None
    coverage: Coverage = field(default_factory=Coverage)
    tallies: dict[tuple[str, str], Tally] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.dice = random.Random(self.seed)

    @property
    def kills(self) -> int:
        return sum(tally.kills for tally in self.tallies.values())

    def tally(self, mode: str, work: str) -> Tally:
        return self.tallies.setdefault((mode, work), Tally())

    def total(self, *, mode: str | None = None, work: str | None = None) -> Tally:
        """Sum the tallies of a ground or of a kind of work."""
        total = Tally()
        for (of_mode, of_work), tally in self.tallies.items():
            if mode in (None, of_mode) and work in (None, of_work):
                for name, number in vars(tally).items():
                    setattr(total, name, getattr(total, name) + number)
        return total

    def run(self, kills: int, *, round_kills: int = ROUND_KILLS) -> None:
        """Run rounds on the grounds in turn until the kills are made and every kind of call has been hit.

        Every ground gets at least one round, even if the kills were made before its turn.
        """
        number = 0
        while not self.problems and (
            self.kills < kills or number < len(self.grounds) or (self.covers and self._open())
        ):
            kind = self.grounds[number % len(self.grounds)]
            number += 1
            is_known = any(known.mode == kind.mode for known in self.coverage.occurrences)
            if self.kills >= kills and is_known and not self._open(kind.mode):
                continue  # all of this ground's kinds are hit; continue with the others
            began = time.monotonic()
            before = self.kills
            if self.covers or len(self.grounds) == 1:
                size = round_kills if self.covers else min(round_kills, kills - self.kills)
            else:
                size = round(round_kills * kind.share)
                size = size if number <= len(self.grounds) else min(size, kills - self.kills)
            if not size:
                continue
            self._fight(number, kind, size)
            missing = len(self.coverage.missing)
            self.say(
                f"round {number} ({kind.mode}): {self.kills - before} kills in {time.monotonic() - began:.0f} s; "
                f"{self.kills} of {kills} kills, {len(self.coverage.occurrences) - missing} of "
                f"{len(self.coverage.occurrences)} kinds; " + (self.problems[-1] if self.problems else "all clean")
            )
        if self.covers and not self.only:
            self.problems += [f"NOT STRUCK: {kind}" for kind in self.coverage.missing]

    def _open(self, mode: str | None = None) -> list[Kind]:
        return self.coverage.open(mode, self.only or None)

    def _fight(self, number: int, kind: GroundKind, kills: int) -> None:
        """Run one round on a fresh ground, then finish all moves and run the full inspection."""
        shares = self._shares(kind, kills)
        with kind.open(self.stack, self.directory, self.seed * 1000 + number, shares) as ground:
            fought = Round(self, ground, kind)
            fought.prime()
            fought.play(shares)
            if not self.problems and (number - 1) // len(self.grounds) % self.outages_every == 0:
                fought.outages()
            if not self.problems:
                self.judge(kind.mode, "", ground.settle(), "at the end of the round")
            for line in ground.writers_errors():
                self.errors[line[:60]] += 1

    def _shares(self, kind: GroundKind, kills: int) -> dict[str, int]:
        """Divide a round's kills among the kinds of work: by their calls not yet hit, or by the ground's own shares."""
        if self.only:
            return {self.only: kills}
        weights: Mapping[str, int] = kind.works
        open_kinds = Counter(k.work for k in self._open(kind.mode))
        if self.covers and open_kinds:
            weights = {work: open_kinds[str(work)] for work in kind.works}
            kills = min(kills, max(8, round(sum(weights.values()) * 1.3)))
        total = sum(weights.values())
        shares = {str(work): max(1, kills * weight // total) for work, weight in weights.items() if weight}
        shares[max(shares, key=lambda work: shares[work])] += max(0, kills - sum(shares.values()))
        return shares

    def judge(self, mode: str, work: str, verdict: Verdict, when: str) -> None:
        """Record the findings of an inspection."""
        if verdict.is_clean:
            return
        self.tally(mode, work).add(verdict)
        self.find(f"{work or 'settled'} in {mode} {when}: {verdict}")

    def find(self, problem: str) -> None:
        self.problems.append(problem)
        self.say(f"FOUND {problem}")


class Round:
    """The kills on one ground."""

    def __init__(self, campaign: Campaign, ground: FaultTarget, kind: GroundKind) -> None:
        self.campaign = campaign
        self.ground = ground
        self.mode = kind.mode
        self.all_outages = kind.outages
        self.works = kind.works
        self.dice = campaign.dice
        self.coverage = campaign.coverage

    def prime(self) -> None:
        """Run one mover per kind of work without a kill, to learn its calls and produce input for the next.

        Before that, target the calls that only a ground's first mover makes.
        """
        only = self.campaign.only
        for job in self.ground.primes(self.dice):
            early = [] if only and job.work != only else self.coverage.open(self.mode, job.work, early=True)
            for kind in early[:EARLY_STRIKES_MAX]:
                if not self.campaign.problems:
                    self._strike(kind.work, [self._aimed(replace(job, finish_first=False), kind)], kind)
            if self.campaign.problems:
                return
            self.send(job)
        if self.campaign.covers:
            self.coverage.usual.setdefault(self.mode, set(self.coverage.occurrences))

    def play(self, shares: Mapping[str, int]) -> None:
        """Kill movers until each kind of work has had its share, starting with the first, which feeds the others."""
        wanted = Counter(shares)
        misses = 0
        first = next(iter(shares))
        while +wanted and misses < 40 and not self.campaign.problems:
            works = sorted((+wanted).elements())
            work = first if wanted[first] > shares[first] * 2 // 3 else self.dice.choice(works)
            made = self._kill_one(work)
            wanted[work] -= made
            if not made and misses > 10:  # this work may have no input left; the first work always has
                wanted[work] -= 1
                wanted[first] += 1
            misses = 0 if made else misses + 1

    def _kill_one(self, work: str) -> int:
        """Kill one or two movers, inspect the stores, and return the number of kills."""
        dice = self.dice
        share = self.dice.random()
        kind = self.coverage.choose(self.mode, work, dice)
        is_open = kind is not None and not self.coverage.struck[kind]
        if kind and share < (0.88 if is_open else 0.6):
            job = self.ground.provoke(work, kind.call, dice, self.send)
            aimed = self._aimed(replace(job, finish_first=dice.random() < 0.8), kind)
            return self._strike(work, [aimed], kind)
        job = self.ground.provoke(work, "", dice, self.send)
        how = dice.random()
        if how < 0.45:
            at = dice.randrange(1, 120)
            after = dice.random() < 0.5
            return self._strike(work, [replace(job, at=at, after=after, statements=True, owner="fine")])
        if how < 0.75:
            pair = [dice.randrange(1, 60) for _ in range(2)]
            twins = [
                replace(job, at=at, after=dice.random() < 0.5, moves_max=3, owner=f"twin {number} {at}")
                for number, at in enumerate(pair)
            ]
            return self._strike(work, twins)
        return self._strike(work, [replace(job, moves_max=3, owner="random")], delay=dice.uniform(0, 0.35))

    def _aimed(self, job: Job, kind: Kind) -> Job:
        at = self.coverage.occurrence(kind, self.dice)
        return replace(job, at=at, after=kind.phase == AFTER, call=(kind.work, kind.call), owner="aimed")

    def _strike(self, work: str, jobs: list[Job], kind: Kind | None = None, delay: float | None = None) -> int:
        """Run movers, inspect the stores, and return the number of kills."""
        rare = self.coverage.rare(self.mode)
        outcomes = self._send_all([job if job.statements else replace(job, rare=rare) for job in jobs], delay)
        kills = self._count(work, jobs, outcomes, kind)
        for job, outcome in zip(jobs, outcomes, strict=True):
            if not job.statements and outcome.died_at and rare.has(*outcome.died_at) and not self.campaign.problems:
                # The mover that resumes is the likeliest to repeat that call, and can die on its other side.
                kills += self._strike(work, [replace(job, at=None, call=None, finish_first=False)])
        return kills

    def _count(self, work: str, jobs: list[Job], outcomes: list[Outcome], aimed: Kind | None) -> int:
        """Record where movers died, inspect the stores, and return the number of kills."""
        kills = sum(outcome.ending == "killed" for outcome in outcomes)
        for outcome in outcomes:
            self.coverage.note(aimed, Kind(self.mode, *outcome.died_at) if outcome.died_at else None)
        self.campaign.tally(self.mode, work).kills += kills
        self.campaign.judge(self.mode, work, self.ground.look(), f"after {jobs}")
        return kills

    def send(self, job: Job) -> Outcome:
        """Run a job to completion, with another mover if one dies at a rare call."""
        rare = self.coverage.rare(self.mode)
        (outcome,) = self._send_all([replace(job, rare=rare)], None)
        if outcome.died_at and rare.has(*outcome.died_at):
            self._count(job.work, [job], [outcome], None)
            return outcome if self.campaign.problems else self.send(replace(job, finish_first=False))
        return outcome

    def _send_all(self, jobs: list[Job], delay: float | None) -> list[Outcome]:
        ground = self.ground
        children = [mover.start(ground.settings, ground.policies, job, ground.log) for job in jobs]
        outcomes = [mover.wait(child, delay) for child in children]
        for job, outcome in zip(jobs, outcomes, strict=True):
            if self.campaign.tell:
                self.campaign.tell(f"{outcome.seconds:.2f} s {outcome.ending} at {outcome.died_at} {job}")
            if not job.statements:  # statement-level calls have no names of their own
                self.coverage.learn(self.mode, outcome.calls, job.moves_max)
            if outcome.ending in ("bug", "failed"):
                self.campaign.find(f"{job} in {self.mode}: {outcome.ending}: {outcome.message}")
        return outcomes

    def outages(self) -> None:
        """Cause each kind of outage once while movers are running."""
        for outage in self.dice.sample(self.all_outages, min(self.campaign.outages_max, len(self.all_outages))):
            began = time.monotonic()
            if self.campaign.problems:
                return
            work = str(self.dice.choice([work for work in OUTAGES_UNDER if work in self.works]))
            job = replace(self.ground.provoke(work, "", self.dice, self.send), moves_max=2)
            problem = self.ground.strike_outage(outage, job, self.dice)
            if problem:
                self.campaign.find(f"{outage} during {work} in {self.mode}: {problem}")
            self.campaign.tally(self.mode, work).outages += 1
            self.campaign.judge(self.mode, work, self.ground.look(), f"after {outage}")
            if self.campaign.tell:
                self.campaign.tell(f"{time.monotonic() - began:.2f} s {outage} under {work}")
