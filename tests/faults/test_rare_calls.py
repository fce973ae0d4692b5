"""A campaign reaches the calls that it cannot aim at: whichever mover makes one dies there, once on either side."""

from __future__ import annotations

from contextlib import suppress

from tests.fakes import AFTER, BEFORE, Tripwire
from tests.faults.coverage import TRIES_UNTIL_RARE, Coverage, Kind

MODE, WORK = "one database", "merge"


class Died(Exception):
    pass


def die() -> None:
    raise Died


def primed(*calls: str) -> Coverage:
    coverage = Coverage()
    coverage.learn(MODE, [(WORK, call) for call in calls], 1)
    coverage.usual[MODE] = set(coverage.occurrences)
    return coverage


def send(coverage: Coverage, *calls: str) -> tuple[str, str] | None:
    """Let a mover that is aimed at nothing make calls; return the one it died at, and on which side."""
    wire = Tripwire(die, also_at=coverage.rare(MODE).has)
    wire.work = WORK
    wire.arm(None)
    with suppress(Died):
        for call in calls:
            wire.enter(call)()
    coverage.learn(MODE, wire.calls, 1)
    coverage.note(None, Kind(MODE, *wire.struck) if wire.struck else None)
    return wire.struck[1:] if wire.struck else None


def test_nobody_dies_while_the_usual_calls_are_learned() -> None:
    assert send(Coverage(), "s3.put", "s3.get") is None


def test_a_call_that_is_seen_late_is_struck_once_on_either_side() -> None:
    coverage = primed("s3.put")
    deaths = [send(coverage, "s3.put", "s3.delete") for _ in range(3)]
    assert deaths == [("s3.delete", BEFORE), ("s3.delete", AFTER), None]


def test_a_usual_call_becomes_rare_when_aiming_at_it_fails() -> None:
    coverage = primed("s3.put")
    for _ in range(TRIES_UNTIL_RARE):
        assert send(coverage, "s3.put") is None
        coverage.note(Kind(MODE, WORK, "s3.put", AFTER), None)
    assert [send(coverage, "s3.put") for _ in range(2)] == [("s3.put", AFTER), None]
