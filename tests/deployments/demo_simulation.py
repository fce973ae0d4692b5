"""Simulate the demo with the real planner, at any instant."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, time, timedelta
from functools import cache
from pathlib import Path
from random import Random

from deployments.demo import expectations
from deployments.demo.expectations import BARS, NEWS, RELEASED, WAVES, compute_expectations, sample_data_of, tier_by_age
from tiering.lifecycle.plan.moves import next_storage, plan_moves
from tiering.lifecycle.plan.storage_class import tier_of
from tiering.model import Dataset, Form, Move, Policies, Residence, StorageClass, Tier, Transition, Unit
from tiering.policy.parser import parse_policies
from tiering.tradingagents.seed.documents import FILES
from tiering.tradingagents.seed.plan import SESSION_BEGIN, SESSION_MINUTES, trading_days

FIRST = datetime(2026, 12, 18, tzinfo=UTC)
DAYS = 3 * 365 + 1
"""Includes 29 February 2028."""
TIMES = (time(0, 0), time(0, 1), time(12, 0), time(14, 29), time(14, 30), time(23, 59))
"""Both ends of the day, its middle, and a trading session's first minute with the one before it."""
FLOWS = {
    "hot-to-warm": (Transition.HOT_TO_WARM, Transition.MERGE),
    "compress": (Transition.COMPRESS,),
    "warm-to-cold": (Transition.WARM_TO_COLD,),
    "archive": (Transition.ARCHIVE,),
    "expire": (Transition.EXPIRE,),
}


@cache
def policies() -> Policies:
    """The policies that the demo runs with."""
    file = Path(__file__).resolve().parents[2] / "deployments" / "policies.yaml"
    return parse_policies(file.read_text(encoding="utf-8"), str(file))


def instants(day: datetime) -> list[datetime]:
    """Every time of day that may matter."""
    return [datetime.combine(day, at, UTC) for at in TIMES]


class DemoSimulation:
    """A simulation of the demo's units: where the real planner puts each one, wave after wave."""

    def __init__(self, now: datetime) -> None:
        self.now = now
        self.expected = compute_expectations(policies(), now)
        self.datasets = [
            d
            for d in policies().datasets
            if d.state == "moves" and d.name not in ("index_bars", "originals", "performance_metrics")
        ]
        self.homes = {
            dataset.name: [
                Residence(unit, Tier.HOT, "") for unit in sample_data_of(dataset.policy.name).units(dataset, now)
            ]
            for dataset in self.datasets
        }
        self._newest = {dataset.name: self._newest_row(dataset) for dataset in self.datasets}
        self._planned: dict[str, tuple[list[Residence], tuple[Move, ...]]] = {}

    def change(self, unit: Unit, /, **changed: object) -> None:
        """Change fields of one unit."""
        self.homes[unit.dataset] = [
            replace(home, **changed) if home.unit.begin == unit.begin else home for home in self.homes[unit.dataset]
        ]

    def find(self, unit: Unit) -> Residence:
        """Return a unit's current state."""
        return next(home for home in self.homes[unit.dataset] if home.unit.begin == unit.begin)

    def plan(self, dataset: Dataset, transitions: tuple[Transition, ...] = tuple(Transition)) -> tuple[Move, ...]:
        """Return the planner's moves; they are cached until the dataset's units change."""
        homes = self.homes[dataset.name]
        planned_for, moves = self._planned.get(dataset.name, (None, ()))
        if planned_for is not homes:
            moves = plan_moves(dataset, homes, self._newest[dataset.name], self.now).moves
            self._planned[dataset.name] = homes, moves
        return tuple(move for move in moves if move.transition in transitions)

    def run(self, flow: str, name: str) -> None:
        """Simulate a deployment; the invalid units end in quarantine."""
        for dataset in self.datasets:
            if name not in ("all", dataset.policy.name.replace("_", "-")):
                continue
            for move in self.plan(dataset, FLOWS[flow]):
                if move.unit in self.spoiled:
                    self.change(move.unit, quarantine="spoiled")
                else:
                    self.change(move.unit, **_moved(dataset, self.find(move.unit), move, self._newest[dataset.name]))

    spoiled: tuple[Unit, ...] = ()

    def _newest_row(self, dataset: Dataset) -> datetime:
        """Return the time of the newest seeded row, from which ages are counted."""
        if dataset.name in ("market_bars", "technical_indicators"):
            first = datetime.combine(trading_days(dataset, self.now, 1)[-1], SESSION_BEGIN, UTC)
            step = timedelta(minutes=1 if dataset.name == "market_bars" else 60)
            last = timedelta(minutes=SESSION_MINUTES) - timedelta(minutes=1)
            return first + min(last, self.now - first) // step * step
        if dataset.form is not Form.FILES:
            return self.now
        unit = max(home.unit for home in self.homes[dataset.name])
        shares = [Random(f"{expectations.SEED} {unit.name} {n}").random() for n in range(FILES[dataset.name][1])]
        return max(min(unit.begin + (unit.end - unit.begin) * share, self.now) for share in shares)


