"""Failover planning: never beside a region that accepts writes, and never to an incomplete replica."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tiering.backup.plan.heartbeat import first_beat
from tiering.model.reconcile import Loss, Reconciled
from tiering.model.regions import Copy, Picture, Region, RegionPolicy, Role, Switch
from tiering.regions.plan.failover import automatic_refusals, plan_failover, refuse_if_lossy
from tiering.regions.plan.status import StoreObservation, evaluate_regions

NOW = datetime(2026, 12, 21, 12, tzinfo=UTC)
POLICY = RegionPolicy("east", ("west", "north"), "north")


def picture(east: Role, why_not: str = "") -> Picture:
    home = tuple(Copy(store, "east", east) for store in ("postgresql/main", "application_data/main"))
    there = (
        Copy("postgresql/main", "west", Role.COPY, NOW, why_not=why_not),
        Copy("application_data/main", "west", Role.COPY, None, why_not="no heartbeat has arrived"),
    )
    return Picture(NOW, "", (Region("east", home), Region("west", there), Region("north")))


def test_unreachable_primary_is_replaced_and_the_loss_is_reported() -> None:
    plan = plan_failover(POLICY, picture(Role.SILENT), "west", "east", is_guarded=False)
    assert plan.refusals == ()
    assert dict(plan.reached) == {"postgresql/main": NOW, "application_data/main": None}
    assert plan.phrase == "west replaces east"


def test_plan_is_a_switchover_only_if_the_primary_is_reachable() -> None:
    for role, is_planned in ((Role.PRIMARY, True), (Role.COPY, True), (Role.SILENT, False)):
        plan = plan_failover(POLICY, picture(role), "west", "east", is_guarded=False)
        assert (plan.is_planned, plan.refusals) == (is_planned, ())


def test_partly_reachable_primary_is_replaced_only_if_guarded() -> None:
    seen = picture(Role.PRIMARY)
    database, buckets = seen.regions[0].copies
    half = Region("east", (database, replace(buckets, role=Role.SILENT)))
    seen = replace(seen, regions=(half, *seen.regions[1:]))
    plan = plan_failover(POLICY, seen, "west", "east", is_guarded=False)
    assert not plan.is_planned
    assert "still accepts writes" in plan.refusals[0]
    assert plan_failover(POLICY, seen, "west", "east", is_guarded=True).refusals == ()


@pytest.mark.parametrize(
    ("to", "why_not", "expected"),
    [
        ("south", "", "not a region of the policy"),
        ("east", "", "is the primary"),
        ("north", "", "create .env.north"),
        ("west", "it is being copied", "it is being copied"),
    ],
)
def test_unfit_region_is_refused(to: str, why_not: str, expected: str) -> None:
    plan = plan_failover(POLICY, picture(Role.SILENT, why_not), to, "east", is_guarded=True)
    assert len(plan.refusals) == 1
    assert expected in plan.refusals[0]


def test_lossless_plan_is_refused_with_the_unreachable_stores() -> None:
    living, lost = (
        plan_failover(POLICY, picture(r), "west", "east", is_guarded=True) for r in (Role.PRIMARY, Role.SILENT)
    )
    assert refuse_if_lossy(living) == living
    (refusal,) = refuse_if_lossy(lost).refusals
    assert "postgresql/main" in refusal
    assert "postgresql/main" in lost.outlook
    assert refuse_if_lossy(replace(lost, approved_by="who began it")).refusals == ()


@pytest.mark.parametrize("east", [Role.PRIMARY, Role.SILENT])
def test_cache_never_prevents_a_failover_or_a_switchover(east: Role) -> None:
    seen = picture(east)
    regions = [
        replace(one, copies=(*one.copies, Copy("redis/main", one.name, Role.SILENT, why_not="it is down")))
        for one in seen.regions
    ]
    plan = plan_failover(POLICY, replace(seen, regions=tuple(regions)), "west", "east", is_guarded=True)
    assert (plan.refusals, plan.is_planned) == ((), east is Role.PRIMARY)
    assert "it is down" in plan.markdown
    assert automatic_refusals(POLICY, plan, NOW) == []
    assert automatic_refusals(POLICY, replace(plan, manual=("postgresql/main",)), NOW)


@pytest.mark.parametrize("role", [Role.COPY, Role.PRIMARY])
def test_database_without_a_heartbeat_never_takes_over_automatically(role: Role) -> None:
    """Nothing says how much it lacks. One that accepts writes may be an empty server at the replica's address."""

    def refusals(database: StoreObservation) -> list[str]:
        lost = StoreObservation("postgresql/main", Role.SILENT, problem="it is down")
        status = evaluate_regions(POLICY, {"east": [lost], "west": [database]}, NOW)
        return automatic_refusals(POLICY, plan_failover(POLICY, status, "west", "east", is_guarded=True), NOW)

    assert refusals(StoreObservation("postgresql/main", Role.COPY, [first_beat("east", NOW)])) == []
    assert ["postgresql/main" in refusal for refusal in refusals(StoreObservation("postgresql/main", role))] == [True]


def test_only_a_reconciled_switchover_without_lost_rows_is_lossless() -> None:
    switch = Switch("west", "east", 2, "Ada", (), (), Reconciled((), (), ()))
    assert switch.is_lossless
    assert not replace(switch, uncounted=("mongodb/main",)).is_lossless
    assert not replace(switch, reconciled=None).is_lossless
    assert not replace(switch, reconciled=Reconciled((), (), (Loss("orders", "2026-01", 3, "lost"),))).is_lossless
