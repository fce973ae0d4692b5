"""Kill Prefect's processes during moves.

Run it as `python -m tests.suites.faults.flow_kills [--kills 300] [--sample] [--seed N]`.

Workers, the fork server, its forks and the work pool's command get SIGKILL at random times while deployments move
historical data. After a worker is killed, no process of its runs may remain. At the end, every run must have finished,
no move may be due, and a SELECT over all tiers must return what it did before.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import secrets
import shutil
import signal
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.flow.runs import PrefectApiClient, install_history
from deployments.demo import data as history
from deployments.runs import reconcile
from deployments.runtime import bringup
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.wait import wait_until
from tiering.config.prefect_api import PrefectServer
from tiering.embedded import Stack
from tiering.embedded.processes import ProcessIdentity, find_descendants, is_running, read_start_token
from tiering.policy.parser import parse_policies
from tiering.stores.opening import Stores, open_stores

WORKER = "worker"
RESIDENT = "resident process"
COMMAND = "command"
KEEPER = "keeper"
RUN = "run"
WEIGHTS = {RUN: 9, KEEPER: 4, COMMAND: 4, WORKER: 2, RESIDENT: 1}
DEPLOYMENTS = [
    f"{flow}/{name}"
    for flow in ("hot-to-warm", "warm-to-cold")
    for name in ("market-data", "news-data", "social-data", "analysis-results", "user-data", "audit-logs")
]
SAMPLE = [name for name in DEPLOYMENTS if name.endswith(("/market-data", "/news-data"))]
"""Both transitions, for tables and for documents."""
ENDED = ("COMPLETED", "FAILED", "CRASHED", "CANCELLED")
PAUSE_SECONDS_MAX = 1.5
TOLD_EVERY = 25


@dataclass
class Outcome:
    """The results of a campaign.

    Attributes:
        kills: the number of kills by kind of process.
        runs: the submitted runs by final state.
        unseen: processes of runs that outlived their worker.
        hanging: runs that never finished.
        wrong: data that was lost, duplicated or changed.
    """

    kills: Counter[str] = field(default_factory=Counter)
    runs: Counter[str] = field(default_factory=Counter)
    unseen: list[str] = field(default_factory=list)
    hanging: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)

    @property
    def is_clean(self) -> bool:
        return not (self.unseen or self.hanging or self.wrong)

    def row(self, seed: int) -> dict[str, object]:
        counts = {"unseen": len(self.unseen), "hanging": len(self.hanging), "wrong": len(self.wrong)}
        return {"name": "flow.kill", "seed": seed, "kills": self.kills.total(), **counts, "ok": self.is_clean}

    def __str__(self) -> str:
        kills = ", ".join(f"{count} of {name}" for name, count in self.kills.most_common())
        ends = ", ".join(f"{count} {name}" for name, count in self.runs.most_common())
        found = "; ".join([*self.unseen, *self.hanging, *self.wrong][:5]) or "no run unseen, none hanging, nothing lost"
        return f"flow kills: {self.kills.total()} ({kills}); runs: {ends}; {found}"


class Killing(ABC):
    """Keeps some deployments running at all times and kills the processes that execute them."""

    api: PrefectApiClient
    weights: Mapping[str, int]
    is_sample = False
    at_once = 4
    """The number of concurrent runs."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.outcome = Outcome()
        self.open: dict[str, str] = {}

    @property
    def deployments(self) -> list[str]:
        """Return the deployments to run."""
        return SAMPLE if self.is_sample else DEPLOYMENTS

    @abstractmethod
    def find(self, victim: str) -> int | None:
        """Find a process of this kind, or return None if there is none right now."""

    @abstractmethod
    def restart(self, victim: str) -> None:
        """Restart the process, as a supervisor would."""

    def carry_out(self, stores: Stores, kills: int) -> Outcome:
        """Kill processes while the data moves, then check the result."""
        install_history(stores, is_small=self.is_sample)
        before = history.take_inventory(stores).groups
        self.kill_until(kills)
        self.finish()
        after = history.take_inventory(stores).groups
        differing = {key for key in {*before, *after} if before.get(key) != after.get(key)}
        self.outcome.wrong += [f"{dataset} {hour}" for dataset, hour in sorted(differing)]
        return self.outcome

    def kill_until(self, kills: int) -> None:
        while self.outcome.kills.total() < kills:
            self.submit()
            time.sleep(self.random.uniform(0, PAUSE_SECONDS_MAX))
            victim = self.choose()
            if (pid := self.find(victim)) is not None and (started := read_start_token(pid)) is not None:
                kill(ProcessIdentity(pid, started))
                self.outcome.kills[victim] += 1
                self.restart(victim)
                if not self.outcome.kills.total() % TOLD_EVERY:
                    print(f"… {self.outcome.kills.total()} of {kills}", flush=True)

    def choose(self) -> str:
        """Choose the kind of process to kill next."""
        return self.random.choices(list(self.weights), list(self.weights.values()))[0]

    def submit(self) -> None:
        """Keep `at_once` runs in progress, each of a different deployment."""
        self.has_ended()
        rest = [name for name in self.deployments if name not in self.open]
        for name in self.random.sample(rest, max(0, self.at_once - len(self.open))):
            deployment = self.api.get(f"/deployments/name/{name}")
            self.open[name] = self.api.post(f"/deployments/{deployment['id']}/create_flow_run", state=None)["id"]

    def has_ended(self) -> bool:
        """Record the runs that have finished, and return whether all have."""
        for name, run in list(self.open.items()):
            if (state := self.api.get(f"/flow_runs/{run}")["state"])["type"] in ENDED:
                self.outcome.runs[state["name"]] += 1
                del self.open[name]
        return not self.open

    def finish(self) -> None:
        """Rerun everything that was interrupted, and check that no run still appears to be running."""
        wait_until(self.has_ended)
        for name in self.deployments:
            deployment = self.api.get(f"/deployments/name/{name}")
            self.open[name] = self.api.post(f"/deployments/{deployment['id']}/create_flow_run", state=None)["id"]
        wait_until(self.has_ended)
        with contextlib.suppress(AssertionError):  # scheduled runs keep starting too
            wait_until(lambda: not self.unfinished())
        self.outcome.hanging += [f"{run['name']} is {run['state_name']}" for run in self.unfinished()]

    def unfinished(self) -> list[dict[str, Any]]:
        """List the runs that appear to be in progress."""
        state = {"type": {"any_": ["RUNNING", "PENDING", "CANCELLING"]}}
        return list(self.api.post("/flow_runs/filter", flow_runs={"state": state}))


