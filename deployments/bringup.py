"""Bring servers, Prefect server, deployments and worker up, or down: what `tiering up` and `down` do."""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import shutil
import signal
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import certifi

from deployments.pause import lift
from tiering import launch
from tiering.backup.migration import back_up_migrated
from tiering.embedded import SERVICES, Stack, find_given_services
from tiering.embedded.ports import keep_port
from tiering.embedded.processes import (
    Command,
    find_descendants,
    inherited_environment,
    is_listening,
    is_running,
    run_tool,
    spawn,
    stop,
    wait_ready,
)
from tiering.embedded.state import write_private

PROJECT = Path(launch.PROJECT)
"""What comes along: prefect.yaml, policies, automations."""
SERVER, WORKER = "prefect-server", "prefect-worker"
RESIDENT, MONITOR = "resident", "monitor"
# What flow runs have too (prefect.yaml) and what imported modules read once.
OF_RUNS = {"PREFECT_LOGGING_EXTRA_LOGGERS": "tiering", "ARROW_DEFAULT_MEMORY_POOL": "system"}
# Services of the resident process → the servers that they work on. Where one of these is the user's own, it is his to
# run: it keeps a replication slot there, writes tables, and would put backups of our empty servers beside his.
GUARDS = {
    "postgresql-log": {"postgres", "s3"},
    "mongodb-log": {"mongo", "s3"},
    "heartbeat": set(SERVICES),
    "log-gaps": set(),
    "monitor": set(),
    "mirror": set(),  # it waits until the policy file names regions
}
LEFT_TO_USERS = {
    "postgresql-log": "stream postgresql",
    "mongodb-log": "stream mongodb",
    "heartbeat": "heartbeat",
}
SECRETS = {
    "postgres": ("TIERING_HOT_PG_URL", "TIERING_WARM_PG_URL"),
    "redis": ("TIERING_REDIS_URL",),
    "mongo": ("TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL"),
    "s3": ("TIERING_S3_SECRET_KEY",),
    "backup": ("TIERING_BACKUP_KEY",),
    "prefect": ("PREFECT_API_AUTH_STRING",),
}
"""What can be changed → the variables in which programs find it."""

OF_SERVER = ("prefect", "postgres.prefect")
"""What Prefect's server reads when it starts: its login, and the password of its database."""

# Before there was a resident process, guards had their own.
STOPPED_FIRST = (WORKER, RESIDENT, *GUARDS, SERVER)
UI_PORT, MONITOR_PORT = 4200, 9464
HOST = "127.0.0.1"
STOP_SECONDS_MAX = 15.0

# Nothing calls out: neither the server's telemetry nor the client's, nor the UI's advertisements.
QUIET = {
    "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
    "DO_NOT_TRACK": "1",
    "PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT": "false",
    "GX_ANALYTICS_ENABLED": "false",
}
# Measured on two cores: the server then drains the events of 1000 tasks in 3–6 s instead of 18–24 s.
SERVER_TUNING = {
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_READ_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_FLUSH_INTERVAL": "1",
    "PREFECT_SERVER_SERVICES_EVENT_PERSISTER_BATCH_SIZE": "200",
    "PREFECT_SERVER_SERVICES_EVENT_PERSISTER_READ_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TRIGGERS_READ_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_DB_VACUUM_ENABLED": "events,flow_runs",
    # A busy machine's database takes longer than the 5 and 10 seconds after which its clients are told of a failure.
    "PREFECT_SERVER_DATABASE_CONNECTION_TIMEOUT": "30",
    "PREFECT_SERVER_DATABASE_TIMEOUT": "60",
    # It lists all time zones for every schedule it reads: from a package at once, from the system's files in 7 ms.
    "PYTHONTZPATH": "",
}
# What `prefect …` typed by hand needs too; it stands in .env, which Prefect reads.
CLIENT_TUNING = {
    "PREFECT_WORKER_QUERY_SECONDS": "1",
    "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30",
    # Each client asks for a token first, which this server does not have: its login does what that is for.
    "PREFECT_CLIENT_CSRF_SUPPORT_ENABLED": "false",
}


