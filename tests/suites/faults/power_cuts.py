"""Kill a whole installation, and start it again.

Run it as `python -m tests.suites.faults.power_cuts [--cuts 20] [--sample] [--seed N]`.

Every process of a stack gets SIGKILL at a random point of a move, a backup or a drill. Then `tiering up` is the only
remedy: the next move and the next backup must complete, `fsck --deep` must be clean, every row must be there once, and
nothing of the killed run may be left. The kernel's page cache survives, unlike in a real power cut.
"""

from __future__ import annotations

import argparse
import random
import secrets
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from subprocess import CompletedProcess

import pymongo

from deployments.runs import find_leaked_slots, read_runs
from deployments.runtime import bringup
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.setups.installation import Installation
from tests.support.wait import IDLE_SECONDS_MAX, run_program
from tiering.backup.catalogue import Catalogue
from tiering.backup.vault.opening import open_vault
from tiering.config.prefect_api import UNFINISHED, Entry, PrefectServer
from tiering.embedded import Stack
from tiering.embedded.processes import ProcessIdentity, find_descendants, inherited_environment, is_running, send_signal
from tiering.embedded.progress import WaitProgress
from tiering.launch import command_of
from tiering.model.backup import StoreName
from tiering.settings import RecoverySettings

POLICY = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 20y}
schedules: {hot-to-warm/telemetry: off, warm-to-cold/telemetry: off, expire/telemetry: off, sweep/all: off,
  compact/all: off, backup/postgresql-full: off, backup-retention/all: off, log-gaps/all: off, dr-drill/tier-1: off}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d, late: replace, schema: readings.sql}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
disaster_recovery:
  tiers:
    1: {components: [postgresql_primary], rto: 1h, rpo: 1h}
"""
WITH_ALL_SERVERS = (
    POLICY.replace("schedules: {", "schedules: {backup/mongodb-full: off, backup/redis-full: off, placement/all: off, ")
    .replace("backup_strategy:\n", """\
  events: {class: telemetry, late: accept, hot: mongodb, warm: mongodb, time_column: at, key: [at, _id], unit: 1d}
