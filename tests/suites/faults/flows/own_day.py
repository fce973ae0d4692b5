"""`python -m tests.suites.faults.flows.own_day [--sample] [--seed N] [--out FILE]`: a day of a user's own policy.

One class `telemetry` with one dataset and its own suite, on PostgreSQL and S3 alone, is deployed to a Prefect server
that has another project on it. A stock worker then runs every run that the schedules give for a Sunday, in order and
without the pauses between them, while an application inserts rows. `--sample` runs each deployment only once.

A run that does not complete, an alert, a wrong row, a word about MongoDB or Redis, and any change to the other project
are problems.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import re
import secrets
import signal
import sys
import tempfile
import threading
import urllib.request
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

from prefect.server.schemas.schedules import CronSchedule

from tests.suites.faults.flows.schedules import ENDED, Application, has_answer
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.monitor_login import HEADERS, read_page
from tests.support.servers.prefect_server import serve
from tests.support.servers.shared_prefect import LOGIN, SharedPrefectServer, add_other_project
from tests.support.setups.installation import OMIT_COLD_ROWS, Installation
from tests.support.wait import wait_until
from tiering.config.prefect_api import PrefectServer
from tiering.embedded import Stack
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, spawn, stop_process

POLICY = """\
telemetry: {hot_to_warm: 7d, compression: 9d, warm_to_cold: 6mo, retention: 5y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d, suite: readings.json}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, incremental: every 12h, log: continuous, retention: 30d}
  lake: {full: every 6h, retention: 30d}
disaster_recovery:
  components:
    sensors_api: {store: postgresql, query: "SELECT * FROM live.readings ORDER BY ts DESC LIMIT 1"}
  tiers:
    1: {components: [postgresql_primary, sensors_api], rto: 1h, rpo: 15min}
"""
EXPECTATIONS = [
    {"type": "expect_column_values_to_be_between", "kwargs": {"column": "celsius", "min_value": -90, "max_value": 60}},
    {"type": "expect_column_median_to_be_between", "kwargs": {"column": "celsius", "min_value": 0}},
]
TABLES = """
    CREATE SCHEMA hot;
    CREATE TABLE hot.readings (sensor text, ts timestamptz, celsius int, PRIMARY KEY (sensor, ts))
        PARTITION BY RANGE (ts);
    CREATE TABLE public.twin (LIKE hot.readings)"""
INSERT = """
    WITH new AS (INSERT INTO public.twin SELECT 's' || n, %s, n FROM generate_series(1, %s) n RETURNING *)
    INSERT INTO hot.readings SELECT * FROM new"""
AGES = (0, 1, 10, 11, 12, 200, 201)
"""In days: two units stay hot, three are compressed, and two go to the lake."""
SUNDAY = datetime(2026, 6, 14, tzinfo=UTC)
OURS = {"hot-to-warm/telemetry", "warm-to-cold/telemetry", "backup/postgresql-full", "dr-drill/tier-1"}
UNUSED = re.compile("mongo|redis|market|trading", re.IGNORECASE)
LOOK_EVERY = 5.0


class SharedPrefectCampaign:
    """The user's project directory and the shared server. `problems` collects what must not happen."""

    def __init__(self, project: Path, shared: SharedPrefectServer) -> None:
        self.project = project
        self.shared = shared
        self.user = Installation(project)
        self.problems: list[str] = []
        self.runs: Counter[str] = Counter()
        self.stop = threading.Event()

    def tiering(self, *words: str) -> dict:
        """Run a command that must succeed and must not mention what the policy does not have."""
        done = self.shared.tiering(self.project, *words)
        if words[0] != "stack" and (found := UNUSED.search(text := json.dumps(done))):
            self.problems.append(f"tiering {words[0]}: {text[max(0, found.start() - 80) : found.end() + 80]}")
        return done

    def install(self) -> None:
        (self.project / "deployments").mkdir()
        (self.project / "deployments" / "policies.yaml").write_text(POLICY)
        suite = {"name": "readings", "expectations": EXPECTATIONS}
        (self.project / "deployments" / "readings.json").write_text(json.dumps(suite))
        self.tiering("policies", "lint")
        self.tiering("stack", "up")
        self.user.sql(TABLES)
        self.tiering("install")
        for days in AGES:
            self.user.sql(INSERT, (datetime.now(UTC) - timedelta(days=days), 50))
        self.tiering("deploy", "--pool", "prod")
        written = self.project.glob(".stack/*/*")
        if started := [path for path in written if UNUSED.search(str(path.relative_to(self.project)))]:
            self.problems.append(f"the stack has {started}")

    @contextlib.contextmanager
    def background(self, name: str, *arguments: str) -> Iterator[None]:
        command = [sys.executable, "-m", *arguments]
        log = self.project / f"{name}.log"
        environment = self.shared.environment(PREFECT_WORKER_QUERY_SECONDS="1", TIERING_MONITOR_LOGIN="me:secret")
        process = spawn(ServerCommand(name, command, log, environment, self.project))
        try:
            yield
        finally:
            stop_process(process, signal.SIGTERM, 15.0)

    def carry_out(self, seed: int, is_sample: bool) -> None:
        listen = f"127.0.0.1:{choose_port(set())}"
        threads = [Application("sensor", self.write, seed, self.stop)]
        threads += [threading.Thread(target=self.watch_alerts, args=(f"http://{listen}/metrics",))]
        with (
            self.background("stream", "tiering.cli", "stream", "postgresql"),
            self.background("heartbeat", "tiering.cli", "heartbeat"),
            self.background("monitor", "tiering.cli", "monitor", "--listen", listen),
            self.background("worker", "prefect", "worker", "start", "--pool", "prod"),
        ):
            try:
                for thread in threads:
                    thread.start()
                for at, name, parameters in self.timetable():
                    if not (is_sample and self.runs[name]):
                        self.run(at, name, parameters)
                self.tiering("doctor")
            finally:
                self.stop.set()
                for thread in threads:
                    thread.join()
        self.problems += [threads[0].problem] if threads[0].problem else []
        self.check_result()

    def write(self, dice: random.Random) -> str:
        if dice.random() < 0.1:
            self.user.sql(INSERT, (datetime.now(UTC), dice.randint(1, 50)))
        return "inserted"

    def timetable(self) -> list[tuple[datetime, str, dict]]:
        """List the runs that Prefect's scheduler would create for the day, from the schedules on the server."""
        api = self.shared.api
        found = []
        flows = {flow["id"]: flow["name"] for flow in api.read_all("flows")}
        for deployment in api.read_own_deployments():
            name = f"{flows[deployment['flow_id']]}/{deployment['name']}"
            self.problems += [f"{name} is deployed"] if UNUSED.search(name) else []
            for schedule in deployment["schedules"]:
                cron = CronSchedule(**schedule["schedule"])
                times = cron._get_dates_generator(n=2000, start=SUNDAY, end=SUNDAY + timedelta(days=1, seconds=-1))
                found += [(at, name, schedule["parameters"]) for at in times]
        return sorted(found, key=lambda run: run[:2])

    def run(self, at: datetime, name: str, parameters: dict) -> None:
        api = self.shared.api
        path = f"/deployments/{self.shared.deployment(name)['id']}/create_flow_run"
        run = api.request("POST", path, {"parameters": parameters})["id"]
        wait_until(lambda: api.find("/flow_runs", run)["state_type"] in ENDED, name)
        state = api.find("/flow_runs", run)["state"]
        self.runs[name] += 1
        print(f"{at:%H:%M} {name}: {state['name']}: {state['message']}", flush=True)
        if state["name"] not in ("Completed", "Skipped"):
            self.problems.append(f"{name}: {state['name']}: {state['message']}")

    def watch_alerts(self, url: str) -> None:
        wait_until(
            lambda: self.stop.is_set() or has_answer(urllib.request.Request(url, headers=HEADERS)),
            "the monitor answers",
        )
        fired: set[str] = set()
        while not self.stop.wait(LOOK_EVERY):
            fired.update(re.findall(r"^tiering_alert\{(.*)\} 1", read_page(url), re.MULTILINE))
        self.problems += [f"an alert fired: {one}" for one in sorted(fired)]

    def check_result(self) -> None:
        self.problems += [f"{name} did not run" for name in OURS - self.runs.keys()]
        self.tiering("fsck", "--deep")
        totals = "SELECT count(*), sum(celsius)::bigint, count(DISTINCT ts) FROM {}"
        ours = self.tiering("query", totals.format("readings"))["rows"]
        theirs = self.user.sql(totals.format("twin"))
        self.problems += [f"the query gives {ours}, the twin {theirs}"] if ours != [list(theirs[0])] else []
        select = OMIT_COLD_ROWS + "SELECT count(*) FROM {}.readings"
        counts = [self.user.sql(select.format(schema))[0][0] for schema in ("hot", "live")]
        if (away := [theirs[0][0] - count for count in counts]) != [250, 100]:
            self.problems.append(f"{away} rows have left the hot tier and PostgreSQL, instead of 250 and 100")
        failed = self.shared.api.read_all("task_runs", task_runs={"state": {"type": {"any_": ["FAILED", "CRASHED"]}}})
        self.problems += [f"the task run {one['name']} has failed" for one in failed]


