"""What the operator of two regions does, following docs/optional/regions.md."""

from __future__ import annotations

import re
import time
from datetime import datetime

from tests.suites.faults.regions.hosts.checker import STORES, History, Switch
from tests.suites.faults.regions.hosts.clients import OLD_ROWS, start_clients
from tests.suites.faults.regions.hosts.host import Command, Host, Stuck, wait_for
from tests.suites.faults.regions.hosts.network import Network
from tests.suites.faults.regions.hosts.setup import FAILOVER_SECONDS, clone_postgres, set_up

SERVICES = ("heartbeat", "mirror", "stream postgresql", "stream mongodb")
CLIENTS_PER_REGION = 3


class Operator:
    """Runs the installation, and records each change of the primary region in the history."""

    def __init__(self, network: Network, hosts: list[Host], decide: str) -> None:
        self.network = network
        self.primary, self.standby, self.witness = hosts
        self.decide = decide
        self.history = History()
        self.jobs: list[Command] = []
        self.problems: list[str] = []
        self._announcements: set[str] = set()

    def log(self, text: str) -> None:
        print(f"  {time.strftime('%H:%M:%S', time.gmtime())} {text}", flush=True)

    def install(self) -> None:
        set_up(self.primary, self.standby, self.witness, self.decide)
        self.primary.start_service("guard")
        wait_for(lambda: "is the primary" in self.primary.services["guard"].read("err"), "the first lease")
        self.standby.start_service("guard")
        self.start_services()
        for host in (self.primary, self.standby):
            start_clients(self.history, host)
        for store in STORES:
            self.primary.tiering("backup", store, "--no-prove").result()

        # The mirror follows the WAL and the oplog closely only after a full comparison has found them.
        self.primary.stop_service("mirror")
        self.primary.tiering("mirror", "--once").result()
        self.start_services()
        self.await_replicas()

    def start_services(self) -> None:
        for name in SERVICES:
            if name not in self.primary.services:
                self.primary.start_service(name)

    def check_services(self) -> None:
        """Report the services that have exited, and start them again."""
        for host in (self.primary, self.standby):
            for name, service in host.services.items():
                if not service.is_running():
                    self.problems.append(f"`tiering {name}` has exited in {host.name}: {service.read('err')[-500:]}")
                    host.start_service(name)

    def await_replicas(self) -> None:
        """Wait until the standby could take over."""

        def have_caught_up() -> bool:
            regions = {region["region"]: region for region in self.primary.tiering("regions").result("3")["regions"]}
            standby = regions[self.standby.name]
            lags = [store["lag_s"] for store in standby["stores"] if store["store"].startswith(STORES)]
            return standby["can_take_over"] and all(lag is not None and lag < 3 for lag in lags)

        wait_for(have_caught_up, "the standby can take over", pause=2)

    def await_writes(self) -> str:
        """Wait for a region in which every client's writes are acknowledged, and return its name."""
        since = time.time()

        def find_writer() -> str:
            writes = [write for write in self.history.acknowledged(since) if write.client != OLD_ROWS]
            for region in (self.primary.name, self.standby.name):
                if len({write.client for write in writes if write.region == region}) == CLIENTS_PER_REGION:
                    return region
            return ""

        return wait_for(find_writer, "a region accepts writes after the faults have ended", FAILOVER_SECONDS)

    def is_replaced(self) -> bool:
        """Return whether the standby's guard has begun a failover that the history does not have yet."""
        if self.decide == "person":
            return False
        lease = self.standby.tiering("regions").result("3")["lease"]
        return lease["is_revoked"] or lease["region"] != self.primary.name

    def switch_over(self) -> None:
        """Hand over to the standby while both regions are healthy."""
        began = time.time()
        result = self._run_failover("failback") if self.standby.name == "east" else self._run_failover()
        if result.get("uncounted"):
            raise Stuck(f"a switchover of healthy regions was not planned: {result}")
        self._record_switch(began, None)

    def fail_over(self, began: float) -> None:
        """Replace a primary that was lost at `began`, or wait until the standby's guard has done so."""
        if self.decide == "person":
            reached = self._run_failover()["reached"]
        else:
            announcement = wait_for(self._read_announcement, "an automatic failover", FAILOVER_SECONDS * 2)
            self._announcements.add(announcement)
            reached = re.findall(r"(\w+/main) up to (\S+ \S+Z)", announcement)
        times = {store.partition("/")[0]: datetime.fromisoformat(at).timestamp() for store, at in reached if at}
        self._record_switch(began, times or None)

    def rejoin(self) -> None:
        """Turn the replaced region into a standby."""
        for name in SERVICES:
            self.standby.stop_service(name)
        self.finish_jobs()
        if self.history.switches[-1].reached is not None:
            self.standby.erase_server("mongo")
            self.standby.start_mongo()
        self.standby.erase_server("postgres")
        clone_postgres(self.primary, self.standby)

        # The new standby lacks the WAL from before its creation, so that must reach its region through the buckets.
        [(lsn,)] = self.primary.sql("SELECT pg_current_wal_flush_lsn()", user="tiering")
        is_archived = f"SELECT 1 FROM pg_stat_replication WHERE application_name = 'tiering' AND write_lsn >= '{lsn}'"
        wait_for(lambda: self.primary.sql(is_archived, user="tiering"), "the new primary's WAL is archived")
        self.jobs.append(self.primary.tiering("mirror", "--once"))
        self.await_replicas()
        self.finish_jobs()
        self.log(f"{self.standby.name} is a standby again")

    def finish_jobs(self) -> None:
        """Wait for the moves and backups, which may fail during a fault."""
        while self.jobs:
            self.jobs.pop().wait()

    def _run_failover(self, *command: str) -> dict:
        """The exit code 3 says that writes may be lost. The audit checks which ones are."""
        words = command or ("failover", "--to", self.standby.name)
        phrase = f"{self.standby.name} replaces {self.primary.name}"
        return self.standby.tiering(*words, "--approve", "operator", "--confirm", phrase).result("3")

    def _read_announcement(self) -> str:
        log = self.standby.services["guard"].read("err")
        match = re.search(r"(?s).*(\bhas replaced [^\n]*)(.*)", log)
        is_finished = match and match[1] not in self._announcements and "reconciled" in match[2]
        return match[1] if is_finished else ""

    def _record_switch(self, began: float, reached: dict[str, float] | None) -> None:
        self.history.switches.append(Switch(self.primary.name, self.standby.name, began, time.time(), reached))
        self.primary, self.standby = self.standby, self.primary
        self.log(f"{self.primary.name} is the primary")
        self.start_services()