backup_strategy:
  mongodb: {full: daily 03:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
  redis: {full: daily 04:00 UTC, retention: 7d}
""")
    .replace("[postgresql_primary], rto: 1h, rpo: 1h", "[postgresql_primary, mongodb, redis], rto: 1h, rpo: 1d")
)  # fmt: skip
TABLE = """CREATE TABLE hot.readings (sensor int, ts timestamptz, value float8, PRIMARY KEY (sensor, ts))
PARTITION BY RANGE (ts)"""
TO_WARM = "hot-to-warm/telemetry"
TO_COLD = "warm-to-cold/telemetry"
DRILL = "dr-drill/tier-1"
BACKUP = "backup/postgresql-full"
SENSORS = 50
DAYS = 3
CHOOSE_PORTS = f"""import pathlib, sys, tiering.embedded.state as state
for name in {(bringup.SERVER, bringup.MONITOR)}: state.StackState(pathlib.Path(sys.argv[1])).port(name)"""
"""Any ports but those of `make up`. A process claims the ports that it chooses until it exits."""


class CrashableInstallation(Installation):
    """A project with its own stack, which is operated through `tiering` and Prefect's API."""

    def __init__(self, directory: Path, *, has_all_servers: bool = False) -> None:
        super().__init__(directory)
        self.has_all_servers = has_all_servers
        self.stack = Stack(directory / ".stack")
        self.scratch = directory / "scratch"
        self.days: list[datetime] = []
        self._today = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
        inherited = inherited_environment()
        self.environment = {
            name: value
            for name, value in inherited.items()
            if name.startswith("TIERING_SERVERS_") or not name.startswith(("TIERING_", "PREFECT_"))
        }
        self.scratch.mkdir()
        (directory / "deployments").mkdir()
        (directory / "deployments" / "policies.yaml").write_text(WITH_ALL_SERVERS if has_all_servers else POLICY)
        (directory / "deployments" / "readings.sql").write_text(TABLE)
        (directory / ".env").write_text(f"TIERING_SCRATCH_DIR={self.scratch}\n")
        run_program([sys.executable, "-c", CHOOSE_PORTS, self.stack.directory]).check_returncode()
        self.api = PrefectServer(bringup.client_environment(self.stack))

    def run(self, *words: str, code: int = 0) -> CompletedProcess[str]:
        """Run a command in a process of its own, which must exit with this code."""
        done = run_program(command_of("tiering.cli", *words), self.directory, self.environment)
        assert done.returncode == code, f"tiering {' '.join(words)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done

    def processes(self) -> list[ProcessIdentity]:
        """List the stack's recorded processes that are running, its supervisor first."""
        recorded = [self.stack.state.supervisor(), *self.stack.state.processes().values()]
        return [process for process in recorded if is_running(process)]

    def pids(self) -> list[int]:
        return [process.pid for process in self.processes()]

    def wait_until(self, test: Callable[[], object], what: str, idle_seconds_max: float = IDLE_SECONDS_MAX) -> None:
        """Like `wait.wait_until`, but count the work of the stack's processes, which are not our descendants."""
        cause = WaitProgress(self.pids, idle_seconds_max=idle_seconds_max).wait(test)
        assert not cause, f"{cause} while waiting for {what}"

    def install(self) -> None:
        """Create the table with today's rows, and wait for the first backups."""
        self.ok("install")
        self.add_day(self._today)
        for store in [StoreName.POSTGRESQL, *([StoreName.MONGODB] if self.has_all_servers else [])]:
            self.wait_until(lambda store=store: self.catalogue().entries(store, "main"), f"the first backup of {store}")
        self.wait_until_idle()

    def catalogue(self) -> Catalogue:
        return Catalogue(open_vault(RecoverySettings(_env_file=self.directory / ".env")))  # type: ignore[call-arg]

    def add_day(self, day: datetime) -> None:
        self.sql("INSERT INTO hot.readings SELECT n, %s, n FROM generate_series(1, %s) AS n", (day, SENSORS))
        if self.has_all_servers:
            with pymongo.MongoClient(self.stack.mongo.url("trading")) as client:
                client["trading"]["events"].insert_many([{"at": day, "value": n} for n in range(1, SENSORS + 1)])
        self.days.append(day)

    def add_old_days(self, count: int = DAYS) -> None:
        """Add days that are due for the warm tier and for the lake."""
        for _ in range(count):
            self.add_day(self._today - timedelta(days=365 + len(self.days)))

    def submit(self, name: str, **parameters: object) -> str:
        deployment = self.api.request("GET", f"/deployments/name/{name}")
        path = f"/deployments/{deployment['id']}/create_flow_run"
        return str(self.api.request("POST", path, {"parameters": parameters})["id"])

    def state(self, run: str) -> Entry:
        return dict(self.api.request("GET", f"/flow_runs/{run}")["state"])

    def wait_for_start(self, run: str) -> None:
        self.wait_until(lambda: self.state(run)["type"] not in ("SCHEDULED", "PENDING"), "the run to start")

    def complete(self, run: str) -> None:
        """Wait for a run, which must end as Completed."""
        self.wait_until(lambda: self.state(run)["type"] not in ("SCHEDULED", *UNFINISHED), "the run to end")
        assert self.state(run)["name"] == "Completed", self.state(run)

    def back_up(self, name: str = BACKUP) -> None:
        """Run a backup deployment, which must add a backup that a server has run on."""
        store = StoreName(name.removeprefix("backup/").removesuffix("-full"))

        def proven() -> int:
            return sum(entry.state.value == "PROVEN" for entry in self.catalogue().entries(store))

        before = proven()
        self.complete(self.submit(name))
        assert proven() > before, f"{name} took no backup"

    def wait_until_idle(self) -> None:
        """Wait until no run is in progress. A schedule that POLICY does not switch off may have runs in the future."""
        self.wait_until(lambda: not read_runs(self.api, self.api.read_own_deployments(), UNFINISHED), "all runs to end")

    def cut_power(self) -> None:
        """Kill the stack's recorded processes and their descendants. All are frozen first, so that none reacts."""
        roots = self.processes()
        frozen: set[ProcessIdentity] = set()
        while found := {*roots, *(child for root in roots for child in find_descendants(root.pid))} - frozen:
            for process in found:
                send_signal(process, signal.SIGSTOP)
            frozen |= found
        for process in frozen:
            send_signal(process, signal.SIGKILL)
        self.wait_until(lambda: not any(map(is_running, frozen)), "all processes to exit")
        self.api.close()

    def check_data(self) -> None:
        """Check that `fsck --deep` is clean, that every row is there once, and that no old day is still hot."""
        self.ok("fsck", "--deep")
        counted = self.ok("query", "SELECT count(*) || '/' || sum(value)::int AS found FROM readings", "--json")
        assert f'"{len(self.days) * SENSORS}/{len(self.days) * sum(range(SENSORS + 1))}"' in counted.out, counted
        assert self.sql("SELECT count(*) FROM hot.readings") == [(SENSORS,)]
        if self.has_all_servers:
            counted = self.ok("query", "SELECT count(*) || ' events' AS found FROM events", "--json")
            assert f'"{len(self.days) * SENSORS} events"' in counted.out, counted

    def check_leftovers(self) -> None:
        """Check that no run, slot, scratch directory or idle replication slot is left."""
        self.wait_until_idle()
        assert not find_leaked_slots(self.api, self.api.read_own_deployments())
        assert not [path.name for path in self.scratch.iterdir()]
        idle = "SELECT slot_name FROM pg_replication_slots WHERE NOT active"
        self.wait_until(lambda: not self.sql(idle), "every replication slot to be in use")


@contextmanager
def installed(*, has_all_servers: bool = False) -> Iterator[CrashableInstallation]:
    """Start a new installation for the block."""
    with tempfile.TemporaryDirectory(prefix="tiering-cuts-") as directory:
        site = CrashableInstallation(Path(directory), has_all_servers=has_all_servers)
        try:
            assert "tiering install" in site.run("up").stderr
            site.install()
            with closing(site.api):
                yield site
        finally:
            site.run("down")


def cut_during(site: CrashableInstallation, name: str, seconds: float) -> bool:
    """Cut the power some time into a run, and recover; return False if the run had ended by then."""
    if name in (TO_WARM, TO_COLD):
        site.add_old_days()
    if name == TO_COLD:
        site.complete(site.submit(TO_WARM))
    run = site.submit(name)
    site.wait_for_start(run)
    time.sleep(seconds)
    if site.state(run)["type"] == "COMPLETED":
        return False
    site.cut_power()
    site.run("up")
    ended = site.state(run)["type"]
    assert ended in ("CRASHED", "COMPLETED"), site.state(run)
    site.add_old_days(1)
    move = site.submit(TO_WARM)
    site.back_up(name if name.startswith("backup/") else BACKUP)
    site.complete(move)
    if name == TO_COLD:
        site.complete(site.submit(TO_COLD))
        assert site.sql("SELECT count(*) FROM tiering.unit WHERE tier = 'warm'") == [(0,)]
    site.check_data()
    site.check_leftovers()
    return bool(ended == "CRASHED")


def measure(site: CrashableInstallation, name: str) -> float:
    """Run a deployment undisturbed, and return how long it was running."""
    run = site.submit(name)
    site.complete(run)
    return float(site.api.request("GET", f"/flow_runs/{run}")["total_run_time"])


def carry_out(cuts: int, seed: int, *, is_sample: bool) -> Counter[str]:
    """Run a campaign in a stack of its own; return the number of cuts by deployment."""
    dice = random.Random(seed)
    done = Counter[str]()
    backups = [BACKUP] if is_sample else [BACKUP, "backup/mongodb-full", "backup/redis-full"]
    kinds = [[TO_WARM, TO_COLD], backups, [DRILL]]
    with installed(has_all_servers=not is_sample) as site:
        site.add_old_days()
        seconds = {name: measure(site, name) for names in kinds for name in names}
        while done.total() < cuts:
            turn, kind = divmod(done.total(), len(kinds))
            name = kinds[kind][turn % len(kinds[kind])]
            share = dice.random()
            print(f"… cut {done.total() + 1} of {cuts}: {name} at {share:.0%} of {seconds[name]:.1f} s", flush=True)
            if cut_during(site, name, share * seconds[name]):
                done[name] += 1
            else:  # it does not count
                seconds[name] *= max(share, 0.7)
        site.complete(site.submit(DRILL))
    return done


def main() -> int:
    """Run the campaign, which ends at its first failed check."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.power_cuts", description=__doc__)
    parser.add_argument("--cuts", type=int, default=20)
    parser.add_argument("--sample", action="store_true", help="without MongoDB and Redis")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"power cuts: seed {seed}", flush=True)
    done = carry_out(arguments.cuts, seed, is_sample=arguments.sample)
    merge(arguments.out, [{"name": "flow.power_cut", "seed": seed, "cuts": done.total(), "ok": True}])
    listed = ", ".join(f"{count} in {name}" for name, count in done.items())
    print(f"power cuts: {done.total()} ({listed}); each time the next move and backup completed, and fsck was clean")
    return 0


if __name__ == "__main__":
    sys.exit(run_interruptible("power cuts", main))