@dataclass(frozen=True)
class Timings:
    """How long the parts of a bring-up took, in seconds."""

    stack_s: float
    server_s: float
    deploy_s: float
    worker_s: float


Report = Callable[[str, str], None]


def up(stack_dir: Path, project: Path, report: Report = lambda name, news: None, *, guarded: bool = True) -> Timings:
    """Start what is not running, deploy, and write `.env` in the project.

    Flows run from `project`, the directory with prefect.yaml. `guarded`: archive the logs of what runs here, and let
    the heartbeat beat.

    Raises:
        StackError: something did not come up; the end of its log is in the message.
    """
    marks = [time.monotonic()]
    # Prefect's database is the stack's PostgreSQL even when the data lives in the user's own.
    given = find_given_services()
    services = [name for name in SERVICES if name == "postgres" or name not in given]
    stack = Stack(stack_dir, services=services, report=report)
    if stack.changed_programs():  # their clients may be of the previous release, too
        for name in STOPPED_FIRST:
            _end(stack, name, report)
    if stack.regions():
        from tiering.regions.embedded import require_primary

        require_primary(stack, project / ".env", report)
    stack.up(partial(stack.write_env, project / ".env", given=given))
    marks.append(time.monotonic())
    _start_server(stack, report)
    stack.write_env(project / ".env", more=client_environment(stack), given=given)
    back_up_migrated(stack, project / ".env", report)
    marks.append(time.monotonic())
    guards = [name for name, servers in GUARDS.items() if guarded and not servers & set(given)]
    _start_resident(stack, project, guards, report)  # it imports while the rest is applied
    _apply(stack, project, report)
    marks.append(time.monotonic())
    _start_worker(stack, project, report, has_monitor="monitor" in guards)
    lift(client_environment(stack))
    marks.append(time.monotonic())
    return Timings(*(round(end - begin, 1) for begin, end in zip(marks, marks[1:], strict=False)))


def down(stack_dir: Path, report: Report = lambda name, news: None) -> None:
    """Stop worker (with the flow runs in its care), resident process, server and databases. Data stays."""
    stack = Stack(stack_dir, report=report)
    for name in STOPPED_FIRST:
        _end(stack, name, report)
    stack.down()


def undo(stack_dir: Path, report: Report) -> None:
    """Stop what this process started, as `down` does; what was up before, or belongs to another `up`, stays."""
    stack = Stack(stack_dir, report=report)
    for name in STOPPED_FIRST:
        if name in stack.started_here():
            _end(stack, name, report)
    stack.undo()


def has_old_login(stack: Stack) -> bool:
    """Say whether Prefect's server was started with a login, or a password for its database, that was changed since."""
    return any(stack.state.former_secret(name) is not None for name in OF_SERVER)


def client_environment(stack: Stack) -> dict[str, str]:
    """Build the variables that any Prefect client of this stack needs, login included."""
    return {
        "PREFECT_API_URL": f"http://{HOST}:{_server_port(stack)}/api",
        "PREFECT_API_AUTH_STRING": _login(stack),
        "PREFECT_HOME": str(stack.directory / "prefect"),
        **QUIET,
        **CLIENT_TUNING,
        **trust_little(stack.directory / "prefect"),
    }


def _login(stack: Stack) -> str:
    """Name what Prefect's API and UI ask for: whoever gets in can run commands as this user."""
    return f"prefect:{stack.state.secret('prefect')}"


def trust_little(directory: Path) -> dict[str, str]:
    """Spare Prefect's clients of a server on loopback all certificate authorities but one.

    Why: each client reads them all, 25 ms for a hundred and fifty, though its server speaks plain HTTP; a flow run
    makes twenty clients, and `prefect deploy --all` four for every deployment.
    """
    authority = directory / "authority.pem"
    if not authority.exists():
        end = "-----END CERTIFICATE-----\n"
        directory.mkdir(parents=True, exist_ok=True)
        write_private(authority, Path(certifi.where()).read_text(encoding="utf-8").partition(end)[0] + end)
    return {"PREFECT_API_SSL_CERT_FILE": str(authority)}