class Campaign(Killing):
    """One stack with a worker and a fork server."""

    weights = WEIGHTS

    def __init__(self, project: Path, seed: int) -> None:
        super().__init__(seed)
        self.project = project
        self.stack = Stack(project / ".stack")
        self.worker: set[int] = set()

    def bring_up(self) -> None:
        (self.project / "deployments").mkdir(parents=True)
        shutil.copy(bringup.PROJECT / "prefect.yaml", self.project)
        for file in (bringup.PROJECT / "deployments").glob("*.yaml"):
            shutil.copy(file, self.project / "deployments")
        self.stack.state.port(bringup.SERVER)
        bringup.up(self.stack.directory, self.project, guarded=False)
        self.note_worker()
        self.api = PrefectApiClient.of(self.stack)

    def note_worker(self) -> None:
        """Record the worker's three processes (command, keeper and fork) before any run exists."""
        command = self.stack.state.process(bringup.WORKER)
        assert command is not None
        wait_until(lambda: len(self.forks()) == 2, "the worker to be a fork of the resident process")
        self.worker = {command.pid, *self.forks()}

    def forks(self) -> dict[int, int]:
        """Find all forks of the stack's fork servers, including dead servers, with their parents."""
        resident = self.stack.state.process(bringup.FORK_SERVER)
        found = {}
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                command = (entry / "cmdline").read_text()
                if "deployments.resident" in command and str(self.stack.directory) in command:
                    found[int(entry.name)] = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
        return {pid: parent for pid, parent in found.items() if resident is None or pid != resident.pid}

    def choose(self) -> str:
        """Kill each kind once before any twice, so that even five kills check every invariant."""
        spared = [victim for victim in self.weights if not self.outcome.kills[victim]]
        return self.random.choice(spared) if spared else super().choose()

    def find(self, victim: str) -> int | None:
        resident = self.stack.state.process(bringup.FORK_SERVER)
        forks = {pid: parent for pid, parent in self.forks().items() if pid not in self.worker}
        choices = {
            WORKER: list(self.worker),
            RESIDENT: [resident.pid] if resident else [],
            COMMAND: [child.pid for pid in self.worker for child in find_descendants(pid) if child.pid not in forks],
            KEEPER: [pid for pid, parent in forks.items() if parent not in forks],
            RUN: [pid for pid, parent in forks.items() if parent in forks],
        }
        found = sorted({*choices[victim]} - (self.worker if victim != WORKER else set()))
        return self.random.choice(found) if found else None

    def restart(self, victim: str) -> None:
        if victim == RESIDENT:
            bringup._start_fork_server(self.stack, self.project, (), (), self.say)
        if victim == WORKER:
            try:
                wait_until(lambda: not self.forks())
            except AssertionError:
                self.outcome.unseen += [f"{len(self.forks())} processes after the worker's end"]
            self.reconcile()
            bringup._start_worker(self.stack, self.project, self.say, has_monitor=False)
            self.note_worker()

    def reconcile(self) -> None:
        """Mark a dead worker's runs as crashed, as `make up` does before it starts the next worker."""
        with contextlib.closing(PrefectServer(bringup.client_environment(self.stack))) as server:
            reconcile(server, "local")

    def say(self, who: str, news: str) -> None:
        """Stay silent, because restarts are frequent."""


def kill(process: ProcessIdentity) -> None:
    """Kill a process and wait for it to exit; until then it appears to be alive."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(process.pid, signal.SIGKILL)
    wait_until(lambda: not is_running(process))


def carry_out(kills: int, seed: int, *, is_sample: bool = False) -> Outcome:
    """Run a campaign in a stack of its own."""
    with tempfile.TemporaryDirectory(prefix="tiering-flow-kills-") as directory:
        campaign = Campaign(Path(directory), seed)
        campaign.is_sample = is_sample
        try:
            campaign.bring_up()
            policies = parse_policies((Path(directory) / "deployments" / "policies.yaml").read_text(), "policies")
            with open_stores(campaign.stack.settings(), policies) as stores:
                return campaign.carry_out(stores, kills)
        finally:
            bringup.down(campaign.stack.directory)


def main() -> int:
    """Run the campaign and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.flow_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=300)
    parser.add_argument("--sample", action="store_true", help=f"a small history and {len(SAMPLE)} deployments")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"flow kills: seed {seed}", flush=True)
    outcome = carry_out(arguments.kills, seed, is_sample=arguments.sample)
    merge(arguments.out, [outcome.row(seed)])
    print(outcome)
    return 0 if outcome.is_clean else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("flow kills", main))
