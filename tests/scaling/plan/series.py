"""A store under a random load, scaled minute by minute: does the scaler keep its promises?

`python -m tests.scaling.plan.series [--series N] [--seed S]` plays many and writes the row of build/faults.json.
"""

from __future__ import annotations

import argparse
import random
import secrets
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.faults.rows import OUT, merge
from tiering.model.scaling import Action, Sample, ScalingPolicy, ScalingState
from tiering.scaling.plan.decide import MINUTE, decide

BEGIN = datetime(2026, 3, 1, tzinfo=UTC)
MINUTES = 240
SERIES = 20_000


def broken_promise(seed: int) -> str:
    """Play four hours; return what was broken, in words, or nothing."""
    dice = random.Random(seed)
    policy = random_policy(dice)
    nodes, changed_at, last = dice.randint(policy.nodes_min, policy.nodes_max), None, Action.STAY
    load = dice.uniform(0, policy.nodes_max)
    drift, samples = 0.0, list[Sample]()
    now = BEGIN
    for _ in range(MINUTES):
        now += MINUTE + timedelta(seconds=dice.uniform(-10, 10))
        if dice.random() < 0.03:
            drift = dice.choice((0.0, dice.uniform(-0.3, 0.3)))
        load = max(0.0, load + drift + dice.gauss(0, 0.05))
        if dice.random() < 0.01:
            load = dice.uniform(0, 1.2 * policy.nodes_max)
        if dice.random() < 0.98:  # now and then nobody measures
            samples = [*samples[-20:], Sample(now, load / nodes, nodes)]
        busy = "a backup runs" if dice.random() < 0.05 else ""
        told = decide(samples, policy, ScalingState(nodes, changed_at, busy), now)
        if told.action is Action.STAY:
            if told.nodes != nodes:
                return f"seed {seed}: {told} of {nodes} nodes"
            continue
        step = 1 if told.action is Action.OUT else -1
        rest = policy.out_rest if told.action is Action.OUT else policy.in_rest
        if busy or told.nodes != nodes + step or not policy.nodes_min <= told.nodes <= policy.nodes_max:
            return f"seed {seed}: {told} of {nodes} nodes, {busy or 'idle'}, {policy}"
        if changed_at is not None and now - changed_at < rest:
            return f"seed {seed}: {told} {now - changed_at} after a step {last}"
        if told.action is Action.IN and samples[-1].use * nodes / told.nodes >= policy.scale_out:
            return f"seed {seed}: {told} forces one out again"
        nodes, changed_at, last = told.nodes, now, told.action
    return ""


def random_policy(dice: random.Random) -> ScalingPolicy:
    """An owner's wish, sensible or not."""
    scale_out = dice.uniform(0.1, 0.99)
    nodes_min = dice.randint(1, 5)
    return ScalingPolicy(
        scale_out, scale_out * dice.uniform(0.05, 0.99), nodes_min, nodes_min + dice.randint(0, 9),
        dice.randint(1, 5), dice.randint(1, 20), MINUTE * dice.randint(1, 10), MINUTE * dice.randint(1, 60),
    )  # fmt: skip


def main() -> int:
    """Play the series; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.scaling.plan.series", description=__doc__)
    parser.add_argument("--series", type=int, default=SERIES, help=f"how many are played (default {SERIES:,})")
    parser.add_argument("--seed", type=int, default=None, help="of the first one, to repeat them")
    parser.add_argument("--out", type=Path, default=OUT, help="where the numbers go")
    arguments = parser.parse_args()
    first = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    broken = [told for seed in range(first, first + arguments.series) if (told := broken_promise(seed))]
    row = {"name": "regions.scaler", "seed": first, "series": arguments.series, "broken": len(broken)}
    merge(arguments.out, [{**row, "ok": not broken}])
    print(*broken[:10], row, sep="\n", flush=True)
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