def run_day(directory: Path, seed: int, is_sample: bool) -> SharedPrefectCampaign:
    """Start the other project's server, run the day, and stop everything."""
    project = directory / "project"
    project.mkdir()
    # Without its scheduler, the server creates no runs for the real time of day.
    settings = {"PREFECT_SERVER_API_AUTH_STRING": LOGIN, "PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED": "false"}
    with Stack(directory / "theirs", services={"postgres"}) as stack, serve(stack, **settings) as served:
        client = served.client | {"PREFECT_API_AUTH_STRING": LOGIN}
        with contextlib.closing(PrefectServer(client)) as api:
            day = SharedPrefectCampaign(project, SharedPrefectServer(api, client, add_other_project(api)))
            before = day.shared.snapshot()
            try:
                day.install()
                day.carry_out(seed, is_sample)
            finally:
                Stack(project / ".stack").down()
            day.problems += [
                f"{path} was changed" for path, one in day.shared.snapshot().items() if one != before[path]
            ]
    return day


def main() -> int:
    """Run it; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.flows.own_day", description=__doc__)
    parser.add_argument("--sample", action="store_true", help="each deployment once")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"own day: seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="tiering-day-") as directory:
        Path(directory).chmod(0o755)  # PostgreSQL may run as another user
        day = run_day(Path(directory), seed, arguments.sample)
    row = {"name": "flow.own_day", "seed": seed, "runs": day.runs.total(), "deployments": len(day.runs)}
    merge(arguments.out, [row | {"problems": len(day.problems), "ok": not day.problems}])
    found = "\n  ".join(day.problems) or "no failed run, no alert, the other project is unchanged"
    print(f"own day: {day.runs.total()} runs of {len(day.runs)} deployments\n  {found}")
    return 1 if day.problems else 0


if __name__ == "__main__":
    sys.exit(run_interruptible("own day", main))
