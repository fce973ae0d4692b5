"""Simulate the scaler minute by minute under random load, and check its invariants.

`python -m tests.scaling.plan.series [--series N] [--seed S]` runs many series and writes a row to build/faults.json.
"""

from __future__ import annotations

import argparse
import random
import secrets
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.suites.faults.rows import OUT, merge
from tiering.model.scaling import Action, Sample, ScalingPolicy, ScalingState
from tiering.scaling.plan.decide import MINUTE, decide_scaling

BEGIN = datetime(2026, 3, 1, tzinfo=UTC)
MINUTES = 240
SERIES = 20_000


def violation(seed: int) -> str:
    """Simulate four hours. Return the violated invariant, or an empty string."""
    dice = random.Random(seed)
    policy = random_policy(dice)
    nodes = dice.randint(policy.nodes_min, policy.nodes_max)
    changed_at = None
    last = Action.STAY
    load = dice.uniform(0, policy.nodes_max)
    drift = 0.0
    samples = list[Sample]()
    now = BEGIN
    for _ in range(MINUTES):
        now += MINUTE + timedelta(seconds=dice.uniform(-10, 10))
        if dice.random() < 0.03:
            drift = dice.choice((0.0, dice.uniform(-0.3, 0.3)))
        load = max(0.0, load + drift + dice.gauss(0, 0.05))
        if dice.random() < 0.01:
            load = dice.uniform(0, 1.2 * policy.nodes_max)
        if dice.random() < 0.98:  # some samples are missing
            samples = [*samples[-20:], Sample(now, load / nodes, nodes)]
        busy = "a backup runs" if dice.random() < 0.05 else ""
        result = decide_scaling(samples, policy, ScalingState(nodes, changed_at, busy), now)
        if result.action is Action.STAY:
            if result.nodes != nodes:
                return f"seed {seed}: {result} of {nodes} nodes"
            continue
        step = 1 if result.action is Action.OUT else -1
        rest = policy.out_rest if result.action is Action.OUT else policy.in_rest
        if busy or result.nodes != nodes + step or not policy.nodes_min <= result.nodes <= policy.nodes_max:
            return f"seed {seed}: {result} of {nodes} nodes, {busy or 'idle'}, {policy}"
        if changed_at is not None and now - changed_at < rest:
            return f"seed {seed}: {result} {now - changed_at} after a step {last}"
        if result.action is Action.IN and samples[-1].use * nodes / result.nodes >= policy.scale_out:
            return f"seed {seed}: {result} forces one out again"
        nodes = result.nodes
        changed_at = now
        last = result.action
    return ""


def random_policy(dice: random.Random) -> ScalingPolicy:
    """Return a random policy, which need not be sensible."""
    scale_out = dice.uniform(0.1, 0.99)
    nodes_min = dice.randint(1, 5)
    return ScalingPolicy(
        scale_out, scale_out * dice.uniform(0.05, 0.99), nodes_min, nodes_min + dice.randint(0, 9),
        dice.randint(1, 5), dice.randint(1, 20), MINUTE * dice.randint(1, 10), MINUTE * dice.randint(1, 60),
    )  # fmt: skip


def main() -> int:
    """Run the series and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.scaling.plan.series", description=__doc__)
    parser.add_argument("--series", type=int, default=SERIES, help=f"how many series to run (default {SERIES:,})")
    parser.add_argument("--seed", type=int, default=None, help="the first seed, to repeat a run")
    parser.add_argument("--out", type=Path, default=OUT, help="the output file")
    arguments = parser.parse_args()
    first = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    broken = [result for seed in range(first, first + arguments.series) if (result := violation(seed))]
    row = {"name": "regions.scaler", "seed": first, "series": arguments.series, "broken": len(broken)}
    merge(arguments.out, [{**row, "ok": not broken}])
    print(*broken[:10], row, sep="\n", flush=True)
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
