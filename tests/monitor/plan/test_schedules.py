"""Which units count as stalled, and which only wait."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tiering.model import Dataset, Policy, Residence, Span, State, Tier, Transition, Unit
from tiering.model.choices import AgeFrom
from tiering.monitor.plan.schedules import DatasetProgress, RecentRuns, find_stalls

NOW = datetime(2024, 1, 31, tzinfo=UTC)
DAY = timedelta(days=1)
POLICY = Policy("class", Span(days=7), Span(days=60), None, Span(days=150))
DATASET = Dataset("d", POLICY, "postgresql", "postgresql", "ts", ("ts",), Span(days=1))
TO_WARM = Transition.HOT_TO_WARM
TO_COLD = Transition.WARM_TO_COLD
EXPIRE = Transition.EXPIRE
HOT = Tier.HOT
WARM = Tier.WARM
COLD = Tier.COLD


def unit(age, tier, **facts):
    return Residence(Unit("d", NOW - age * DAY, NOW - (age - 1) * DAY), tier, "", row_count=1, **facts)


def stalled(residences, moved=(), have_failed=False, feed=(4, 3, 2, 1), dataset=DATASET):
    """List the flows and ages of what the runs of three days have left. `moved` are today's moves."""
    residences = [*residences, *(unit(age, HOT) for age in feed)]
    progress = DatasetProgress(dataset, residences, NOW, {step: {NOW - age * DAY: NOW} for step, age in moved})
    runs = dict.fromkeys((TO_WARM, TO_COLD, EXPIRE), RecentRuns(NOW - 3 * DAY, have_failed))
    stalls = find_stalls(progress, runs, NOW)
    return [(stall.transition, (NOW - left.begin).days) for stall in stalls for left in stall.units]


CASES = {
    "late rows keep it warm": ([unit(70, WARM, late_count=5)], {"moved": [(Transition.MERGE, 70)]}, [(TO_COLD, 70)]),
    "younger units pass it": ([unit(70, WARM), unit(69, COLD)], {"moved": [(TO_COLD, 69)]}, [(TO_COLD, 70)]),
    "a backlog moves": ([unit(71, COLD), unit(70, WARM)], {"moved": [(TO_COLD, 71)]}, []),
    "it has just become warm": ([unit(70, WARM)], {"moved": [(TO_WARM, 70)]}, []),
    "it has just become due": ([unit(62, WARM)], {}, []),
    "its move stays open": ([unit(70, WARM, move_state=State.SEALED, move_transition=TO_COLD)], {}, [(TO_COLD, 70)]),
    "it is moving": ([unit(70, WARM, move_state=State.SEALED, move_transition=TO_COLD, lease_owner="run")], {}, []),
    "it is quarantined": ([unit(70, WARM, move_state=State.QUARANTINED, quarantine="bad")], {}, []),
    "only one is held": ([unit(201, COLD, hold="audit"), unit(200, COLD)], {}, [(EXPIRE, 200)]),
    "a first load": ([unit(30, HOT)], {}, []),
    "no run has ever succeeded": ([unit(30, HOT)], {"have_failed": True}, [(TO_WARM, 30)]),
    "moves have stopped": ([unit(12, WARM), unit(11, HOT)], {}, [(TO_WARM, 11)]),
    "the feed has rested": ([unit(12, WARM), unit(11, HOT)], {"feed": (5, 1)}, [(TO_WARM, 11)]),
    "ages have rested with the feed": (
        [unit(12, WARM), unit(11, HOT)],
        {"feed": (5, 1), "dataset": replace(DATASET, age_from=AgeFrom.NEWEST_ROW)},
        [],
    ),
    "there is no warm stage": (
        [unit(71, COLD), unit(70, HOT)],
        {"dataset": replace(DATASET, policy=replace(POLICY, hot_to_warm=None))},
        [(TO_COLD, 70)],
    ),
}


@pytest.mark.parametrize(("residences", "options", "expected"), CASES.values(), ids=CASES)
def test_unit_is_stalled_only_if_the_runs_should_have_moved_it(residences, options, expected):
    assert stalled(residences, **options) == expected
