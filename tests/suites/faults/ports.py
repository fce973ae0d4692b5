"""The interface of a ground: a kill campaign's environment, for one kind of dataset and one layout of stores.

To add one: write a class with these members, a context manager that opens it, and name both in `grounds.GROUNDS`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from tests.suites.faults.mover import Job, Outcome
from tests.suites.faults.verdict import Verdict
from tiering.embedded import Stack
from tiering.model import Policies
from tiering.settings import Settings

Send = Callable[[Job], Outcome]
"""Runs a mover on a job without killing it, and returns how it ended."""


class FaultTarget(Protocol):
    """Fresh stores filled with one dataset's units, with concurrent writers and an oracle for the result.

    Attributes:
        settings: the movers' settings.
        log: the file for the movers' output.
    """

    settings: Settings
    policies: Policies
    log: Path

    def primes(self, dice: random.Random) -> Iterator[Job]:
        """Yield the jobs that run undisturbed first: one of each kind of work, and those that later ones need.

        A job's data is created on demand, so the caller must run each job before it takes the next.
        """

    def provoke(self, work: str, call: str, dice: random.Random, send: Send) -> Job:
        """Make some work due, if possible so that a mover makes the given call, and return its job.

        Args:
            work: one of the ground's kinds of work.
            call: the name of the targeted store call; empty for any.
            dice: the source of all random choices.
            send: runs the moves that must come first.
        """

    def look(self) -> Verdict:
        """Read everything that a reader sees now, and compare it with the acknowledged writes. Changes nothing."""

    def settle(self) -> Verdict:
        """Stop the writers, complete every due move, and check the final state."""

    def strike_outage(self, outage: str, job: Job, dice: random.Random) -> str:
        """Kill servers or cut connections during a job; return what went wrong, other than a clear error."""

    def writers_errors(self) -> list[str]:
        """List the errors that the writers received."""


@dataclass(frozen=True)
class GroundKind:
    """A way to make grounds.

    Attributes:
        mode: its name.
        works: what movers do there, and how often to kill them at random at it, relative to the others.
        outages: what may happen to its servers, for `FaultTarget.strike_outage`.
        share: of a sample's kills on each ground, relative to the others; 0: on this one none.
        open: make one from the stack, a directory, a seed, and the kills to be made per work.
    """

    mode: str
    works: Mapping[str, int]
    outages: tuple[str, ...]
    open: Callable[[Stack, Path, int, Mapping[str, int]], AbstractContextManager[FaultTarget]]
    share: float = 1.0
