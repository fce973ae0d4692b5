"""The cluster mode: the owner's own PostgreSQL primary with a synchronous standby, and three MongoDB members."""

from __future__ import annotations

import os
import shutil
import signal
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psycopg2
from pymongo.errors import PyMongoError

from deployments.runtime import bringup
from tests.suites.soak import verdicts
from tests.suites.soak.campaign import Campaign
from tests.suites.soak.scenario import BACKUPS, DRILL, ROUND_MINUTES, TO_WARM, FaultKind, Scenario
from tests.suites.soak.stack import SupervisedInstallation
from tests.support.setups.mongo_replica_set import mongo_replica_set
from tests.support.setups.postgres_cluster import postgres_cluster
from tiering.embedded.processes import ProcessIdentity, ServerCommand, find_descendants, is_running, send_signal, spawn
from tiering.launch import command_of

OUT_SECONDS = 2
ELECTION_SECONDS = 200
FROZEN_SECONDS_MAX = 300
"""Far more than the server's limits, which do not depend on the machine's speed."""

LOCKS = """SELECT client_port FROM pg_locks JOIN pg_stat_activity USING (pid)
           WHERE application_name = 'tiering' AND granted"""
WRITE_LOCKS = f"{LOCKS} AND relation = 'public.readings'::regclass AND mode = 'AccessExclusiveLock'"
PAUSE = f"""
    CREATE FUNCTION pause() RETURNS event_trigger LANGUAGE plpgsql SET lock_timeout = 0
    AS $$ BEGIN PERFORM pg_advisory_xact_lock(7) WHERE EXISTS ({WRITE_LOCKS} AND pid = pg_backend_pid()); END $$;
    CREATE EVENT TRIGGER pause ON ddl_command_end EXECUTE FUNCTION pause()"""
"""Widens the milliseconds in which a move blocks every insert."""
LEFT_SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE slot_name <> 'tiering' OR restart_lsn < %s"


class ClusterInstallation(SupervisedInstallation):
    """`problems` has what the faults have shown, and `seconds` how long the owner's servers have waited."""

    def __init__(self, directory: Path, scenario: Scenario, webhook_port: int, until_end: ExitStack) -> None:
        super().__init__(directory, scenario, webhook_port)
        self.postgres = until_end.enter_context(postgres_cluster())
        self.members = until_end.enter_context(mongo_replica_set(directory / "mongo"))
        self.problems: list[str] = []
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.mongo_events: Counter[str] = Counter()
        self._frozen: list[ProcessIdentity] = []
        self._services: dict[str, ProcessIdentity] = {}
        self._killed_member = 0
        self._members_lock = threading.Lock()
        self.postgres.set_everywhere("synchronous_standby_names", "*")
        for tier in ("HOT", "WARM"):  # in `.env`, the embedded servers would replace them
            self.environment[f"TIERING_{tier}_PG_URL"] = self.postgres.url
            self.environment[f"TIERING_{tier}_MONGO_URL"] = self.members.url().get_secret_value()

    def setting(self, name: str) -> str:
        return self.environment.get(f"TIERING_{name.upper()}") or super().setting(name)

    def start(self) -> None:
        """Also start the services that `up` leaves to the owner of the servers. Nothing restarts them."""
        for name, words in bringup.MANUAL_COMMANDS.items():
            command = command_of("tiering.cli", *words.split())
            log = self.logs / f"{name}.log"
            self._services[name] = spawn(ServerCommand(name, command, log, self.environment, self.directory))
        super().start()

    def stop_services(self) -> None:
        for process in self._services.values():
            send_signal(process, signal.SIGTERM)
        self.wait_until(lambda: not any(map(is_running, self._services.values())), "the services' end")

    def find_down(self) -> Iterator[str]:
        for name, process in self._services.items():
            assert is_running(process), f"{name} has ended"
        yield from super().find_down()

    def disturb_mongo(self, stopping: threading.Event) -> None:
        """Replace a collection and hold elections, which are routine: they excuse no failure."""
        reports = self.members.client.reports
        reports.source.insert_many({"_id": number} for number in range(100))
        elected_at = time.time()
        while not stopping.wait(OUT_SECONDS):
            with self._members_lock, suppress(PyMongoError):
                reports.source.aggregate([{"$out": "summary"}])
                self.mongo_events["$out"] += 1
                if time.time() > elected_at + ELECTION_SECONDS:
                    self.members.step_down()
                    self.mongo_events["elections"] += 1
                    elected_at = time.time()

    def inject(self, kind: FaultKind) -> None:
        if kind is FaultKind.SWITCH_OVER:
            with self._timed("switchover"):
                self.postgres.switch_over()
        elif kind is FaultKind.FAIL_OVER:
            # Only our archiver could acknowledge the commits of these seconds, which the standby never gets.
            self.postgres.cut_off_standby()
            time.sleep(5)
            self.postgres.fail_over()
        elif kind is FaultKind.RESTART_WITHOUT_S3:
            self.run("stack", "stop", "s3")
            with self._timed("shutdown without S3"):
                self.postgres.stop(self.postgres.primary)
            self.postgres.start(self.postgres.primary)
        elif kind is FaultKind.KILL_MONGO:
            with self._members_lock:
                self._killed_member = self.members.primary()
                self.members.kill(self._killed_member)
                self.members.primary()
        else:
            self._freeze_move()

    def release(self, kind: FaultKind) -> None:
        if kind is FaultKind.FAIL_OVER:
            self.postgres.rebuild_standby()
        elif kind is FaultKind.RESTART_WITHOUT_S3:
            self.run("stack", "start", "s3")
        elif kind is FaultKind.KILL_MONGO:
            self.members.start(self._killed_member)
        self.thaw()

    def thaw(self) -> None:
        while self._frozen:
            send_signal(self._frozen.pop(), signal.SIGCONT)

    def _freeze_move(self) -> None:
        """Freeze a run while it locks an owner's table, until the server has released all of its locks."""
        url = self.postgres.member_url(self.postgres.primary, "admin")
        with closing(psycopg2.connect(url)) as connection, connection.cursor() as cursor:

            def holders(statement: str) -> set[int]:
                cursor.execute(statement)
                return {port for (port,) in cursor}

            connection.autocommit = True
            cursor.execute(f"SELECT pg_advisory_lock(7); {PAUSE}")
            deadline = time.time() + 4 * ROUND_MINUTES * 60
            while not (paused_ports := holders(f"{WRITE_LOCKS} AND wait_event = 'advisory'")):
                assert time.time() < deadline, "no move has locked the table"
                time.sleep(0.2)
            self._frozen = self._find_clients(paused_ports)
            assert self._frozen
            for process in self._frozen:
                send_signal(process, signal.SIGSTOP)
            cursor.execute("SELECT pg_advisory_unlock(7)")

            frozen_at = time.time()
            ports = _client_ports(self._frozen)
            for name, statement in (("frozen table lock", WRITE_LOCKS), ("all frozen locks", LOCKS)):
                while holders(statement) & ports and time.time() < frozen_at + FROZEN_SECONDS_MAX:
                    time.sleep(0.5)
                self.seconds[name].append(round(time.time() - frozen_at, 1))
            if holders(LOCKS) & ports:
                self.problems.append("a frozen run keeps its locks")
            cursor.execute("DROP FUNCTION pause CASCADE")

    def _find_clients(self, ports: set[int]) -> list[ProcessIdentity]:
        runs = find_descendants(self.stack.state.process(bringup.FORK_SERVER).pid)
        return [process for process in runs if _client_ports([process]) & ports]

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        began_at = time.time()
        yield
        self.seconds[name].append(round(time.time() - began_at, 1))


