"""The stack: its services started in parallel, recognised when already up, stopped, killed and restarted one by one."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

from tiering.embedded.binaries import find_secantus
from tiering.embedded.errors import StackError, read_log_tail
from tiering.embedded.install import check_cpu
from tiering.embedded.migration.secantus import is_unfinished, migrate, needs_migration
from tiering.embedded.mongo import Mongo
from tiering.embedded.ports import is_port_free
from tiering.embedded.postgres import Postgres
from tiering.embedded.processes import (
    Command,
    Process,
    find_descendants,
    inherited_environment,
    is_running,
    spawn,
    stop,
    wait_ended,
)
from tiering.embedded.programs import EXECUTABLES, choose_program
from tiering.embedded.progress import Progress
from tiering.embedded.redis_cluster import RedisCluster
from tiering.embedded.replicas import Replica, Replicas
from tiering.embedded.s3 import BUCKETS, REGION, S3
from tiering.embedded.service import Service
from tiering.embedded.state import Origin, Program, State, env_line, write_private
from tiering.settings import Settings, read_text

STOP_SECONDS_MAX = 20.0
SERVICES = ("postgres", "redis", "mongo", "s3")
# A service is the user's own, and not started here, when the environment says where it is.
GIVEN_BY = {
    "postgres": ("TIERING_HOT_PG_URL", "TIERING_WARM_PG_URL"),
    "redis": ("TIERING_REDIS_URL",),
    "mongo": ("TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL"),
    "s3": ("TIERING_S3_URL",),
}
BACKUP_KEY = "TIERING_BACKUP_KEY"
REGIONS = "regions"
"""The directory of further regions: each has a stack of its own in there (tiering/embedded/regions/)."""
# What they hold can be read there past every password. PostgreSQL closes its own directory.
PRIVATE = ("logs", "redis", "mongo", "s3", "prefect")
Report = Callable[[str, str], None]


def find_given_services() -> set[str]:
    """Return the services that the user brings, by environment variables that hold their URLs."""
    present = inherited_environment().keys()
    return {service for service, variables in GIVEN_BY.items() if present & set(variables)}


def _say_nothing(service: str, news: str) -> None:
    """Report to nobody."""


class Stack:
    """Real servers with all their state in one directory; as a context manager, up inside and down after.

    Args:
        directory: where ports, passwords, data and logs live; made when missing, kept by `down`.
        services: which of SERVICES to run; default: all.
        report: called with (service, news) as things happen, from several threads.
        may_download: let `up` install the server programs if they are missing.
    """

    def __init__(
        self,
        directory: Path,
        services: Collection[str] = SERVICES,
        report: Report = _say_nothing,
        *,
        may_download: bool = True,
    ) -> None:
        if unknown := set(services) - set(SERVICES):
            raise StackError("start", ", ".join(sorted(unknown)), "no such service", f"Known: {', '.join(SERVICES)}.")
        self.directory = directory.resolve()
        self._open_directory()
        self.state = State(self.directory)
        self._report, self._may_download = report, may_download
        self.postgres = Postgres(self.state)
        self.replicas = Replicas(self.state, self.postgres)
        self.s3 = S3(self.state)
        self.redis = RedisCluster(self.state)
        self.mongo = Mongo(self.state)
        every: tuple[Service, ...] = (self.postgres, self.redis, self.mongo, self.s3)
        self._services = {service.name: service for service in every if service.name in services}

    def __enter__(self) -> Stack:
        try:
            self.up()
        except BaseException:  # nobody else will stop the servers that did come up
            self.down()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.down()

    def up(self, tell_clients: Callable[[], None] = lambda: None) -> None:
        """Start what does not run yet, and clear the leftovers of a crash.

        Missing programs are installed first. A running server is restarted only if its program has changed.

        All or nothing: interrupted, or when one does not come up, it stops those that it started.

        Args:
            tell_clients: writes passwords where programs read them; called if a change of one was cut off.

        Raises:
            StackError: a server did not come up; the end of its log is in the message.
        """
        try:
            with self.state.locked(), ThreadPoolExecutor(len(self._services)) as pool:
                # MongoDB first: if its migration fails, no new program has written to any directory.
                for name, program in sorted(self.changed_programs().items(), key=lambda item: item[0] != "mongo"):
                    self._switch_program(name, program)
                for started in [pool.submit(self._start, service, tell_clients) for service in self._services.values()]:
                    started.result()
                self._start_replicas()
        except BaseException:
            with contextlib.suppress(StackError, OSError, ValueError):  # the disk is full, say: the first error counts
                self.undo()
            raise

    def changed_programs(self) -> dict[str, Program]:
        """Install what is missing; return the services that `up` will run on another program than the recorded one.

        Raises:
            StackError: a program cannot be had, or cannot open its data. Nothing in the stack has been changed.
        """
        chosen = {name: self._choose(name, self._may_download) for name in self._services if name in EXECUTABLES}
        if "mongo" in chosen and chosen["mongo"].origin is Origin.CONDA:
            check_cpu()
        if "mongo" in chosen and needs_migration(self.state):
            find_secantus()
        return {
            name: program
            for name, program in chosen.items()
            if program != self.state.program(name) or not self._is_recorded(name)
        }

    def down(self) -> None:
        """Stop every recorded process of the directory and its regions, whatever services this object was made with."""
        for region in self.regions():
            region.down()
        with self.state.locked():
            self._stop(self.state.processes())

    def regions(self) -> list[Stack]:
        """Open the regions beside this stack that were ever up: to look at them and to stop them."""
        places = sorted((self.directory / REGIONS).glob("*/stack.json"))
        return [Stack(place.parent, (), self._report) for place in places]

    def undo(self) -> None:
        """Stop the processes that this very process started, and no others."""
        if self.started_here():
            with self.state.locked():
                self._stop(self.started_here())

    def started_here(self) -> dict[str, Process]:
        """Return those of the recorded processes that live and are children of this one."""
        mine = set(find_descendants(os.getpid()))
        return {name: process for name, process in self.state.processes().items() if process in mine}

    def status(self) -> dict[str, Process | None]:
        """Return every server's process; None for one that should run and does not."""
        replicas = self.replicas.wanted() if "postgres" in self._services else []
        names = {command.name for one in (*self._services.values(), *replicas) for command in one.commands()}
        recorded = self.state.processes()
        alive = {name: process if is_running(process) else None for name, process in recorded.items()}
        return dict.fromkeys(sorted(names)) | dict(sorted(alive.items()))

    def port(self, server: str) -> int | None:
        """Return the port a server (a name from `status`) listens on; None when it has none, as a worker."""
        return self.state.known_port({"s3": "s3.s3"}.get(server, server))

    def pids(self, service: str) -> list[int]:
        """Return the pids of a service's (or one server's) living processes."""
        return [process.pid for process in self._find(service).values() if is_running(process)]

    def kill(self, service: str) -> None:
        """SIGKILL a service, or one server of it ("redis-2"), with all its children: as a power cut would."""
        for name, process in self._find(service).items():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGSTOP)  # else a child that it forks meanwhile would outlive it
            everybody = [process, *find_descendants(process.pid)]
            for victim in everybody:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(victim.pid, signal.SIGKILL)
            for victim in everybody:
                wait_ended(victim, STOP_SECONDS_MAX)
            self.state.record_process(name, None)

    def stop(self, service: str) -> None:
        """Stop a service, or one server of it, in good order."""
        self._stop(self._find(service))

    def restart(self, service: str) -> None:
        """Start a stopped or killed service again; one still running is first stopped in good order."""
        with self.state.locked():
            self._stop(self._find(service))
            if (name := service.split("-")[0]) in self._services:
                self._start(self._services[name])
            if name in ("postgres", "replica"):
                self._start_replicas()

    def add_redis(self, pairs: int = 1) -> None:
        """Add masters with a replica each to the Redis Cluster, without slots yet; cut off, `up` ends what it began."""
        with self.state.locked():
            self.redis.set_pairs(self.redis.pairs + pairs)
            self._start(self.redis)

    def remove_redis(self, pairs: int = 1) -> None:
        """Take the masters with their replicas away that were added last. They must have no slots any more."""
        with self.state.locked():
            self.redis.wait_unasked(pairs)
            for node in reversed(self.redis.newest(pairs)):
                self.kill(node)
            self.redis.set_pairs(self.redis.pairs - pairs)
            self.redis.settle()

    def set_replicas(self, count: int) -> None:
        """Have so many replicas of PostgreSQL, which is up; cut off, `up` ends what it began.

        Raises:
            StackError: one did not start. Then there are as many as before.
        """
        with self.state.locked():
            before = self.replicas.count
            self.replicas.set_count(count)
            try:
                self._start_replicas()
            except (StackError, OSError):
                self.replicas.set_count(min(before, count))
                with contextlib.suppress(StackError, OSError):  # the first error counts
                    self._start_replicas()
                raise

    def change_secret(self, service: str, tell_clients: Callable[[], None]) -> None:
        """Change a service's password while it runs; called again after it was cut off, it carries on.

        Args:
            service: its name.
            tell_clients: writes the new one where programs read it; called a moment before the old one is refused.
        """
        self.state.change_secret(service)
        with self.state.locked():
            self._start(self._services[service], tell_clients)
            if service == "postgres":
                self._start_replicas()

    def settings(self, two_databases: bool = False) -> Settings:
        """Build the library's settings for these servers.

        Args:
            two_databases: keep warm tables, ledger and catalog in a database of their own.
        """
        values: dict[str, Any] = {name.lower(): value for name, value in self._values(two_databases).items()}
        return Settings(_env_file=None, **values)  # type: ignore[call-arg]

    def write_env(self, file: Path, more: Mapping[str, str] | None = None, given: Collection[str] = ()) -> None:
        """Write the settings (of the services of this object) as TIERING_* lines, readable by the owner only.

        Args:
            file: usually `.env`; its other lines stay.
            more: further variables to set.
            given: services that the user brings: their URLs are the user's to set, in the file or elsewhere.
        """
        ours = {f"TIERING_{name}": value for name, value in self._values(two_databases=False).items()} | dict(
            more or {}
        )
        ours = {name: value for name, value in ours.items() if not any(name in GIVEN_BY[g] for g in given)}
        is_changing = self.state.former_secret("backup") is not None
        kept = read_text(file).splitlines() if file.exists() else []
        is_set = any(line.partition("=")[0].strip() == BACKUP_KEY and line.partition("=")[2].strip() for line in kept)
        if is_set and not is_changing:
            # Somebody may have turned the key over: without the older ones behind it, older backups are lost.
            ours.pop(BACKUP_KEY, None)
        kept = [line for line in kept if line.partition("=")[0].strip() not in ours]
        lines = [*kept, *(env_line(name, value) for name, value in ours.items())]
        write_private(file, "\n".join(lines) + "\n")

    def _values(self, two_databases: bool) -> dict[str, str]:
        values: dict[str, str] = {}
        if "postgres" in self._services:
            values["HOT_PG_URL"] = self.postgres.url("trading")
            values["WARM_PG_URL"] = self.postgres.url("trading_warm" if two_databases else "trading")
        if "redis" in self._services:
            values["REDIS_URL"] = self.redis.url
        if "mongo" in self._services:
            values["HOT_MONGO_URL"] = self.mongo.url("trading")
            values["WARM_MONGO_URL"] = self.mongo.url("trading_warm" if two_databases else "trading")
        if "s3" in self._services:
            access_key, secret_key = self.s3.credentials
            values |= {"S3_URL": self.s3.url, "S3_ACCESS_KEY": access_key, "S3_SECRET_KEY": secret_key}
            values |= {"S3_REGION": REGION, "LAKE_BUCKET": BUCKETS[0], "BACKUP_BUCKET": BUCKETS[1]}
        values["BACKUP_KEY"] = self.state.key("backup")
        return values

    def _open_directory(self) -> None:
        """Make the directories: private, but for root passable, since `nobody` keeps his database in it."""
        self.directory.mkdir(parents=True, exist_ok=True)
        if self.directory.stat().st_uid == os.geteuid():
            self.directory.chmod(0o711 if os.geteuid() == 0 else 0o700)
            for name in PRIVATE:
                (self.directory / name).mkdir(exist_ok=True)
                (self.directory / name).chmod(0o700)

    def _choose(self, service: str, may_download: bool) -> Program:
        is_region = self.directory.parent.name == REGIONS
        home = State(self.directory.parents[1]) if is_region else None
        return choose_program(self.state, service, self._report, may_download=may_download, home=home)

    def _is_recorded(self, service: str) -> bool:
        """Return whether the service's directory belongs to the recorded program."""
        return self.state.program(service) is not None and not (service == "mongo" and is_unfinished(self.state))

    def _switch_program(self, service: str, program: Program) -> None:
        """Stop all servers of a service before recording its program: nodes of two versions must not mix."""
        processes = self._find(service) | (self._find("replica") if service == "postgres" else {})
        self._stop({name: process for name, process in processes.items() if is_running(process)})
        self.state.record_program(service, program)
        if service == "mongo":
            migrate(self.state, partial(self._report, service))

    def _start(self, service: Service, tell_clients: Callable[[], None] = lambda: None) -> None:
        began = time.monotonic()
        if service.name in EXECUTABLES and not self._is_recorded(service.name):  # started without `up`
            self._switch_program(service.name, self._choose(service.name, may_download=False))
        is_changing = self.state.former_secret(service.name) is not None
        if is_changing and service is self.s3:  # it reads its keys when it starts
            self._stop(self._find(service.name))
            tell_clients()
        missing = [cmd for cmd in service.commands() if not is_running(self.state.process(cmd.name))]
        if missing:
            self._report(service.name, "starting")
            if len(missing) == len(service.commands()):
                self.state.drop_ports(*(name for name in service.port_names if not is_port_free(self.state.port(name))))
            service.prepare()
            names = {command.name for command in missing}
            self._spawn(command for command in service.commands() if command.name in names)
        self._wait_ready(service)
        if is_changing:
            service.adopt(tell_clients)
            self.state.forget_former(service.name)
        service.settle()
        self._report(service.name, f"up in {time.monotonic() - began:.1f} s" if missing else "already up")

    def _start_replicas(self) -> None:
        """Start the replicas of PostgreSQL that there are to be, and clear away what is left of others."""
        if "postgres" not in self._services:
            return
        unwanted = self.replicas.unwanted()
        if unwanted:
            self.postgres.name_replicas(self.replicas.ports())  # nobody begins to read from one that ends
        for replica in unwanted:
            self._end_replica(replica)
        for replica in self.replicas.wanted():
            if replica.is_lost():
                self._end_replica(replica)
            if found := replica.find_process():
                self.state.record_process(replica.name, found)
            self._start(replica)
        self.postgres.name_replicas(self.replicas.ports())

    def _end_replica(self, replica: Replica) -> None:
        if found := replica.find_process():
            self.state.record_process(replica.name, found)
        self._stop(self._find(replica.name))
        replica.clear()

    def _spawn(self, commands: Iterable[Command]) -> None:
        for command in commands:
            if command.log.exists():
                command.log.replace(command.log.with_suffix(".previous.log"))
            spawn(command, partial(self.state.record_process, command.name))

    def _wait_ready(self, service: Service) -> None:
        """Probe until the service serves; a process that ends meanwhile is an error, told with its log."""
        names = [command.name for command in service.commands()]
        progress = Progress(lambda: [process.pid for process in map(self.state.process, names) if process])
        while not service.is_ready():
            cause = progress.stalled()
            for command in service.commands():
                if not is_running(self.state.process(command.name)):
                    if isinstance(service, Postgres) and service.blames_leftovers() and not cause:
                        self._spawn([command])
                        continue
                    raise StackError("start", command.name, f"it ended. Its log says:\n{read_log_tail(command.log)}")
            if cause:
                tail = read_log_tail(service.commands()[0].log)
                raise StackError("start", service.name, f"{cause}. Its log says:\n{tail}")
            progress.pause()

    def _find(self, service: str) -> dict[str, Process]:
        recorded = self.state.processes()
        return {name: process for name, process in recorded.items() if name == service or name.split("-")[0] == service}

    def _stop(self, processes: dict[str, Process]) -> None:
        """Stop processes side by side, each with the signal that its program takes for a fast orderly end."""

        def end(name: str, process: Process) -> None:
            # PostgreSQL takes SIGTERM as "wait for every client to leave", SIGINT as "orderly, now".
            how = signal.SIGINT if name.split("-")[0] in ("postgres", "replica") else signal.SIGTERM
            self._report(name, "stopping")
            stop(process, how, STOP_SECONDS_MAX)
            self.state.record_process(name, None)
            self._report(name, "stopped")

        with ThreadPoolExecutor(max(1, len(processes))) as pool:
            for ended in [pool.submit(end, name, process) for name, process in processes.items()]:
                ended.result()