def _child_environment(stack: Stack) -> dict[str, str]:
    """Build the environment of what we start: the user's, Prefect's settings, our programs first."""
    environment = inherited_environment() | client_environment(stack)
    programs = [str(Path(sys.executable).parent), environment.get("PATH", os.defpath)]
    return environment | {"PATH": os.pathsep.join(programs)}


def _server_port(stack: Stack) -> int:
    return stack.state.port(SERVER, preferred=UI_PORT)


def _monitor_port(stack: Stack, *, is_new: bool = False) -> int:
    if is_new and not keep_port(stack.state.port(MONITOR, preferred=MONITOR_PORT)):
        stack.state.drop_ports(MONITOR)  # another program has taken it
    return stack.state.port(MONITOR, preferred=MONITOR_PORT)


def _start_server(stack: Stack, report: Report) -> None:
    if has_old_login(stack):
        for name in (WORKER, RESIDENT, SERVER):
            _end(stack, name, report)
    was_up = is_running(stack.state.process(SERVER))
    if not was_up:
        wanted = stack.state.known_port(SERVER) or UI_PORT
        if not keep_port(_server_port(stack)):
            stack.state.drop_ports(SERVER)
        if (port := _server_port(stack)) != wanted:
            report(SERVER, f"another program has port {wanted}: taking {port}, which .env names for `prefect`")
        _end_leftovers(stack)
        url = stack.postgres.prefect_url().replace("postgresql://", "postgresql+asyncpg://", 1)
        # Its UI, which it else writes into its installation: that may be read-only, and is not ours to change.
        ui = stack.directory / "prefect" / "ui"
        environment = {
            "PREFECT_SERVER_DATABASE_CONNECTION_URL": url,
            "PREFECT_UI_STATIC_DIRECTORY": str(ui),
            "PREFECT_SERVER_API_AUTH_STRING": _login(stack),
            # Its own UI under both names of this machine; no other page that a browser has open.
            "PREFECT_SERVER_API_CORS_ALLOWED_ORIGINS": f"http://{HOST}:{port},http://localhost:{port}",
        }
        arguments = ["server", "start", "--host", HOST, "--port", str(port)]
        report(SERVER, "starting")
        _spawn(stack, SERVER, ["prefect", *arguments], stack.directory, environment | SERVER_TUNING)
    _wait_healthy(stack)
    stack.state.forget_former(*OF_SERVER)
    report(SERVER, f"{'already up' if was_up else 'up'}, UI on http://{HOST}:{_server_port(stack)}")


def _apply(stack: Stack, project: Path, report: Report) -> None:
    """Create pool, deployments, automations and limits, in a process that has this stack's Prefect settings."""
    report("deployments", "applying")
    mine = not is_running(stack.state.process(WORKER))
    arguments = [str(project), *(["--reconcile"] if mine else [])]
    environment = _child_environment(stack)
    log = stack.directory / "logs" / "deployments.log"
    command = launch.command_of("deployments.apply", *arguments)
    told = run_tool(Command("deployments", command, log, environment, project))
    report("deployments", told.strip().splitlines()[-1])


def _start_worker(stack: Stack, project: Path, report: Report, *, has_monitor: bool) -> None:
    if is_running(stack.state.process(WORKER)):
        report(WORKER, "already up")
        return
    report(WORKER, "starting")
    options = ["--pool", "local", "--type", "process", "--limit", str(os.cpu_count() or 1)]
    of_monitor = {"TIERING_MONITOR_URL": monitor_url(stack.directory), "TIERING_MONITOR_LOGIN": _login(stack)}
    _spawn(
        stack, WORKER, ["deployments.engine", "worker", "start", *options], project, of_monitor if has_monitor else {}
    )
    report(WORKER, "up")