def _client_ports(processes: list[ProcessIdentity]) -> set[int]:
    """Return the local ports of the processes' TCP connections."""
    files = set()
    for process in processes:
        for descriptor in Path(f"/proc/{process.pid}/fd").glob("*"):
            with suppress(OSError):
                files.add(os.readlink(descriptor))
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {int(fields[1].partition(":")[2], 16) for fields in sockets if f"socket:[{fields[9]}]" in files}


class ClusterCampaign(Campaign):
    """Starts no run by hand, and also checks the owner's servers. The checks of the rows cover its commits."""

    site: ClusterInstallation

    def run(self, fault_count: int) -> None:
        stopping = threading.Event()
        disturber = threading.Thread(target=self.site.disturb_mongo, args=(stopping,), daemon=True)
        disturber.start()
        try:
            super().run(fault_count)
        finally:
            stopping.set()
            disturber.join()
            self.site.thaw()
            self.site.stop_services()
            for log in self.site.postgres.directory.glob("*.log"):
                shutil.copy(log, self.site.logs / f"member-{log.name}")

    def figures(self) -> dict[str, object]:
        waits = [0.0]
        for write in self.writes:
            is_outage = verdicts.meets_fault(self.faults, verdicts.POSTGRES_FAULTS, write.began_at, write.ended_at)
            if write.keys[0][0] != "clicks" and not is_outage:
                waits.append(write.ended_at - write.began_at)
        seconds = {"longest write outside an outage": round(max(waits), 1), **self.site.seconds}
        return super().figures() | {"seconds": seconds, "mongodb": self.site.mongo_events}

    def _submit(self, name: str) -> None:
        pass

    def _check_schedules(self) -> None:
        [(recovered_lsn,)] = self.site.postgres.sql(self.site.postgres.primary, "SELECT pg_switch_wal()")
        super()._check_schedules()
        self.check("moves, backups and a drill follow the last fault", lambda: self._wait_rounds(self._find_missing))
        self.check("no slot is left behind", lambda: self._wait_rounds(lambda: self._find_slots(recovered_lsn)))
        self.check("every service still runs", self.site.find_down)
        self.check("a frozen run loses its locks", lambda: self.site.problems)

    def _find_missing(self) -> list[str]:
        since = max((fault.released_at for fault in self.faults), default=0)
        names = (TO_WARM, *BACKUPS, DRILL)
        done = {
            run.deployment for run in self.site.read_runs(*names) if run.state == "COMPLETED" and run.due_at > since
        }
        return [f"{name} has not completed since" for name in names if name not in done]

    def _find_slots(self, lsn: str) -> Iterator[str]:
        postgres = self.site.postgres
        for port in (postgres.primary, postgres.standby):
            yield from (f"member {port} has the slot {name}" for (name,) in postgres.sql(port, LEFT_SLOTS, [lsn]))
