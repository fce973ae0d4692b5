"""Start, stop, kill and restart the embedded PostgreSQL, Redis, MongoDB and S3 servers (the "stack").

Services are started in parallel, and servers that are already running are reused.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from tiering.embedded.env_file import find_redirected_urls, save_copy, update_env
from tiering.embedded.errors import StackError, start_failure
from tiering.embedded.external_services import PORT_NAMES, URL_VARIABLES
from tiering.embedded.install import check_cpu
from tiering.embedded.mongo import EmbeddedMongo
from tiering.embedded.ports import is_port_free, is_port_open
from tiering.embedded.postgres import EmbeddedPostgres
from tiering.embedded.processes import (
    ProcessIdentity,
    ServerCommand,
    find_descendants,
    is_running,
    send_signal,
    spawn,
    stop_process,
    wait_for_exit,
    wait_ready,
)
from tiering.embedded.programs import EXECUTABLES, choose_program
from tiering.embedded.progress import WaitProgress, list_replayed_segments
from tiering.embedded.redis_cluster import RedisCluster
from tiering.embedded.replicas import ReadReplica, ReadReplicas
from tiering.embedded.s3 import BUCKETS, REGION, EmbeddedS3
from tiering.embedded.service import EmbeddedService
from tiering.embedded.state import ProgramOrigin, ServerProgram, StackState
from tiering.settings import Settings
from tiering.upgrade.stack.secantusdb import check_migration, is_unfinished, migrate

STOP_SECONDS_MAX = 20.0
SUPERVISOR_SECONDS_MAX = 150.0
SERVICES = ("postgres", "redis", "mongo", "s3")
REGIONS = "regions"
"""The name of the subdirectory that contains the embedded servers of the other regions."""
# Their files can be read without any password. PostgreSQL restricts its own directory.
PRIVATE_DIRECTORIES = ("logs", "redis", "mongo", "s3", "prefect")
_S3_VARIABLE = re.compile(r"TIERING_(S3_\w+|LAKE_BUCKET|BACKUP_BUCKET)")
Report = Callable[[str, str], None]


def ignore_report(service: str, message: str) -> None:
    """Discard a progress message."""


class Stack:
    """Tiering's embedded PostgreSQL, Redis, MongoDB and S3 servers, which keep all their state in one directory.

    Used as a context manager, this object starts and stops the servers.

    Args:
        directory: holds ports, passwords, data and logs. It is created if missing, and `down` keeps it.
        services: which of SERVICES to run; default: all.
        report: receives (service, message) for each step, from several threads.
        may_download: whether `up` may install the server programs if they are missing.
        unused: services that are neither run nor downloaded (required_servers.py). The default is the choice made at
            the last `up`.
    """

    def __init__(
        self,
        directory: Path,
        services: Collection[str] = SERVICES,
        report: Report = ignore_report,
        *,
        may_download: bool = True,
        unused: Collection[str] | None = None,
    ) -> None:
        if unknown := set(services) - set(SERVICES):
            raise StackError(
                "start",
                ", ".join(sorted(unknown)),
                "the embedded stack has no such service",
                f"Choose from: {', '.join(SERVICES)}.",
            )
        self.directory = directory.resolve()
        self._create_directories()
        self.state = StackState(self.directory)
        self._report = report
        self._may_download = may_download
        self.postgres = EmbeddedPostgres(self.state)
        self.replicas = ReadReplicas(self.state, self.postgres)
        self.s3 = EmbeddedS3(self.state)
        self.redis = RedisCluster(self.state)
        self.mongo = EmbeddedMongo(self.state)
        all_services: tuple[EmbeddedService, ...] = (self.postgres, self.redis, self.mongo, self.s3)
        self.unused = self.state.unused_services() if unused is None else frozenset(unused)
        self._services = {
            service.name: service for service in all_services if service.name in set(services) - self.unused
        }

    def __enter__(self) -> Stack:
        try:
            self.up()
        except BaseException:  # __exit__ will not be called
            self.down()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.down()

    def up(self, tell_clients: Callable[[], None] = lambda: None) -> None:
        """Start the servers that are not running, and clean up after a crash.

        Missing programs are installed first. A running server is restarted only if its program has changed. On failure
        or interruption, the servers that this process has started are stopped again.

        Args:
            tell_clients: a callback that writes the passwords to where clients read them. It is called to finish an
                interrupted password change.

        Raises:
            StackError: a server did not start; the message includes the end of its log.
        """
        with self._undone_on_error(), self.state.hold_lock(), ThreadPoolExecutor(len(SERVICES) + 1) as pool:
            self.prepare_programs()
            for future in [
                pool.submit(self._start_service, service, tell_clients) for service in self._services.values()
            ]:
                future.result()
            self._start_replicas()

    def prepare_programs(self) -> None:
        """Install any missing server programs, and record which program each service uses.

        Raises StackError if a program is unavailable, or cannot open the existing data.
        """
        # MongoDB first: if its migration fails, no new program has written to any directory.
        for name, program in sorted(self.changed_programs().items(), key=lambda item: item[0] != "mongo"):
            self._switch_program(name, program)
        self.state.record_unused(self.unused)

    def changed_programs(self) -> dict[str, ServerProgram]:
        """Install missing server programs, and return the new program of each service whose program will change.

        Raises:
            StackError: a program is unavailable, or cannot open its data. Nothing in the stack has been changed.
        """
        programs = {
            name: self._choose_program(name, self._may_download) for name in self._services if name in EXECUTABLES
        }
        if "mongo" in programs and programs["mongo"].origin is ProgramOrigin.CONDA:
            check_cpu()
        if "mongo" in programs:
            check_migration(self.state)
        return {
            name: program
            for name, program in programs.items()
            if program != self.state.program(name) or not self._is_recorded(name)
        }

    def down(self) -> None:
        """Stop all embedded servers in this directory, including those of other regions and those not listed in
        `services`.
        """
        self.stop_supervisor()
        for region in self.regions():
            region.down()
        with self.state.hold_lock():
            self._stop_processes(self.state.processes())

    def stop_supervisor(self) -> None:
        """Terminate `tiering up --foreground`, which would otherwise restart stopped servers.

        That process stops the stack before it exits.
        """
        if (supervisor := self.state.supervisor()) and supervisor.pid != os.getpid():
            self._report("supervisor", "stopping")
            stop_process(supervisor, signal.SIGTERM, SUPERVISOR_SECONDS_MAX)

    def regions(self) -> list[Stack]:
        """Return the embedded servers of each other region that has ever been started, so that they can be inspected or
        stopped.
        """
        state_files = sorted((self.directory / REGIONS).glob("*/stack.json"))
        return [Stack(file.parent, (), self._report) for file in state_files]

    def undo(self) -> None:
        """Stop only the servers that the current process has started."""
        if self.started_here():
            with self.state.hold_lock():
                self._stop_processes(self.started_here())

    def started_here(self) -> dict[str, ProcessIdentity]:
        """Return the recorded processes that are live descendants of the current process."""
        descendants = set(find_descendants(os.getpid()))
        return {name: process for name, process in self.state.processes().items() if process in descendants}

    def status(self) -> dict[str, ProcessIdentity | None]:
        """Return the process of each server, or None for a server that should be running and is not."""
        processes = self.state.processes()
        statuses = {name: process if is_running(process) else None for name, process in processes.items()}
        return dict.fromkeys(self.servers()) | dict(sorted(statuses.items()))

    def port(self, server: str) -> int | None:
        """Return the port of the named server, or None if it has no port, like the Prefect worker."""
        return self.state.known_port({"s3": "s3.s3"}.get(server, server))

    def pids(self, service: str) -> list[int]:
        """Return the pids of the live processes of a service, or of one of its servers."""
        return [process.pid for process in self._find_processes(service).values() if is_running(process)]

    def kill(self, service: str) -> None:
        """Simulate a crash: SIGKILL a service, or one of its servers ("redis-2"), and all its descendants."""
        for name, process in self._find_processes(service).items():
            send_signal(process, signal.SIGSTOP)  # otherwise a child that it forks meanwhile would survive
            victims = [process, *find_descendants(process.pid)]
            for victim in victims:
                send_signal(victim, signal.SIGKILL)
            for victim in victims:
                wait_for_exit(victim, STOP_SECONDS_MAX)
            self.state.record_process(name, None)

    def stop(self, service: str) -> None:
        """Shut down a service, or one of its servers, cleanly."""
        self._stop_processes(self._find_processes(service))

    def servers(self) -> list[str]:
        """Return the names of the servers of this object's services, whether or not they are running."""
        replicas = self.replicas.list_configured() if "postgres" in self._services else []
        return sorted(
            command.name for service in (*self._services.values(), *replicas) for command in service.commands()
        )

    def pause(self, servers: Collection[str]) -> None:
        """Shut down servers cleanly. The autoscaler leaves them down; `resume` and `up` start them again."""
        with self.state.hold_lock():
            for name in servers:
                self.state.record_paused(name, True)
            self._stop_processes({name: process for name, process in self.state.processes().items() if name in servers})
            if "postgres" in servers:  # after a crash, the file would make `recover` refuse the directory
                self.postgres.clear_stale_lock()

    def resume(self, servers: Collection[str]) -> None:
        """Start servers of one service that are not running, and leave all others as they are.

        Raises:
            StackError: a server did not start; the message includes the end of its log.
        """
        with self.state.hold_lock():
            replicas = (
                {standby.name: standby for standby in self.replicas.list_configured()}
                if "postgres" in self._services
                else {}
            )
            stopped_names = {
                name for name in self.servers() if name not in servers and not is_running(self.state.process(name))
            }
            for service in (*self._services.values(), *replicas.values()):
                commands = [command for command in service.commands() if command.name in servers]
                if commands and not any(command.name in stopped_names for command in service.commands()):
                    self._start_service(service)
                elif commands:  # the cluster cannot become healthy while another of its nodes is down
                    service.prepare()
                    for command in commands:
                        self._start_node(command)
            if replicas and is_running(self.state.process("postgres")):
                for replica in replicas.values():
                    if replica.name not in stopped_names:
                        replica.provision()
                self.postgres.publish_replicas(self.replicas.ports())

    def restart(self, service: str) -> None:
        """Start a stopped or killed service; a running one is shut down cleanly first."""
        with self.state.hold_lock():
            self._stop_processes(self._find_processes(service))
            if (name := service.split("-")[0]) in self._services:
                self._start_service(self._services[name])
            if name in ("postgres", "replica"):
                self._start_replicas()

    def add_redis(self, pairs: int = 1) -> None:
        """Add master-replica pairs without slots to the Redis Cluster. If this is interrupted, `up` completes it."""
        with self.state.hold_lock():
            self.redis.set_pairs(self.redis.pairs + pairs)
            self._start_service(self.redis)

    def remove_redis(self, pairs: int = 1) -> None:
        """Remove the most recently added master-replica pairs, which must no longer own slots."""
        with self.state.hold_lock():
            self.redis.wait_drained(pairs)
            for node in reversed(self.redis.newest_nodes(pairs)):
                self.kill(node)
            self.redis.set_pairs(self.redis.pairs - pairs)
            self.redis.provision()

    def set_replicas(self, count: int) -> None:
        """Set the number of replicas of the running PostgreSQL. If this is interrupted, `up` completes it.

        Raises:
            StackError: a replica did not start. The previous number is restored.
        """
        with self.state.hold_lock():
            old_count = self.replicas.count
            self.replicas.set_count(count)
            try:
                self._start_replicas()
            except StackError, OSError:
                self.replicas.set_count(min(old_count, count))
                with contextlib.suppress(StackError, OSError):  # report the first error
                    self._start_replicas()
                raise

    def change_secret(self, service: str, tell_clients: Callable[[], None]) -> None:
        """Rotate the password of a running service. After an interruption, another call resumes the rotation.

        Args:
            service: one of SERVICES.
            tell_clients: writes the new password to where clients read it; called just before the old one is refused.
        """
        self.state.change_secret(service)
        with self.state.hold_lock():
            self._start_service(self._services[service], tell_clients)
            if service == "postgres":
                self._start_replicas()

    def settings(self, two_databases: bool = False) -> Settings:
        """Return Tiering settings that point to these embedded servers.

        Args:
            two_databases: Whether to keep the warm tier and Tiering's metadata in a database separate from the hot
                tier.
        """
        values: dict[str, Any] = {name.lower(): value for name, value in self._setting_values(two_databases).items()}
        values |= {"backup_dir": None, "backup_s3_url": None}  # the environment may name another system's backups
        if "s3" in self._services:
            values["lake"] = ""
        return Settings(_env_file=None, **values)  # type: ignore[call-arg]

    def variables(self) -> dict[str, str]:
        """Return the addresses and passwords of these servers as TIERING_* environment variables."""
        return {f"TIERING_{name}": value for name, value in self._setting_values(two_databases=False).items()}

    def write_env(self, file: Path, more: Mapping[str, str] | None = None, given: Collection[str] = ()) -> None:
        """Write the settings of the servers that this object runs to a file that only its owner can read.

        The settings are written as TIERING_* lines.

        Args:
            file: the file to update, usually `.env`. Its other lines are kept.
            more: additional variables to write.
            given: the services for which the user provides their own server. Their URLs are not written.
        """
        variables = self.variables() | dict(more or {})
        for service in given:
            for name in URL_VARIABLES[service]:
                variables.pop(name, None)
        if "s3" in given:  # the keys and buckets belong to the user's URL
            variables = {name: value for name, value in variables.items() if not _S3_VARIABLE.fullmatch(name)}
        if names := find_redirected_urls(file, variables, chain(*URL_VARIABLES.values())):
            copy = save_copy(file, self.directory)
            self._report(file.name, f"replaced the address in {', '.join(names)}; the former file is {copy}")
        stale_ports = {
            name: self.state.known_port(PORT_NAMES.get(service, service))
            for service in self.unused
            for name in URL_VARIABLES[service]
        }
        update_env(file, variables, stale_ports, is_key_changing=self.state.former_secret("backup") is not None)

    def _setting_values(self, two_databases: bool) -> dict[str, str]:
        values: dict[str, str] = {}
        name = self.state.name
        warm = "trading_warm" if two_databases else "trading"
        if "postgres" in self._services:
            values["HOT_PG_URL"] = self.postgres.url(name("hot_pg", "trading"))
            values["WARM_PG_URL"] = self.postgres.url(name("warm_pg", warm))
        if "redis" in self._services:
            values["REDIS_URL"] = self.redis.url
        if "mongo" in self._services:
            values["HOT_MONGO_URL"] = self.mongo.url(name("hot_mongo", "trading"))
            values["WARM_MONGO_URL"] = self.mongo.url(name("warm_mongo", warm))
        if "s3" in self._services:
            access_key, secret_key = self.s3.credentials
            values |= {"S3_URL": self.s3.url, "S3_ACCESS_KEY": access_key, "S3_SECRET_KEY": secret_key}
            values |= {"S3_REGION": REGION, "LAKE_BUCKET": name("lake_bucket", BUCKETS[0]), "BACKUP_BUCKET": BUCKETS[1]}
        values["BACKUP_KEY"] = self.state.key("backup")
        return values

    @contextlib.contextmanager
    def _undone_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            with contextlib.suppress(StackError, OSError, ValueError):  # e.g. a full disk: report the first error
                self.undo()
            raise

    def _create_directories(self) -> None:
        """Create the servers' private directories. If run as root, allow others to traverse them, as PostgreSQL runs as
        `nobody`.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        if self.directory.stat().st_uid == os.geteuid():
            self.directory.chmod(0o711 if os.geteuid() == 0 else 0o700)
            for name in PRIVATE_DIRECTORIES:
                (self.directory / name).mkdir(exist_ok=True)
                (self.directory / name).chmod(0o700)

    def _choose_program(self, service: str, may_download: bool) -> ServerProgram:
        is_region = self.directory.parent.name == REGIONS
        primary_state = StackState(self.directory.parents[1]) if is_region else None
        unused = self.unused
        return choose_program(
            self.state, service, self._report, may_download=may_download, primary_state=primary_state, unused=unused
        )

    def _is_recorded(self, service: str) -> bool:
        """Return whether a program is recorded for the service, and no MongoDB data migration is pending."""
        return self.state.program(service) is not None and not (service == "mongo" and is_unfinished(self.state))

    def _switch_program(self, service: str, program: ServerProgram) -> None:
        """Stop all servers of a service, and then record the new program that will run them.

        Stopping first ensures that nodes of two different versions never run together.
        """
        processes = self._find_processes(service) | (self._find_processes("replica") if service == "postgres" else {})
        self._stop_processes({name: process for name, process in processes.items() if is_running(process)})
        self.state.record_program(service, program)
        if service == "mongo":
            migrate(self.state, partial(self._report, service))

    def _start_service(self, service: EmbeddedService, notify_clients: Callable[[], None] = lambda: None) -> None:
        started_at = time.monotonic()
        if service.name in EXECUTABLES and not self._is_recorded(service.name):  # started without `up`
            self._switch_program(service.name, self._choose_program(service.name, may_download=False))
        is_changing = self.state.former_secret(service.name) is not None
        if is_changing and service is self.s3:  # it reads its keys only at startup
            self._stop_processes(self._find_processes(service.name))
            notify_clients()
        to_start = [cmd for cmd in service.commands() if not is_running(self.state.process(cmd.name))]
        if to_start:
            self._report(service.name, "starting")
            if len(to_start) == len(service.commands()):
                self.state.drop_ports(*(name for name in service.port_names if not is_port_free(self.state.port(name))))
            service.prepare()
            names = {command.name for command in to_start}
            self._spawn(command for command in service.commands() if command.name in names)
        self._wait_ready(service)
        if is_changing:
            service.apply_password(notify_clients)
            self.state.forget_former_secrets(service.name)
        service.provision()
        self._report(service.name, f"up in {time.monotonic() - started_at:.1f} s" if to_start else "already up")

    def _start_node(self, command: ServerCommand) -> None:
        if not is_running(self.state.process(command.name)):
            self._spawn([command])
        if process := self.state.process(command.name):
            wait_ready(command.name, process, command.log, partial(is_port_open, self.state.port(command.name)))

    def _start_replicas(self) -> None:
        """Start the configured PostgreSQL replicas, and remove any others."""
        if "postgres" not in self._services:
            return
        surplus = self.replicas.list_surplus()
        if surplus:
            self.postgres.publish_replicas(self.replicas.ports())  # so that no new reads go to the unwanted ones
        for replica in surplus:
            self._remove_replica(replica)
        for replica in self.replicas.list_configured():
            if replica.is_lost():
                self._remove_replica(replica)
            if process := replica.find_process():
                self.state.record_process(replica.name, process)
            self._start_service(replica)
        self.postgres.publish_replicas(self.replicas.ports())

    def _remove_replica(self, replica: ReadReplica) -> None:
        if process := replica.find_process():
            self.state.record_process(replica.name, process)
        self._stop_processes(self._find_processes(replica.name))
        replica.clear()

    def _spawn(self, commands: Iterable[ServerCommand]) -> None:
        for command in commands:
            if command.log.exists():
                command.log.replace(command.log.with_suffix(".previous.log"))
            spawn(command, partial(self.state.record_process, command.name))
            self.state.record_paused(command.name, False)

    def _wait_ready(self, service: EmbeddedService) -> None:
        """Poll until the service is ready; raise with the end of the log if a process exits or stalls."""
        names = [command.name for command in service.commands()]
        pids = partial(self.state.pids, names)
        progress = WaitProgress(pids, lambda: list_replayed_segments(pids()))
        while not service.is_ready():
            cause = progress.stall_reason()
            for command in service.commands():
                if not is_running(self.state.process(command.name)):
                    if isinstance(service, EmbeddedPostgres) and service.found_old_shared_memory() and not cause:
                        self._spawn([command])
                        continue
                    raise start_failure(command.name, "the process exited", command.log)
            if cause:
                raise start_failure(service.name, cause, service.commands()[0].log)
            progress.pause()

    def _find_processes(self, service: str) -> dict[str, ProcessIdentity]:
        processes = self.state.processes()
        return {
            name: process for name, process in processes.items() if name == service or name.split("-")[0] == service
        }

    def _stop_processes(self, processes: dict[str, ProcessIdentity]) -> None:
        """Stop processes in parallel, each with its program's signal for a fast, clean shutdown."""

        def stop_server(name: str, process: ProcessIdentity) -> None:
            # To PostgreSQL, SIGINT means a fast shutdown; on SIGTERM it waits for all clients to disconnect.
            stop_signal = signal.SIGINT if name.split("-")[0] in ("postgres", "replica") else signal.SIGTERM
            self._report(name, "stopping")
            stop_process(process, stop_signal, STOP_SECONDS_MAX)
            self.state.record_process(name, None)
            self._report(name, "stopped")

        with ThreadPoolExecutor(max(1, len(processes))) as pool:
            for future in [pool.submit(stop_server, name, process) for name, process in processes.items()]:
                future.result()