def _moved(dataset: Dataset, home: Residence, move: Move, newest: datetime) -> dict[str, object]:
    """Return the fields of a unit that a move changes."""
    if move.transition is Transition.ARCHIVE:
        step = next_storage(dataset, home, newest)
        assert step is not None
        return {"storage_class": step[0], "tier": tier_of(step[0])}
    found: dict[Transition, dict[str, object]] = {
        Transition.HOT_TO_WARM: {"tier": Tier.WARM},
        Transition.COMPRESS: {"is_compressed": True},
        Transition.WARM_TO_COLD: {"tier": Tier.COLD},
        Transition.EXPIRE: {"tier": Tier.EXPIRED},
        Transition.MERGE: {"late_count": 0, "unit": move.unit},
    }
    return found[move.transition]


def check_story(now: datetime) -> None:
    """Simulate the whole demo at an instant, and check its expectations."""
    story = DemoSimulation(now)
    expected = story.expected
    story.spoiled = (expected.bad_bars, expected.bad_news)
    story.change(expected.held, hold="a case")
    for wave in WAVES:
        for flow, name in wave:
            story.run(flow, name)

    quarantined = {home.unit for homes in story.homes.values() for home in homes if home.quarantine}
    assert quarantined == set(story.spoiled)
    tiers = Counter(home.tier for home in story.homes[BARS])
    assert tiers[Tier.EXPIRED], "nothing expires beside the held unit"
    assert story.find(expected.held).tier is not Tier.EXPIRED
    due_units = [move.unit for dataset in story.datasets for move in story.plan(dataset)]
    assert expected.held not in due_units, "the plan reports a hold only for a unit that stays"
    late = [story.find(unit) for unit in expected.late]
    assert [home.tier for home in late] == [Tier.WARM, Tier.COLD, Tier.COLD]
    assert late[0].is_compressed
    assert not {expected.held, *expected.late} & quarantined

    story.spoiled = ()
    for unit in quarantined:
        story.change(unit, quarantine="")
    for unit in expected.late:
        story.change(unit, late_count=12)
    story.change(expected.held, hold="")
    for wave in RELEASED:
        for flow, name in wave:
            story.run(flow, name)

    for dataset in story.datasets:
        assert not story.plan(dataset), f"{dataset.name} is not settled"
        if dataset.policy.name != "market_data":
            assert {home.tier for home in story.homes[dataset.name]} == set(Tier), f"{dataset.name} is not everywhere"
        if dataset.name in (BARS, NEWS, "social_posts", "user_activity", "audit_log"):
            homes = story.homes[dataset.name]
            assert {home.unit.begin: home.tier for home in homes} == {
                home.unit.begin: tier_by_age(dataset, home.unit, now) for home in homes
            }
    assert [story.find(unit).unit.generation for unit in expected.late] == [2, 2, 2]
    charts: Counter[StorageClass] = Counter()
    for home in story.homes["chart_images"]:
        charts[home.storage_class] += 2 if home.tier is not Tier.EXPIRED else 0
    assert +charts == expected.charts
    assert {StorageClass.STANDARD, StorageClass.DEEP_ARCHIVE} <= expected.charts.keys()
    assert {"social_posts", "user_activity", "audit_log", "positions"} <= expected.places
