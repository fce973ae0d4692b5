"""Neither an abort nor an automatic failover leaves two primaries, or loses more than the policy allows."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.builders import NOW
from tiering.model.regions import FENCED, Copy, Picture, Region, RegionPolicy, Role, SwitchPlan
from tiering.regions.plan.abort import JournalEntry, PromotionEvent, plan_abort
from tiering.regions.plan.failover import automatic_refusals, split_brain_refusals

POLICY = RegionPolicy("east", ("west", "north"), "north")
STORE = "postgresql/main"
OLD = Copy(STORE, "east", Role.COPY, why_not=FENCED)
NEW = Copy(STORE, "west", Role.COPY)
REQUEST = JournalEntry(PromotionEvent.REQUESTED, "first", STORE)
REFUSAL = replace(REQUEST, event=PromotionEvent.REFUSED)


@pytest.mark.parametrize(("entries", "copies", "is_refused"), [
    pytest.param([], [OLD, NEW], False, id="only fenced"),
    pytest.param([REQUEST], [OLD, NEW], True, id="request in flight"),
    pytest.param([REQUEST, REFUSAL], [OLD, NEW], False, id="request refused"),
    pytest.param([REQUEST, replace(REFUSAL, run="second")], [OLD, NEW], True, id="another request refused"),
    pytest.param([REQUEST], [OLD, replace(NEW, role=Role.SILENT)], False, id="server stopped"),
    pytest.param([replace(REQUEST, event=PromotionEvent.PROMOTED)], [OLD], True, id="promotion recorded"),
    pytest.param([], [OLD, replace(NEW, why_not=FENCED)], True, id="promoted and fenced"),
    pytest.param([], [OLD, NEW, Copy("mongodb/main", "north", Role.PRIMARY)], True, id="third region promoted"),
    pytest.param([], [replace(OLD, why_not=""), NEW], True, id="old primary demoted"),
])  # fmt: skip
def test_an_abort_is_refused_if_another_region_may_accept_writes(entries, copies, is_refused):
    status = Picture(NOW, "", tuple(Region(copy.region, (copy,)) for copy in copies))
    assert bool(plan_abort(entries, status, "west", "east", 1).refusals) == is_refused


@pytest.mark.parametrize(
    ("lag_seconds", "is_guarded", "is_refused"), [(30, True, False), (30.001, True, True), (0, False, True)]
)
def test_an_automatic_failover_needs_a_guard_and_every_database_within_the_lag(lag_seconds, is_guarded, is_refused):
    reached = ((STORE, NOW), ("mongodb/main", NOW - timedelta(seconds=lag_seconds)))
    assert bool(automatic_refusals(POLICY, SwitchPlan("west", "east", reached, (), is_guarded, ""), NOW)) == is_refused


def test_one_database_that_accepts_writes_prevents_a_promotion():
    region = Region("east", (OLD, Copy("mongodb/main", "east", Role.PRIMARY)))
    assert split_brain_refusals(Picture(NOW, "", (region,)), "east")
