"""Up to which time ages are measured, and how far a clock is believed."""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pytest

from tests.support.builders import dataset, policy, residence
from tests.support.seeds import choose_seed
from tiering.lifecycle.plan import ages
from tiering.lifecycle.plan.moves import plan_moves
from tiering.lifecycle.plan.run_report import RunReport
from tiering.model import Span, TenantRetention, Tier, Transition
from tiering.model.choices import AgeFrom

NOW = datetime(2030, 6, 15, tzinfo=UTC)
IDLE = dataset(policy=policy(warm_to_cold=Span(months=3), retention=Span(months=12)), age_from=AgeFrom.CALENDAR)


def at(day):
    return datetime.fromisoformat(day).replace(tzinfo=UTC)


def test_the_release_date_is_that_of_the_changelog():
    changelog = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()
    assert at(re.search(r"^## \S+ · (\d{4}-\d\d-\d\d)$", changelog, re.MULTILINE)[1]) == ages.RELEASED_AT


def test_a_clock_that_jumps_is_never_believed_however_often_it_is_read():
    seed = choose_seed()
    random = Random(seed)
    for _ in range(50):
        true_time = known_at = NOW
        jump_after = random.randrange(20)
        error = timedelta(days=random.uniform(36, 4000))
        for number in range(60):
            true_time += timedelta(days=random.uniform(0, 31))
            has_jumped = number >= jump_after
            known_at = ages.confirm_time(true_time + error if has_jumped else true_time, known_at)
            assert known_at < true_time if has_jumped else known_at == true_time, seed


@pytest.mark.parametrize(
    ("days", "newest", "expected"),
    [
        (["2022-01-05"], "2022-01-05T09:00", "2027-01-04"),
        (["2030-06-10"], "2030-06-10T09:00", "2030-06-10T09:00"),
        (["2030-06-10"], "2030-06-11", "2030-06-10"),
        (["2029-01-01", "2099-01-01"], "2099-01-01T09:00", "2029-01-01"),
    ],
    ids=["the release", "the newest row", "not the end of a moved range", "not a row in the future"],
)
def test_the_first_witness_is_a_time_that_has_certainly_come(days, newest, expected):
    witness = ages.find_first_witness(IDLE, [residence(day) for day in days], at(newest), NOW)
    assert witness == max(at(expected), ages.RELEASED_AT)


def test_moves_follow_the_clock_and_expiry_only_the_confirmed_time():
    units = [
        residence("2027-01-05", Tier.COLD),
        residence("2028-01-05", Tier.COLD),
        residence("2028-01-06", Tier.COLD, hold="a case"),
        residence("2030-01-05"),
    ]
    plan = plan_moves(IDLE, units, at("2030-01-05"), NOW, expires_until=at("2028-06-01"))
    assert [(move.unit, move.transition) for move in plan.moves] == [
        (units[0].unit, Transition.EXPIRE),
        (units[3].unit, Transition.HOT_TO_WARM),
    ]
    assert [stay.reasons[0].code for stay in plan.stays] == ["unconfirmed_date", "held"]
    assert plan.held_back.startswith("Cannot expire 1 unit of market_bars")


def test_an_unconfirmed_date_is_reported_only_if_it_may_hold_something_back():
    young = [residence("2030-01-05", Tier.COLD)]
    assert not plan_moves(IDLE, young, None, NOW, expires_until=at("2028-06-01")).held_back
    by_tenant = dataset(policy=IDLE.policy, age_from=AgeFrom.CALENDAR, tenant_retention=TenantRetention("plan"))
    assert not plan_moves(by_tenant, young, None, NOW, expires_until=NOW).held_back
    plan = plan_moves(by_tenant, young, None, NOW, expires_until=at("2028-06-01"))
    run, preview = RunReport(), RunReport(is_dry_run=True)
    run.add_plan(plan)
    preview.add_plan(plan)
    assert "rows by tenant" in run.to_result().problems["market_bars"]
    assert not preview.problems
    assert "rows by tenant" in preview.to_result().summary
