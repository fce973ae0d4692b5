"""The duration of a tier 1 drill on the demo's data: choose, restore, verify and probe at three recovery points."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row, at_most
from tests.support.setups.drill import open_drill_world, run_drill
from tiering.embedded import Stack
from tiering.model.recovery import Incident
from tiering.recovery.plan.report import failure_codes
from tiering.tradingagents.seed.api import SeedScale

SECONDS_MAX = 120.0
SYMBOLS = 20
DAYS = 4
"""As the demo has them."""


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Drill on a stack of its own, since a drill needs every store."""
    ground.say(f"a tier-1 drill on {SYMBOLS} symbols, {DAYS} days per age range")
    scale = SeedScale(symbols=SYMBOLS, days=DAYS, seed=20)
    with Stack(ground.directory / "drill-stack") as stack, open_drill_world(stack, scale) as world:
        world.beat_on(10)
        kit = world.kit()
        report = run_drill(kit, 1, Incident.COMPLETE_OUTAGE, seed=20)
    took = (report.ended_at - report.began_at).total_seconds()
    first = max((one.rto.total_seconds() for one in report.measured if one.rto), default=0.0)
    told = "passed" if report.passed else f"FAILED: {', '.join(failure_codes(report))}"
    note = f"{told}; RTO {first:.0f} s of 900 s with 60 s of detection in it; then a random and the oldest point"
    row = at_most("backup.drill_tier1_seconds", "s", took, SECONDS_MAX, note, None, "promised RTO 900 s")
    yield row if report.passed else replace(row, ok=False, is_within_spread=False)
    note = "from the incident, without its detection, until every component of tier 1 has answered rightly"
    row = at_most(
        "backup.first_answer_seconds", "s", first - kit.objectives.detection.total_seconds(), None, note, None, ""
    )
    yield row if report.passed else replace(row, ok=False)


GROUPS = (Group(("backup.drill_tier1_seconds", "backup.first_answer_seconds"), run, services=()),)
