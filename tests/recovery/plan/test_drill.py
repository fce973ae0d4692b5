"""Drill planning: objectives, scope, recovery points, and the search for the last good one."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from tiering.errors import PolicyError
from tiering.model.backup import StoreName
from tiering.model.recovery import Incident, Pick, Recovery, Window
from tiering.policy.recovery import parse_objectives
from tiering.recovery.plan import drill as drills

POLICIES = Path(__file__).resolve().parents[3] / "deployments" / "policies.yaml"
TEXT = POLICIES.read_text(encoding="utf-8")
OBJECTIVES = parse_objectives(TEXT, "policies.yaml")
NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)


def test_the_shipped_policy_has_the_specified_recovery_objectives() -> None:
    found = {one.tier: (set(map(str, one.components)), one.rto, one.rpo) for one in OBJECTIVES.tiers}
    minutes = {n: timedelta(minutes=n) for n in (1, 15, 60, 240)}
    assert found == {
        1: ({"redis", "postgresql_primary", "trading_api"}, minutes[15], minutes[1]),
        2: ({"mongodb", "analytics_api", "user_interface"}, minutes[60], minutes[15]),
        3: ({"reporting", "batch_jobs", "archival_data"}, minutes[240], minutes[60]),
    }
    assert {str(incident): str(kind) for incident, kind in OBJECTIVES.recoveries.items()} == {
        "complete_outage": "full",
        "data_corruption": "full",
        "partial_outage": "partial",
        "performance_degradation": "partial",
    }


BREAKS: list[tuple[str, Callable[[dict[str, Any]], Any]]] = [
    ("missing", lambda d: d.pop("disaster_recovery")),
    ("unknown key", lambda d: d["disaster_recovery"].update(tier=1)),
    ("numbered from 1", lambda d: d["disaster_recovery"]["tiers"].pop(1)),
    ("exactly", lambda d: d["disaster_recovery"]["tiers"][1].pop("rpo")),
    ("unknown component", lambda d: d["disaster_recovery"]["tiers"][1]["components"].append("postgres")),
    ("listed more than once", lambda d: d["disaster_recovery"]["tiers"][1]["components"].append("mongodb")),
    ("not a duration", lambda d: d["disaster_recovery"]["tiers"][1].update(rto="15m")),
    ("not a duration", lambda d: d["disaster_recovery"].update(detection="0s")),
    ("shorter RTO or RPO", lambda d: d["disaster_recovery"]["tiers"][2].update(rto="1min")),
    ("unknown key", lambda d: d["disaster_recovery"]["incidents"].update(flood="full")),
    ("unknown recovery", lambda d: d["disaster_recovery"]["incidents"].update(data_corruption="later")),
]


@pytest.mark.slow
@pytest.mark.parametrize(("expected", "break_it"), BREAKS)
def test_invalid_objectives_name_the_broken_rule(expected: str, break_it: Callable[[dict[str, Any]], Any]) -> None:
    document = yaml.safe_load(TEXT)
    break_it(document)
    with pytest.raises(PolicyError, match=expected):
        parse_objectives(yaml.safe_dump(document), "policies.yaml")


ABSENT = st.sampled_from([frozenset[StoreName](), frozenset({StoreName.APPLICATION_DATA})])


@given(st.sampled_from(OBJECTIVES.tiers), st.sampled_from(list(Incident)), st.integers(0, 10**6), ABSENT)
def test_every_component_in_scope_has_a_probe_for_the_restored_stores(
    objective: Any, incident: Incident, seed: int, absent: frozenset[StoreName]
) -> None:
    scope = drills.scope_of(objective, incident, OBJECTIVES.recoveries[incident], seed, absent)
    assert not absent & {*scope.stores, *scope.failed}
    probes = scope.probes
    assert {probe.component for probe in probes} == set(scope.components)
    assert all(probe.stores <= set(scope.stores) for probe in probes)
    assert set(scope.failed) <= set(scope.stores)
    if scope.recovery is Recovery.FULL:
        assert scope.components == objective.components
    else:
        assert len(scope.failed) == 1


def test_every_component_has_a_probe() -> None:
    for tier in OBJECTIVES.tiers:
        assert {probe.component for probe in tier.probes} == set(tier.components)


def test_each_store_is_the_failed_one_of_a_partial_outage_for_some_seed() -> None:
    objective = OBJECTIVES.of(1)
    failed = {drills.scope_of(objective, Incident.PARTIAL_OUTAGE, Recovery.PARTIAL, seed).failed for seed in range(40)}
    assert failed == {(StoreName.POSTGRESQL,), (StoreName.REDIS,)}


def test_points_are_the_latest_a_random_and_the_oldest_common_time() -> None:
    windows = [
        Window(StoreName.POSTGRESQL, "main", NOON - timedelta(days=3), NOON),
        Window(StoreName.MONGODB, "main", NOON - timedelta(days=2), NOON - timedelta(seconds=4)),
        Window(StoreName.REDIS, "main", NOON, NOON, (NOON - timedelta(hours=9),)),
    ]
    points = drills.choose_points(windows, 7)
    assert [point.pick for point in points] == [Pick.LATEST, Pick.RANDOM, Pick.OLDEST]
    assert points[0].at == NOON - timedelta(seconds=4)
    assert points[2].at == NOON - timedelta(hours=9)
    assert points[2].at <= points[1].at <= points[0].at
    assert points == drills.choose_points(windows, 7)
    assert points[1] != drills.choose_points(windows, 8)[1]


def test_no_recovery_point_is_chosen_in_a_gap_of_any_stores_archive() -> None:
    hours = [NOON + timedelta(hours=number) for number in range(8)]
    holes = ((hours[0], hours[2]), (hours[3], hours[4]), (hours[5], hours[7]))
    windows = [
        Window(StoreName.POSTGRESQL, "main", hours[1], hours[6]),
        Window(StoreName.MONGODB, "main", hours[0], hours[7], holes=holes),
    ]
    for seed in range(30):
        points = [point.at for point in drills.choose_points(windows, seed)]
        assert (points[0], points[-1]) == (hours[5], hours[2])
        assert all(hours[2] <= at <= hours[3] or hours[4] <= at <= hours[5] for at in points)


def test_disjoint_windows_have_no_point() -> None:
    early = Window(StoreName.POSTGRESQL, "main", NOON - timedelta(days=3), NOON - timedelta(days=2))
    late = Window(StoreName.MONGODB, "main", NOON - timedelta(days=1), NOON)
    assert drills.choose_points([early, late], 1) == ()
    assert drills.choose_points([], 1) == ()


@given(st.integers(1, 300), st.data())
def test_the_last_good_point_is_found_in_at_most_log2_n_plus_1_restores(count: int, data: st.DataObject) -> None:
    first_bad = data.draw(st.integers(0, count))
    verdicts: dict[int, bool] = {}
    while (index := drills.next_candidate(count, verdicts)) is not None:
        assert index not in verdicts
        verdicts[index] = index < first_bad
    assert drills.last_good_index(verdicts) == (first_bad - 1 if first_bad else None)
    assert len(verdicts) <= int(math.log2(count)) + 1


def test_corruption_search_prefers_postgresql() -> None:
    lake = Window(StoreName.LAKE, "main", NOON, NOON, (NOON,))
    mongo, pg = (Window(store, "main", NOON, NOON) for store in (StoreName.MONGODB, StoreName.POSTGRESQL))
    assert drills.choose_search_window([lake, mongo, pg]) is pg
    assert drills.choose_search_window([lake, mongo]) is mongo
    assert drills.choose_search_window([lake]) is None


def test_a_backup_is_stale_when_the_next_one_is_overdue() -> None:
    day = timedelta(days=1)
    hour = timedelta(hours=1)
    assert drills.overdue_duration(NOON - day, day, NOON, hour) is None
    assert drills.overdue_duration(NOON - day - 3 * hour, day, NOON, hour) == 2 * hour


def test_the_random_point_is_drawn_evenly_from_outside_the_holes() -> None:
    hours = [NOON + timedelta(hours=hour) for hour in range(12)]
    windows = [
        Window(StoreName.POSTGRESQL, "main", hours[0], hours[11], holes=((hours[1], hours[8]),)),
        Window(StoreName.MONGODB, "main", hours[0], hours[11], holes=((hours[2], hours[3]), (hours[5], hours[10]))),
    ]

    times = {drills.choose_points(windows, seed)[1].at for seed in range(100)}

    assert len(times) == 100
    assert {at.hour for at in times} == {hours[0].hour, hours[10].hour}
