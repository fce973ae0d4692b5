"""`python -m tests.suites.faults.all [--full | --n N] [--only NAME …] [--fresh]`: every fault campaign, one by one.

Writes build/faults.json. A campaign that fails does not end the others; the exit code says that one did. By default
each runs a small random sample. `--full` runs them whole, and `--n` the share that N is of the first one's 1,000 kills.
"""

from __future__ import annotations

import argparse
import ast
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.runner.groups import CPU_SECONDS_MAX, FULL, FULL_CPU_SECONDS_MAX, SMALL, Result, Run, describe_cost, say
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible

KILLS = 1000
STORY_DAYS = 3 * 365 + 1
Arguments = Callable[[float], Sequence[str]]


@dataclass(frozen=True)
class Campaign:
    """One campaign, run as a process of its own.

    Attributes:
        name: of its rows, or what these begin with.
        module: that is run.
        small: its arguments at the default size.
        arguments: for a share of the whole.
        writes: it takes --seed and --out, and writes rows itself; otherwise it prints one as its last line.
    """

    name: str
    module: str
    small: str
    arguments: Arguments
    writes: bool = True

    def command(self, share: float | None, seed: int, out: Path) -> list[str]:
        """Build the command line for a share of the whole, or for the default size."""
        size = self.small.split() if share is None else self.arguments(share)
        rest = ["--seed", str(seed), "--out", str(out)] if self.writes else [str(seed)]
        return [sys.executable, "-m", self.module, *size, *rest]

    def rows(self, result: Result, seed: int | None) -> list[dict[str, object]]:
        """List the rows of a run; if it failed, at least one is not `ok`."""
        rows = {row["name"]: row for row in result.rows}
        if not self.writes and not result.problem:
            rows[self.name] = {"name": self.name, "seed": seed, **ast.literal_eval(result.last_line), "ok": True}
        if not rows or (result.problem and all(row.get("ok", True) for row in rows.values())):
            problem = f"{result.problem or 'it wrote no row'}: {result.last_line}"
            rows[self.name] = rows.get(self.name, {"name": self.name, "seed": seed}) | {"ok": False, "problem": problem}
        return list(rows.values())


def part(flag: str, whole: int, least: int = 1) -> Arguments:
    """Scale a number by the share, for one flag."""
    return lambda share: [flag, str(scaled(whole, share, least))]


def scaled(whole: int, share: float, least: int = 1) -> int:
    """Take the share of a number."""
    return max(least, round(whole * share))


