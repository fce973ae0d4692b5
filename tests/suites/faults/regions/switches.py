"""Repeated switchovers between two regions, under writes.

Run it as `python -m tests.suites.faults.regions.switches [--switches 20]`.

No write that PostgreSQL, MongoDB or Redis acknowledged may be lost. The write downtime is reported but has no target.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from statistics import median

from tests.suites.faults.regions.pair import AlternatingRegions, Documents, Keys, Rows, Writer, open_pair
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.setups.two_regions import POLICY
from tiering.model.regions import Step
from tiering.regions.failover import open_failover, run_switch

WITHOUT_WRITES = (Step.FENCED, Step.DRAINED, Step.PROMOTED, Step.VERIFIED)


def switch_once(pair: AlternatingRegions) -> tuple[float, int, int]:
    """Promote the replica region; return the write downtime in seconds, and the acknowledged and lost writes."""
    writers = [Writer(store(pair.stacks[pair.leader]), 0.05) for store in (Rows, Documents, Keys)]
    for writer in writers:
        writer.await_writes(5)
    failover = open_failover(pair.settings, POLICY, pair.follower, lambda _: None)
    plan = failover.plan()
    assert plan.is_planned, plan.outlook
    seconds = dict(run_switch(pair.settings, failover, plan, "the campaign", plan.phrase).seconds)
    lost = sum(len(writer.lost_in(pair.stacks[pair.follower])) for writer in writers)
    print(f"{plan.phrase}: {lost} lost; {', '.join(f'{step} {took} s' for step, took in seconds.items())}", flush=True)
    return sum(seconds[step] for step in WITHOUT_WRITES), sum(len(writer.journal) for writer in writers), lost


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.regions.switches", description=__doc__)
    parser.add_argument("--switches", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0, help="for the row alone: nothing is drawn")
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    outcomes = []
    with open_pair() as pair:
        for _ in range(arguments.switches):
            outcomes.append(switch_once(pair))
            pair.turn()
            pair.forget_the_replaced()
    seconds, writes, lost = zip(*outcomes, strict=True)
    row = {"name": "regions.way_back", "seed": arguments.seed, "switches": len(outcomes), "writes": sum(writes)}
    row |= {"lost": sum(lost), "seconds": round(median(seconds), 1), "seconds_max": round(max(seconds), 1)}
    merge(arguments.out, [row | {"ok": not any(lost)}])
    print(row)
    return int(any(lost))


if __name__ == "__main__":
    sys.exit(run_interruptible("switches", main))
