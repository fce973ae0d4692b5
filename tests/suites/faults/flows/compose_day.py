"""A first day with infra/compose.yaml.

Run it as `python -m tests.suites.faults.flows.compose_day [--sample] [--seed N] [--out FILE]`.

Every service starts as a plain process (tests/infra/compose.py). After `tiering seed`, all are stopped and started
again. The worker then runs every run that the schedules give for a Sunday, which has the drills, in order and without
the pauses between them. The deployments of other days run once at the end. `--sample` runs each deployment only once.

Every run must complete, every transition must happen, every backup must be PROVEN, the audit log must be in the lake
under lock, and `doctor` and `fsck` must exit with 0.
"""

from __future__ import annotations

import argparse
import secrets
import sys
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

from prefect.server.schemas.schedules import CronSchedule

from tests.infra.compose import Compose, new_compose
from tests.infra.compose_site import ComposeInstallation
from tests.suites.faults.flows.own_day import SUNDAY
from tests.suites.faults.flows.schedules import ENDED
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.setups.installation import SHIPPED
from tests.support.wait import wait_until
from tiering.config.prefect_api import PrefectServer

MONDAY = SUNDAY + timedelta(days=1)
BACKUPS = {
    *(f"{store} full" for store in ("postgresql", "mongodb", "redis", "configuration", "lake")),
    "postgresql incremental",
    "redis aof",
}
TRANSITIONS = {"hot-to-warm", "merge", "compress", "warm-to-cold", "archive", "expire"}
LAST = ("backup/lake-full", "dr-drill/tier-3")
"""Run again at the end, when the lake has files."""


