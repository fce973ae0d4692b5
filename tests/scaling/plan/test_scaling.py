"""The scaler stays within its limits, respects the cooldown, and does not flap."""

from __future__ import annotations

import random
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from tests.scaling.plan.series import violation
from tiering.errors import PolicyError
from tiering.model.scaling import Action, Sample, Scaled, ScalingPolicy, ScalingState
from tiering.policy.parser import parse_policies
from tiering.policy.scaling import DEFAULTS, parse_scaling
from tiering.scaling.plan.decide import MINUTE, decide_scaling
from tiering.scaling.plan.slots import plan_slots

SEED = 20261221
SERIES = 150
NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
REDIS = DEFAULTS[Scaled.REDIS]


def measured(uses: list[float], nodes: int, every: timedelta = MINUTE) -> list[Sample]:
    """Return one sample per minute, ending now."""
    return [Sample(NOW - every * (len(uses) - 1 - place), use, nodes) for place, use in enumerate(uses)]


def test_scaling_rules_hold_for_random_series_of_measurements() -> None:
    print(f"seeds {SEED} to {SEED + SERIES - 1}")
    assert not [result for seed in range(SEED, SEED + SERIES) if (result := violation(seed))]


@pytest.mark.parametrize(
    ("uses", "nodes", "action"),
    [
        ([0.8] * 3, 3, Action.OUT),
        ([0.5, 0.9, 0.9], 3, Action.STAY),
        ([0.9] * 60, 12, Action.STAY),
        ([0.29] * 15, 4, Action.IN),
        ([0.29] * 14, 4, Action.STAY),
        ([0.31] + [0.1] * 14, 4, Action.STAY),
        ([0.1] * 60, 3, Action.STAY),
        ([0.5] * 60, 5, Action.STAY),
        ([], 2, Action.OUT),
        ([], 5, Action.STAY),
        ([0.1], 14, Action.IN),
        ([0.7], 14, Action.STAY),
    ],
)
def test_default_thresholds_scale_out_scale_in_or_do_nothing(uses: list[float], nodes: int, action: Action) -> None:
    decision = decide_scaling(measured(uses, nodes), REDIS, ScalingState(nodes), NOW)
    assert decision.action is action, decision
    assert decision.nodes - nodes == {Action.OUT: 1, Action.IN: -1, Action.STAY: 0}[action]
    assert decision.reason


def test_scale_in_leaves_headroom() -> None:
    """Two nodes at 29% would become one at 58%, too close to the scale-out threshold of 70%."""
    postgresql = ScalingPolicy(scale_out=0.7, scale_in=0.3, nodes_min=1, nodes_max=5)
    refused = decide_scaling(measured([0.29] * 20, 2), postgresql, ScalingState(2), NOW)
    assert refused.action is Action.STAY
    assert "58% would be in use with 1 node" in refused.reason


def test_busy_store_and_cooldown_prevent_a_step() -> None:
    samples = measured([0.95] * 4, 3)
    busy = decide_scaling(samples, REDIS, ScalingState(3, busy="a backup runs"), NOW)
    assert (busy.action, busy.not_before) == (Action.STAY, NOW + MINUTE)
    assert busy.reason.endswith("but a backup runs")
    rested = decide_scaling(samples, REDIS, ScalingState(3, NOW - MINUTE * 4), NOW)
    assert (rested.action, rested.not_before) == (Action.STAY, NOW + MINUTE)
    assert decide_scaling(samples, REDIS, ScalingState(3, NOW - MINUTE * 5), NOW).action is Action.OUT


def test_irrelevant_samples_are_ignored() -> None:
    """Samples within a minute count once. Those of another node count, or before a gap, do not count."""
    assert (
        decide_scaling(measured([0.9] * 3, 3, timedelta(seconds=10)), REDIS, ScalingState(3), NOW).action is Action.STAY
    )
    assert decide_scaling(measured([0.9] * 3, 4), REDIS, ScalingState(3), NOW).action is Action.STAY
    assert decide_scaling(measured([0.9] * 3, 3, MINUTE * 3), REDIS, ScalingState(3), NOW).action is Action.STAY
    assert decide_scaling(measured([0.9] * 3, 3), REDIS, ScalingState(3), NOW + MINUTE * 3).action is Action.STAY


@pytest.mark.parametrize("newest_first", [True, False])
def test_slots_are_spread_evenly(newest_first: bool) -> None:
    """Masters get equal shares with the fewest moves. Scaling back in nearly restores the original ranges."""
    dice = random.Random(SEED)
    bounds = [0, 5461, 10922, 16384]
    homes = [name for name, begin, end in zip("abc", bounds, bounds[1:], strict=False) for _ in range(begin, end)]
    masters = list("abc")
    for name in "defghijkl":
        masters.append(name)
        homes = moved(homes, masters, most=16384 // len(masters) + 1)
    while len(masters) > 3:
        masters.remove(masters[-1] if newest_first else dice.choice(masters[3:]))
        homes = moved(homes, masters, most=16384 // (len(masters) + 1) + 1)
    if newest_first:
        assert sum(one != other for one, other in zip(homes, homes[1:], strict=False)) <= 6


def moved(homes: list[str], masters: list[str], most: int) -> list[str]:
    """Apply a plan and check the result."""
    moves = plan_slots(homes, masters)
    after = [moves.get(slot, home) for slot, home in enumerate(homes)]
    held = Counter(after)
    assert set(held) == set(masters)
    assert max(held.values()) - min(held.values()) <= 1
    assert 0 < len(moves) <= most
    assert not [slot for slot, name in moves.items() if homes[slot] == name]
    return after


@pytest.mark.parametrize(
    ("body", "where"),
    [
        ("[]", "auto_scaling"),
        ("{redis: {}}", "auto_scaling.redis"),
        ("{redis_cluster: 3}", "auto_scaling.redis_cluster"),
        ("{redis_cluster: {scale_out: 80}}", "scale_out"),
        ("{redis_cluster: {scale_out: true}}", "scale_out"),
        ("{redis_cluster: {scale_in: 0.8}}", "scale_in"),
        ("{redis_cluster: {min_nodes: 2}}", "min_nodes"),
        ("{redis_cluster: {min_nodes: 3.5}}", "min_nodes"),
        ("{redis_cluster: {max_nodes: 2}}", "max_nodes"),
        ("{postgresql_replicas: {min_nodes: 0}}", "min_nodes"),
        ("{postgresql_replicas: {rest: 5min}}", "rest"),
    ],
)
def test_invalid_policy_is_rejected(body: str, where: str) -> None:
    for read in (parse_scaling, parse_policies):
        with pytest.raises(PolicyError) as refused:
            read(f"auto_scaling: {body}", "p.yaml")
        assert where in refused.value.subject


def test_policy_is_parsed() -> None:
    assert parse_scaling("market_data: 7d/2y/7d/10y", "p.yaml") == {}
    assert parse_scaling("auto_scaling: {redis_cluster: {}, postgresql_replicas: {}}", "p.yaml") == DEFAULTS
    small = parse_scaling("auto_scaling: {redis_cluster: {max_nodes: 5, scale_in: 0.25}}", "p.yaml")[Scaled.REDIS]
    assert (small.nodes_min, small.nodes_max, small.scale_in, small.scale_out) == (3, 5, 0.25, 0.8)
