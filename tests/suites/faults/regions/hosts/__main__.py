"""Run seeded schedules of faults on one set of hosts, and check the history after each. It stops at the first failure.

The exit code is 0 if all passed. After a failure, the directory with all logs is kept.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random

from tests.suites.faults.regions.hosts.audit import audit
from tests.suites.faults.regions.hosts.checker import check_one_writer, overlapping_writes
from tests.suites.faults.regions.hosts.fork_server import SHORT_SECONDS
from tests.suites.faults.regions.hosts.host import Host, Stuck, start_fork_server
from tests.suites.faults.regions.hosts.network import Network
from tests.suites.faults.regions.hosts.operations import Operator
from tests.suites.faults.regions.hosts.schedule import Schedule
from tests.suites.upgrade.releases import PROJECT, RELEASES, check_out
from tests.support.seeds import choose_seed
from tiering.regions.guard import FENCE_AFTER

STEPS = (
    "disturb",
    "restart_guard_and_lose_witness",
    "restart_mirror_without_standby",
    "isolate_primary",
    "switch_primary_off",
    "switch_over",
)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make regions", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="how many seeds to run, counting from SEED")
    parser.add_argument("--decide", choices=("person", "automatic"), default="person")
    parser.add_argument("--full", action="store_true", help="use the lease's real times instead of shorter ones")
    parser.add_argument("--release", help="run this commit instead of the working tree")
    parser.add_argument("--upgrade", action="store_true", help="install the last release, and begin with an upgrade")
    parser.add_argument("--steps", nargs="+", choices=STEPS, help="run these steps instead of the seeds' schedules")
    return parser.parse_args()


def passes(operator: Operator, name: str, steps: list[Callable[[], None]], random: Random | None) -> bool:
    """Run some steps, check the whole history, and print the verdict."""
    print(name, flush=True)
    began = time.time()
    try:
        for step in steps:
            step()
        problems = audit(operator, began, random)
    except Stuck as exc:
        problems = [str(exc)]
    problems = check_one_writer(operator.history) + operator.problems + problems
    verdict = "FAILED" if problems else "passed"
    print(f"{name} {verdict} in {time.time() - began:.0f} s", *problems, sep="\n  ", flush=True)
    return not problems


def run_campaign(options: argparse.Namespace, root: Path) -> bool:
    network = Network()
    commit = RELEASES[-1] if options.upgrade else options.release
    project = check_out(commit) if commit else PROJECT
    release = start_fork_server(project, is_short=not options.full)
    operator = Operator(
        network, [Host(name, network, root, release) for name in ("east", "west", "north")], options.decide
    )
    fence_after = FENCE_AFTER.total_seconds() if options.full else SHORT_SECONDS["fence_after"]
    first_seed = choose_seed()
    operator.install()

    schedule = Schedule(operator, first_seed, fence_after)
    if options.upgrade:
        upgrade = partial(schedule.upgrade, start_fork_server(PROJECT, is_short=not options.full))
        if not passes(operator, "the upgrade", [upgrade], None):
            return False
    if options.steps:
        return passes(operator, " ".join(options.steps), [getattr(schedule, step) for step in options.steps], None)
    for seed in range(first_seed, first_seed + options.seeds):
        schedule = Schedule(operator, seed, fence_after)
        if not passes(operator, f"seed {seed}", [schedule.run], schedule.random):
            return False
        history = operator.history
        print(
            f"  so far: {len(history.acknowledged())} acknowledged writes, {len(history.switches)} switches, and "
            f"{len(overlapping_writes(history))} writes that a replaced primary accepted just after its start"
        )
    return True


def main() -> int:
    options = parse_options()
    root = Path(tempfile.mkdtemp(prefix="tiering-hosts-"))
    root.chmod(0o711)
    (root / "logs").mkdir()
    print(f"logs in {root / 'logs'}", flush=True)
    if not run_campaign(options, root):
        return 1
    shutil.rmtree(root, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