class ComposeCampaign:
    """One Compose project and its Prefect server. `problems` collects what must not happen."""

    def __init__(self, compose: Compose) -> None:
        self.compose = compose
        self.site = ComposeInstallation(compose)
        self.api = PrefectServer(compose.env)
        self.problems: list[str] = []
        self.runs: Counter[str] = Counter()

    def configure(self) -> None:
        """Remove the wall clock: no runs for the real time of day, no pauses, and no limit of 1 s for a probe."""
        services = self.compose.services
        policy = self.compose.directory / "policies.yaml"
        services["prefect"]["environment"]["PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED"] = "false"
        services["worker"]["environment"]["PREFECT_WORKER_QUERY_SECONDS"] = "1"
        policy.write_text(SHIPPED.read_text().replace("probe: 1s", "probe: 10min"))
        for volume in (volume for service in services.values() for volume in service.get("volumes", ())):
            volume.update({"source": str(policy)} if volume["target"].endswith(policy.name) else {})

    def start(self, seed: int) -> None:
        self.compose.up("worker", "services")
        self.site.ok("seed", "--symbols", 2, "--days", 1, "--seed", seed)
        self.site.ok("seed", "--symbols", 2, "--days", 1, "--seed", seed, "--class", "audit_logs")
        self.wait_first_backups()
        self.compose.stop()
        self.compose.up("worker", "services")

    def wait_first_backups(self) -> None:
        log = self.compose.log("services")
        wait_until(lambda: "every store has a verified backup" in log.read_text(), "the first backups")
        unfinished = {"flow_runs": {"state": {"type": {"any_": ["SCHEDULED", "PENDING", "RUNNING"]}}}}
        wait_until(lambda: not self.api.request("POST", "/flow_runs/count", unfinished), "their runs to end")

    def timetable(self, is_sample: bool) -> list[tuple[datetime, str, dict]]:
        """List the runs that Prefect's scheduler would create, from the schedules on the server."""
        flows = {flow["id"]: flow["name"] for flow in self.api.read_all("flows")}
        found = []
        for deployment in self.api.read_own_deployments():
            name = f"{flows[deployment['flow_id']]}/{deployment['name']}"
            runs = []
            for schedule in deployment["schedules"]:
                times = CronSchedule(**schedule["schedule"])._get_dates_generator(n=1440, start=SUNDAY)
                for at in times:
                    runs.append((at, name, schedule["parameters"]))
                    if at >= MONDAY:
                        break
            found += runs[:1] if is_sample else [run for run in runs if run[0] < MONDAY] or runs[:1]
        return sorted(found, key=lambda run: run[:2])

    def run(self, name: str, parameters: dict) -> None:
        deployment = self.api.request("GET", f"/deployments/name/{name}")["id"]
        run = self.api.request("POST", f"/deployments/{deployment}/create_flow_run", {"parameters": parameters})["id"]
        wait_until(lambda: self.api.find("/flow_runs", run)["state_type"] in ENDED, name)
        state = self.api.find("/flow_runs", run)["state"]
        self.runs[name] += 1
        print(f"{name}: {state['name']}: {state['message']}", flush=True)

    def carry_out(self, is_sample: bool) -> None:
        self.site.add_audit_events(late := datetime.now(UTC) - timedelta(days=100), 1)
        for at, name, parameters in self.timetable(is_sample):
            print(f"{at:%a %H:%M}", end=" ")
            self.run(name, parameters)
        self.site.add_audit_events(late, 1)  # its unit is warm now, so the next run merges it
        for name in ("hot-to-warm/audit-logs", *LAST):
            self.run(name, {})

    def check_result(self) -> None:
        for kind in ("flow_runs", "task_runs"):  # also those that automations have started
            failed = self.api.read_all(kind, **{kind: {"state": {"type": {"any_": ENDED[1:]}}}})
            self.problems += [f"{one['name']}: {one['state']['name']}: {one['state']['message']}" for one in failed]
        # The seeded history reaches past its retention, so its first expiry is rightly an unusual one.
        for (dataset,) in self.site.sql("SELECT DISTINCT dataset FROM tiering.move WHERE details ? 'unusual'"):
            self.site.ok("sweep", "--accept-expiry", dataset)
        for words in (["doctor"], ["fsck", "--deep"]):
            if (done := self.site.tiering(*words)).returncode:
                self.problems.append(f"{words[0]} exited with {done.returncode}: {done.stdout}")
        listed = self.site.ok("backups")
        states = Counter((f"{one['store']} {one['kind']}", one["state"]) for one in listed["backups"])
        print(f"backups: {dict(states)}")
        if states.keys() != {(kind, "PROVEN") for kind in BACKUPS} or listed["gaps"]:
            self.problems.append(f"backups: {dict(states)}; gaps: {listed['gaps']}")
        moved = self.site.sql("SELECT DISTINCT transition FROM tiering.move WHERE state IN ('COMMITTED', 'RECLAIMED')")
        print(f"transitions: {', '.join(name for (name,) in moved)}")
        self.problems += [f"no {name} was committed" for name in TRANSITIONS - {name for (name,) in moved}]
        written = [path for path in self.compose.directory.glob("c/*/app/**/*") if path.is_file()]
        self.problems += [f"{path} would be on a read-only root" for path in written if not path.is_symlink()]
        if (locks := self.site.audit_locks()) != {"COMPLIANCE"}:
            self.problems.append(f"the locks of the audit log's files are {locks}")


def main() -> int:
    """Run it; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.flows.compose_day", description=__doc__)
    parser.add_argument("--sample", action="store_true", help="each deployment once")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"compose day: seed {seed}", flush=True)
    with new_compose() as compose, closing((day := ComposeCampaign(compose)).api):
        day.configure()
        day.start(seed)
        day.carry_out(arguments.sample)
        day.check_result()
    row = {"name": "flow.compose_day", "seed": seed, "runs": day.runs.total(), "deployments": len(day.runs)}
    merge(arguments.out, [row | {"problems": len(day.problems), "ok": not day.problems}])
    found = "\n  ".join(day.problems) or "no failed run, every backup PROVEN, audit_log under lock, doctor exits with 0"
    print(f"compose day: {day.runs.total()} runs of {len(day.runs)} deployments\n  {found}")
    return 1 if day.problems else 0


if __name__ == "__main__":
    sys.exit(run_interruptible("compose day", main))
