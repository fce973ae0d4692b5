"""`python -m tests.suites.soak [--minutes 20] [--faults N] [--cluster]`: run a soak, and report its checks and figures.

A slow machine makes a soak longer, and does not change its verdict: each fault waits for the recovery from the one
before, and the final waits are limited by a number of scheduled runs.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from deployments.runtime.interrupts import ignore_interrupts
from tests.suites.faults.rows import OUT, merge
from tests.suites.soak.campaign import Campaign
from tests.suites.soak.cluster import ClusterCampaign, ClusterInstallation
from tests.suites.soak.scenario import CLUSTER_FAULTS, Scenario
from tests.suites.soak.stack import SupervisedInstallation
from tests.support.interrupts import run_interruptible
from tests.support.seeds import choose_seed
from tests.support.servers.receivers import http_receiver


def keep_logs(campaign: Campaign, directory: Path) -> None:
    shutil.copytree(campaign.site.logs, directory)
    records = {"writes": campaign.writes, "runs": campaign.runs, "faults": campaign.faults}
    for name, entries in records.items():
        (directory / f"{name}.jsonl").write_text("".join(json.dumps(asdict(entry)) + "\n" for entry in entries))
    print(f"The logs are in {directory}")


def report(campaign: Campaign, out: Path) -> None:
    scenario = campaign.scenario
    figures = campaign.figures()
    for name, figure in figures.items():
        print(f"{name}: {json.dumps(figure)}")
    mode = "soak.cluster" if scenario.is_cluster else "soak"
    row = {"name": f"{mode}.{scenario.minutes}min", "seed": scenario.seed, "ok": campaign.has_passed, **figures}
    row["checks"] = campaign.problems
    row["received"] = [asdict(notification) for notification in campaign.notifications]
    merge(out, [row])
    failed = "; ".join(name for name, problems in campaign.problems.items() if problems)
    verdict = f"FAILED ({failed})" if failed else "passed"
    print(f"{mode} {verdict}: MINUTES={scenario.minutes} SEED={scenario.seed}; wrote {out}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=20)
    parser.add_argument("--faults", type=int, help="default: one for every six minutes, and at least four")
    parser.add_argument("--cluster", action="store_true", help="on replicated databases, with failovers")
    parser.add_argument("--out", type=Path, default=OUT.with_name("soak.json"))
    arguments = parser.parse_args()
    if arguments.minutes < 1:
        parser.error("--minutes must be at least 1")
    faults_min = len(CLUSTER_FAULTS) if arguments.cluster else 4
    fault_count = max(faults_min, arguments.minutes // 6) if arguments.faults is None else arguments.faults
    scenario = Scenario(choose_seed(), arguments.minutes, time.time(), arguments.cluster)
    with ExitStack() as until_end:
        directory = Path(until_end.enter_context(tempfile.TemporaryDirectory(prefix="tiering-soak-")))
        port, inbox = until_end.enter_context(http_receiver())
        if scenario.is_cluster:
            campaign = ClusterCampaign(ClusterInstallation(directory, scenario, port, until_end), scenario, inbox)
        else:
            campaign = Campaign(SupervisedInstallation(directory, scenario, port), scenario, inbox)
        try:
            campaign.run(fault_count)
        finally:
            ignore_interrupts()
            campaign.check("the stack stops", campaign.stop)
            if not campaign.has_passed:
                keep_logs(campaign, arguments.out.with_name(directory.name))
        report(campaign, arguments.out)
    return 0 if campaign.has_passed else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("soak", main))