def _start_resident(stack: Stack, project: Path, services: Collection[str], report: Report) -> None:
    """Start the process that flow runs are forks of, with the services that guard what runs here."""
    for name, command in LEFT_TO_USERS.items():
        if services and name not in services:
            report(name, f"left to you, as a server is yours: `tiering {command}`")
    if is_running(stack.state.process(RESIDENT)):
        report(RESIDENT, "already up")
        return
    home, logs = stack.directory / "prefect", stack.directory / "logs"
    arguments = ["deployments.resident", *services, "--home", str(home), "--logs", str(logs)]
    environment = {
        **OF_RUNS,
        "MALLOC_ARENA_MAX": "2",  # its threads are many and idle: more heaps for them would only hold memory
        "TIERING_MONITOR_LISTEN": f"{HOST}:{_monitor_port(stack, is_new=True)}",
        "TIERING_MONITOR_LOGIN": _login(stack),
        "TIERING_MONITOR_FILE": str(stack.directory / "monitor.npz"),
    }
    _spawn(stack, RESIDENT, arguments, project, environment)
    report(RESIDENT, f"up, with {', '.join(services) or 'no services'}")


def _spawn(stack: Stack, name: str, module: list[str], directory: Path, environment: dict[str, str]) -> None:
    # Popen in a session of its own, never `sh &`: under that SIGINT is ignored and Prefect then swallows SIGTERM.
    log = stack.directory / "logs" / f"{name}.log"
    everything = _child_environment(stack) | environment
    process = spawn(Command(name, launch.command_of(*module), log, everything, directory))
    stack.state.record_process(name, process)


def _wait_healthy(stack: Stack) -> None:
    server, port = stack.state.process(SERVER), _server_port(stack)
    assert server is not None

    def is_healthy() -> bool:
        url = f"http://{HOST}:{port}/api/health"
        with contextlib.suppress(urllib.error.URLError, OSError), urllib.request.urlopen(url, timeout=10) as answer:
            # The port was free when we chose it; a stranger who took it since would answer just as well.
            return bool(answer.status == 200) and is_listening(server, port)
        return False

    wait_ready(SERVER, server, stack.directory / "logs" / f"{SERVER}.log", is_healthy)


def _end_leftovers(stack: Stack) -> None:
    """Stop a worker that outlived its server: it would go on with runs that the new server calls crashed."""
    _end(stack, WORKER, lambda name, news: None)


def _end(stack: Stack, name: str, report: Report) -> None:
    process = stack.state.process(name)
    if process is None:
        return
    if is_running(process):
        report(name, "stopping")
        children = find_descendants(process.pid)
        stop(process, signal.SIGTERM, STOP_SECONDS_MAX)
        for child in children:
            stop(child, signal.SIGTERM, 2.0)
    stack.state.record_process(name, None)
    report(name, "stopped")


def ui_url(stack_dir: Path) -> str:
    """Name the address of Prefect's UI."""
    return f"http://{HOST}:{_server_port(Stack(stack_dir))}"


def monitor_url(stack_dir: Path) -> str:
    """Name the address of the page that shows how everything is."""
    return f"http://{HOST}:{_monitor_port(Stack(stack_dir))}"


def next_steps(stack_dir: Path, stop: str) -> str:
    """List the addresses and the next commands; `stop` is the command that stops everything."""
    programs = Path(sys.executable).parent
    is_active = Path(shutil.which("tiering") or "") == programs / "tiering"
    activate = "" if is_active else f". {shlex.quote(os.path.relpath(programs / 'activate'))} && "
    return f"""\
Prefect UI: {ui_url(stack_dir)}
Monitor:    {monitor_url(stack_dir)}
Login:      PREFECT_API_AUTH_STRING in .env, for both
Next:       {activate}tiering install && tiering seed
            prefect deployment run 'hot-to-warm/market-data' --watch
Stop:       {stop} (keeps the data)"""


def _hand_over() -> None:
    """Do as `python -m deployments.bringup` did when it was the only way: in the project, wherever one is."""
    from tiering.cli.main import main

    parser = argparse.ArgumentParser(
        prog="python -m deployments.bringup",
        description="`tiering up`, `tiering down` and `tiering status`, in the project's directory.",
    )
    parser.add_argument("verb", choices=["up", "down", "status"])
    parser.add_argument("--dir", type=Path, help="where the servers keep everything")
    options = parser.parse_args()
    directory = options.dir.absolute() if options.dir else Path(".stack")
    if not launch.IS_INSTALLED:
        os.chdir(PROJECT)
    main([options.verb, "--dir", str(directory)])


if __name__ == "__main__":
    _hand_over()