CAMPAIGNS = (
    Campaign(
        "lifecycle.kill",
        "tests.suites.faults",
        "--sample --kills 20 --round-kills 4 --outages 1",
        lambda s: [*part("--kills", KILLS)(s), *(["--sample"] if s < 1 else [])],
    ),
    Campaign("lifecycle.followers", "tests.suites.faults.follower_kills", "--kills 5", part("--kills", 200, 5)),
    Campaign(
        "recovery.postgres.rpo",
        "tests.suites.faults.recovery.postgres_recovery",
        "--targets 0 --kills 1 --sync-kills 1",
        lambda s: ["--targets", "0", *part("--kills", 100)(s), *part("--sync-kills", 30)(s)],
    ),
    Campaign(
        "recovery.postgres.pitr",
        "tests.suites.faults.recovery.postgres_recovery",
        "--targets 7 --kills 0 --sync-kills 0",
        lambda s: [*part("--targets", 300, 5)(s), "--kills", "0", "--sync-kills", "0"],
    ),
    Campaign(
        "recovery.mongo",
        "tests.suites.faults.recovery.mongo_recovery",
        "--targets 5 --kills 1",
        lambda s: [*part("--targets", 200, 5)(s), *part("--kills", 100)(s)],
    ),
    Campaign(
        "recovery.in_place",
        "tests.suites.faults.recovery.mongo_in_place",
        "--recoveries 10",
        part("--recoveries", 50, 4),
    ),
    Campaign(
        "recovery.rot",
        "tests.suites.faults.recovery.rot",
        "--flips 50 --restores 5",
        lambda s: [*part("--flips", 2000, 50)(s), *part("--restores", 30, 5)(s)],
    ),
    Campaign(
        "recovery.faults",
        "tests.suites.faults.recovery.backup_faults",
        "--scenarios 10",
        lambda s: part("--scenarios", 150, 10)(s) if s < 1 else [],
    ),
    Campaign(
        "recovery.drill",
        "tests.suites.faults.recovery.drills",
        "--cases 1 --defects 2",
        lambda s: [*part("--cases", 12)(s), *part("--defects", 40)(s)] if s < 1 else [],
    ),
    Campaign(
        "recovery.retention",
        "tests.backup.plan.test_retention",
        "100",
        lambda s: [str(scaled(20_000, s, 100))],
        writes=False,
    ),
    Campaign("flow.kill", "tests.suites.faults.flow_kills", "--kills 5 --sample", part("--kills", 300, 20)),
    Campaign("flow.power_cut", "tests.suites.faults.power_cuts", "--cuts 3 --sample", part("--cuts", 20, 3)),
    Campaign("flow.schedules", "tests.suites.faults.flows.schedules", "--sample", part("--minutes", 60, 2)),
    Campaign("flow.own_day", "tests.suites.faults.flows.own_day", "--sample", lambda s: ["--sample"] if s < 1 else []),
    Campaign(
        "flow.compose_day", "tests.suites.faults.flows.compose_day", "--sample", lambda s: ["--sample"] if s < 1 else []
    ),
    Campaign(
        "flow.story",
        "tests.deployments.test_demo_days",
        "20",
        lambda s: [str(scaled(STORY_DAYS, s, 10))],
        writes=False,
    ),
    Campaign("rows.kill", "tests.suites.faults.row_kills", "--kills 12", part("--kills", 200, 12)),
    Campaign("export.kill", "tests.suites.faults.export_kills", "--kills 6", part("--kills", 200, 6)),
    Campaign("rewrite.kill", "tests.suites.faults.rewrite_kills", "--kills 12", part("--kills", 200, 12)),
    Campaign("access.web", "tests.suites.faults.access.web", "--requests 2000", part("--requests", 20_000, 2000)),
    Campaign("adopt.kill", "tests.suites.faults.adopt_kills", "--kills 3", part("--kills", 200, 5)),
    Campaign(
        "gateway.differential",
        "tests.tradingagents.gateway.differential",
        "--commands 400",
        part("--commands", 10_000, 400),
    ),
    Campaign(
        "gateway.fuzz", "tests.tradingagents.gateway.fuzz", "50000", lambda s: [str(scaled(2_000_000, s))], writes=False
    ),
    Campaign("regions.scaler", "tests.scaling.plan.series", "--series 300", part("--series", 20_000, 100)),
    Campaign("regions.aborts", "tests.regions.test_abort", "150", lambda s: [str(scaled(5000, s, 150))], writes=False),
    Campaign("regions.cuts", "tests.suites.faults.regions.cuts", "--events 6", part("--events", 200, 10)),
    Campaign("regions.way_back", "tests.suites.faults.regions.switches", "--switches 2", part("--switches", 20, 2)),
    Campaign("regions.mirror_kill", "tests.suites.faults.mirror_kills", "--kills 4", part("--kills", 100, 5)),
    Campaign(
        "history",
        "tests.suites.history",
        "--seeds 3 --operations 150",
        lambda s: ["--seeds", str(seeds := scaled(30, s)), "--operations", str(100 * seeds)],
    ),
    Campaign("twin", "tests.suites.twin", "--seeds 2 --reads 200", part("--seeds", 50)),
)


def main() -> int:
    """Run the campaigns; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.all", description=__doc__)
    parser.add_argument("--full", action="store_true", help=f"whole campaigns, as --n {KILLS}; takes many hours")
    parser.add_argument("--n", type=int, default=None, help=f"kills of movers; all else in proportion to {KILLS}")
    names = [campaign.name for campaign in CAMPAIGNS]
    parser.add_argument("--only", nargs="+", default=names, choices=names, metavar="NAME", help=", ".join(names))
    parser.add_argument("--fresh", action="store_true", help="do not resume an interrupted run")
    parser.add_argument("--seed", type=int, default=None, help="of an earlier run, to repeat its choices")
    parser.add_argument("--out", type=Path, default=OUT, help="where the rows go")
    arguments = parser.parse_args()
    kills = KILLS if arguments.full and arguments.n is None else arguments.n
    share = None if kills is None else kills / KILLS
    size = {None: SMALL, KILLS: FULL}.get(kills, f"n={kills}")
    chosen = {campaign.name: campaign for campaign in CAMPAIGNS if campaign.name in arguments.only}
    commands = {name: partial(campaign.command, share) for name, campaign in chosen.items()}
    limit = CPU_SECONDS_MAX if share is None else FULL_CPU_SECONDS_MAX
    run = Run(commands, arguments.out, size, arguments.seed, arguments.fresh, limit)
    results = []
    found = []
    failed = []
    for result in run.results():
        rows = [row | {"campaign": result.name, "size": size} for row in chosen[result.name].rows(result, run.seed)]
        merge(arguments.out, rows)
        results.append(result)
        found += rows
        if not all(row.get("ok", True) for row in rows):
            failed.append(result.name)
    for row in found:
        say(f"   {row}")
    if share is None or share < 1:
        say("This was a random sample; only full size covers every kill point: make faults FULL=1")
    say(f"{len(chosen)} campaigns at size {size} took {describe_cost(results)}")
    say(f"faults: {len(chosen)} campaigns, failed: {', '.join(failed) or 'none'}; seed {run.seed}; {arguments.out}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(run_interruptible("faults", main))
