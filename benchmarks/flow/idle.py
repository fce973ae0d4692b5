"""The CPU time of a whole idle stack: a table, a collection, and backups with WAL and oplog archiving."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING

from benchmarks.rows import Group, Row, at_most
from tests.suites.faults.power_cuts import CrashableInstallation
from tiering.embedded.progress import measure_work

if TYPE_CHECKING:
    from benchmarks.ground import BenchmarkContext
    from tiering.embedded import Stack

NAME = "flow.idle_stack_cores"
CORES_MAX = 0.15
SETTLE_SECONDS = 30
MERGE_CYCLE_SECONDS = 120
"""The archivers merge their small objects about this often, so a shorter time could miss that work."""
POLICY = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 20y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d, schema: readings.sql}
  events: {class: telemetry, hot: mongodb, warm: mongodb, time_column: at, key: [at, _id], unit: 1d}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: 7d}
  mongodb: {full: daily 03:00 UTC, log: continuous, retention: 7d}
  lake: {full: daily 04:00 UTC, retention: 7d}
"""


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Start and install everything, wait for the first backups, and measure while no flow runs."""
    project = ground.directory / "idle"
    project.mkdir(parents=True)
    site = CrashableInstallation(project)
    (project / "deployments" / "policies.yaml").write_text(POLICY)
    try:
        with closing(site.api):
            ground.say("a stack and its first backups")
            site.run("up")
            site.install()
            log = site.stack.directory / "logs" / "log-gaps.log"
            site.wait_until(lambda: log.exists() and "every store has" in log.read_text(), "the first backups")
            for deployment in site.api.read_own_deployments():
                site.api.request("POST", f"/deployments/{deployment['id']}/pause_deployment")
            site.wait_until_idle()
        time.sleep(SETTLE_SECONDS)
        seconds = ground.size(1, 2) * MERGE_CYCLE_SECONDS
        ground.say(f"{seconds} seconds without a run")
        yield _measure(site.stack, seconds)
    finally:
        site.run("down")


def _measure(stack: Stack, seconds: int) -> Row:
    pids = {name: process.pid for name, process in sorted(stack.state.processes().items())}
    before = {name: measure_work([pid])[0] for name, pid in pids.items()}
    time.sleep(seconds)
    used = {name: measure_work([pid])[0] - before[name] for name, pid in pids.items()}
    shares = ", ".join(f"{name} {cpu_seconds:.1f}" for name, cpu_seconds in used.items() if cpu_seconds)
    note = f"CPU seconds in {seconds} s, with children (the services and workers are the resident's): {shares}"
    return at_most(NAME, "cores", sum(used.values()) / seconds, CORES_MAX, note, None, "")


GROUPS = (Group((NAME,), run, services=()),)
