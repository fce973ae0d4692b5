"""A sample of `make faults`: real movers are killed in every transition, and PostgreSQL and S3 are killed too.

Also tests how a full campaign covers calls that it cannot target: a mover that makes one dies there, once on each side.
"""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.suites.faults.coverage import TRIES_UNTIL_RARE, Coverage, Kind
from tests.support.fakes import AFTER, BEFORE, Tripwire
from tests.support.seeds import choose_seed
from tests.support.wait import run_program

ROUND_KILLS = 8
KILLS = 34
"""Eight on each of the two grounds of bars, and at least one per kind of work on the others."""

ADOPT_KILLS = 5
MODE = "one database"
WORK = "merge"


@pytest.mark.slow
def test_killed_movers_lose_duplicate_and_change_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Runs in a separate process, because movers are forked from it and this one may have threads and connections."""
    seed = choose_seed()
    out = tmp_path / "faults.json"
    arguments = f"--sample --kills {KILLS} --round-kills {ROUND_KILLS} --seed {seed} --out {out}".split()
    done = run_program([sys.executable, "-m", "tests.suites.faults", *arguments], Path(__file__).parents[3])
    assert done.returncode == 0, f"seed {seed}\n{done.stdout}\n{done.stderr}"
    with capsys.disabled():
        print(f"\n{done.stdout.splitlines()[-1]}")
    rows = json.loads(out.read_text())
    (total,) = [row for row in rows if row["name"] == "lifecycle.kill"]
    assert total["kills"] >= KILLS
    assert (total["lost"], total["doubled"], total["changed"]) == (0, 0, 0)
    of = {row["name"]: row["kills"] for row in rows}
    assert of["lifecycle.kill.documents, two databases"] >= 5
    assert all(of[f"lifecycle.kill.{ground}"] >= 3 for ground in ("user activity", "audit log", "files"))
    assert KILLS // 2 < total["kinds_struck"] < total["kinds"]


def test_a_mover_dies_in_each_transition_of_bars(tmp_path: Path) -> None:
    seed = choose_seed()
    out = tmp_path / "faults.json"
    arguments = [*f"--sample --kills 6 --outages 0 --seed {seed}".split(), "--ground", MODE, "--out", str(out)]
    done = run_program([sys.executable, "-m", "tests.suites.faults", *arguments], Path(__file__).parents[3])
    assert done.returncode == 0, f"seed {seed}\n{done.stdout}\n{done.stderr}"
    (total,) = [row for row in json.loads(out.read_text()) if row["name"] == "lifecycle.kill"]
    assert total["kills"] >= 6
    assert (total["lost"], total["doubled"], total["changed"]) == (0, 0, 0)


@pytest.mark.slow
def test_movers_to_a_directory_are_killed_and_lose_their_mount(tmp_path: Path) -> None:
    seed = choose_seed()
    out = tmp_path / "faults.json"
    arguments = f"--sample --kills 20 --outages 3 --seed {seed} --ground directory --out {out}".split()
    done = run_program([sys.executable, "-m", "tests.suites.faults", *arguments], Path(__file__).parents[3])
    assert done.returncode == 0, f"seed {seed}\n{done.stdout}\n{done.stderr}"
    (total,) = [row for row in json.loads(out.read_text()) if row["name"] == "lifecycle.kill.directory"]
    assert total["kills"] >= 20
    assert (total["lost"], total["doubled"], total["changed"]) == (0, 0, 0)


@pytest.mark.slow
def test_killed_platform_follower_leaves_every_row_exactly_once(tmp_path: Path) -> None:
    seed = choose_seed()
    out = tmp_path / "faults.json"
    arguments = f"--kills {ADOPT_KILLS} --seed {seed} --out {out}".split()
    done = run_program([sys.executable, "-m", "tests.suites.faults.adopt_kills", *arguments], Path(__file__).parents[3])
    assert done.returncode == 0, f"seed {seed}\n{done.stdout}\n{done.stderr}"
    (row,) = json.loads(out.read_text())
    assert (row["kills"], row["lost"], row["doubled"], row["changed"]) == (ADOPT_KILLS, 0, 0, 0)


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
    """Let an untargeted mover make calls, and return the call that it died at and on which side."""
    wire = Tripwire(die, also_at=coverage.rare(MODE).has)
    wire.work = WORK
    wire.arm(None)
    with suppress(Died):
        for call in calls:
            wire.enter(call)()
    coverage.learn(MODE, wire.calls, 1)
    coverage.note(None, Kind(MODE, *wire.struck) if wire.struck else None)
    return wire.struck[1:] if wire.struck else None


def test_no_mover_dies_while_the_usual_calls_are_learned() -> None:
    assert send(Coverage(), "s3.put", "s3.get") is None


def test_the_mover_is_killed_once_before_and_once_after_a_newly_seen_call() -> None:
    coverage = primed("s3.put")
    deaths = [send(coverage, "s3.put", "s3.delete") for _ in range(3)]
    assert deaths == [("s3.delete", BEFORE), ("s3.delete", AFTER), None]


def test_usual_call_becomes_rare_when_targeting_it_fails() -> None:
    coverage = primed("s3.put")
    for _ in range(TRIES_UNTIL_RARE):
        assert send(coverage, "s3.put") is None
        coverage.note(Kind(MODE, WORK, "s3.put", AFTER), None)
    assert [send(coverage, "s3.put") for _ in range(2)] == [("s3.put", AFTER), None]
