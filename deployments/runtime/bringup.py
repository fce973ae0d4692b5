"""Start and stop everything for `tiering up` and `tiering down`: the databases, the Prefect server and its workers."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
import urllib.request
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil

from deployments.external import (
    BACKUP_WORKER,
    UI_PATH,
    UI_URL,
    WorkerTarget,
    apply_options,
    find_external,
    remove_embedded_variables,
    without_embedded_variables,
    worker_name,
)
from deployments.external import SERVER as SERVER
from deployments.external import WORKER as WORKER
from deployments.ownership import DEFAULT_POOL, choose_pool, is_our_pool
from deployments.runtime import backup_queue, engine, monitor_settings
from deployments.runtime.detached_gateway import detach_gateway, replacing_detached_gateway, stop_detached_gateway
from deployments.runtime.monitor_settings import MONITOR as MONITOR
from deployments.runtime.monitor_settings import monitor_url as monitor_url
from deployments.runtime.monitor_settings import read_setting, unless_set
from deployments.runtime.pause import resume_pool
from deployments.runtime.prefect_settings import (
    CLIENT_TUNING,
    PLUGIN,
    QUERY_SECONDS,
    QUIET,
    SERVER_LOOPS,
    SERVER_TUNING,
    minimal_ca_bundle,
)
from deployments.runtime.service_status import read_statuses
from deployments.runtime.services import STANDBY_VARIABLE
from tiering import launch
from tiering.backup import sources_of
from tiering.config.prefect_api import URL, PrefectServer, ui_address
from tiering.config.proxies import exempt_own_servers
from tiering.embedded import (
    SERVICES,
    Report,
    ServerCommand,
    Stack,
    WaitProgress,
    configured_scratch_dir,
    find_descendants,
    find_given_services,
    find_unused_services,
    ignore_report,
    inherited_environment,
    is_listening,
    is_running,
    reclaim_port,
    remove_abandoned,
    require_restored,
    run_tool,
    spawn,
    stop_process,
    wait_ready,
)
from tiering.errors import PolicyError, SettingsError, TransientError
from tiering.model.backup import StoreName
from tiering.policy.backups import parse_strategy
from tiering.settings import configured_policies, load_prefect_server, load_settings, read_policies, read_variables
from tiering.upgrade.stack import leftovers
from tiering.upgrade.stack.first_backup import back_up_migrated

PROJECT = Path(launch.PROJECT)
"""The directory of the shipped prefect.yaml, policies and automations."""
FORK_SERVER = "resident"
# Flow runs get these from prefect.yaml, but modules read them once, when the fork server imports them.
PRELOAD_VARIABLES = {"PREFECT_LOGGING_EXTRA_LOGGERS": "tiering", "ARROW_DEFAULT_MEMORY_POOL": "system"}
# The background services and the servers that each uses. If one of those is external, the service is a standby
# (standby.py), or else the user runs it.
BACKGROUND_SERVICES = {
    "postgresql-log": {"postgres", "s3"},
    "mongodb-log": {"mongo", "s3"},
    "platform-log": set(),  # idle unless TIERING_PLATFORM_URL names a replica set
    "heartbeat": set(SERVICES),
    "log-gaps": set(),
    "monitor": set(),
    "mirror": set(),  # idle until the policy file defines regions
    "gateway": set(),
    "lake-service": set(),  # idle until a dataset has `cold_rows: read`
    "housekeeping": set(),
    "policy-watch": set(),
}
MANUAL_COMMANDS = {"postgresql-log": "stream postgresql", "mongodb-log": "stream mongodb", "heartbeat": "heartbeat"}
SECRETS = {
    "postgres": ("TIERING_HOT_PG_URL", "TIERING_WARM_PG_URL"),
    "redis": ("TIERING_REDIS_URL",),
    "mongo": ("TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL"),
    "s3": ("TIERING_S3_SECRET_KEY",),
    "backup": ("TIERING_BACKUP_KEY",),
    "prefect": ("PREFECT_API_AUTH_STRING",),
}
"""The secrets that can be rotated, and the variables that contain them."""

SERVER_SECRETS = ("prefect", "postgres.prefect")
"""The Prefect server's login and database password, which it reads at startup."""

WORKERS = (WORKER, BACKUP_WORKER)
PLATFORM_LOCK = "platform.lock"

STOP_ORDER = (*WORKERS, FORK_SERVER, *leftovers.SERVICE_PROCESSES, SERVER)
UI_PORT = 4200
HOST = "127.0.0.1"
STOP_SECONDS_MAX = 15.0


@dataclass(frozen=True)
class StartupTimings:
    """The duration of each phase of `up`, in seconds."""

    stack_s: float
    server_s: float
    deploy_s: float
    worker_s: float


def up(stack_dir: Path, project: Path, report: Report = ignore_report, *, guarded: bool = True) -> StartupTimings:
    """Implement `tiering up`: start the servers that are not running, deploy the Prefect flows, and write `.env`.

    Flows run in `project`, the directory with prefect.yaml. With `guarded`, the background services start too. If
    PREFECT_API_URL names the user's own server, that server is used, and a worker is started only for a work pool that
    belongs to Tiering.

    Raises:
        StackError: a process did not start; the message includes the end of its log.
    """
    require_restored(stack_dir)
    state = Stack(stack_dir).state
    # Two at once would each start a worker.
    with state.hold_lock(PLATFORM_LOCK), replacing_detached_gateway(state, FORK_SERVER, report):
        return _start_platform(stack_dir, project, report, guarded)


def _start_platform(stack_dir: Path, project: Path, report: Report, guarded: bool) -> StartupTimings:
    times = [time.monotonic()]
    unused = find_unused_services(stack_dir, project)
    given = find_given_services(stack_dir, project / ".env") - unused
    if external := find_external(stack_dir, project / ".env"):
        external.check()
    stack = Stack(stack_dir, own_services(given, has_prefect=external is None), report, unused=unused)
    if stack.changed_programs():  # their servers are about to restart, and the clients may run outdated code
        _stop_processes(stack, STOP_ORDER, report)
    for directory in remove_abandoned(configured_scratch_dir(project / ".env")):
        report("scratch", f"removed {directory}, which a killed process left")
    if stack.regions():
        from tiering.regions import require_primary

        require_primary(stack, project / ".env", report)
    stack.up(partial(stack.write_env, project / ".env", given=given))
    times.append(time.monotonic())
    target = _choose_target(stack, project, external, report)
    if external is None:
        _start_server(stack, report)
    extra_env = _adopt_server(stack, project, external, report) if external else client_environment(stack)
    stack.write_env(project / ".env", more=extra_env | _plugin_variables(project, external), given=given)
    back_up_migrated(stack, project / ".env", report)
    times.append(time.monotonic())
    standbys = _choose_standbys(project, given)
    services = [name for name, servers in BACKGROUND_SERVICES.items() if name in standbys or not servers & given]
    services = [name for name in services if guarded and _service_has_work(stack.unused, name)]
    if not any(env.get("TIERING_GATEWAY_LISTEN") for env in read_variables(project / ".env")):
        services = [name for name in services if name != "gateway"]
    _start_fork_server(stack, project, services, standbys, report)
    if MONITOR in services:
        _write_address(stack, project / ".env", given, "TIERING_MONITOR_EXTERNAL_URL", monitor_url(stack.directory))
    if external is None:
        _write_address(stack, project / ".env", given, UI_URL, ui_url(stack.directory) + UI_PATH)
    pool = external.find("/work_pools", target.pool) if external else None
    has_worker = pool is None or is_our_pool(pool)  # in another project's pool, a worker would take its runs too
    _apply_deployments(stack, project, report, apply_options(stack.state, target, external, has_worker=has_worker))
    times.append(time.monotonic())
    workers = _choose_workers(project, guarded) if has_worker else ()
    for name in workers:
        _start_worker(stack, project, report, has_monitor=MONITOR in services, name=name)
    if not has_worker:
        report(WORKER, f"not started, because the work pool {target.pool} is yours: its own workers run the flows")
    if external:
        external.close()
    else:
        resume_pool(client_environment(stack), target.pool)
    servers = set(own_services(given, has_prefect=external is None)) - unused
    stack.state.record_expected([*servers, *([] if external else [SERVER]), FORK_SERVER, *workers])
    times.append(time.monotonic())
    return StartupTimings(*(round(end - begin, 1) for begin, end in zip(times, times[1:], strict=False)))


def redeploy(stack_dir: Path, project: Path, report: Report) -> None:
    """Apply the deployments again while Tiering is running, unless the workers are the user's.

    Those may have another copy of the policy, so only the user knows when it is time to deploy.
    """
    stack = Stack(stack_dir)
    with stack.state.hold_lock(PLATFORM_LOCK):
        if WORKER in stack.state.expected_processes():
            _apply_deployments(stack, project, report, ["--pool", WorkerTarget.read(stack.directory).pool])
        else:
            report("deployments", "not applied, because the work pool is yours: run `tiering deploy`")


def down(stack_dir: Path, report: Report = ignore_report) -> None:
    """Implement `tiering down`: stop all of Tiering's processes, including flow runs, Prefect and the databases.

    The data is kept.
    """
    stack = Stack(stack_dir, report=report)
    stack.stop_supervisor()
    with stack.state.hold_lock(PLATFORM_LOCK):
        _stop_processes(stack, STOP_ORDER, report)
        stack.down()
    remove_abandoned(configured_scratch_dir())


def prepare_down(stack_dir: Path, report: Report, *, stops_gateway: bool) -> bool:
    """Before `tiering down`, start a copy of the MongoDB proxy that keeps running, so that the application stays
    connected.

    With `stops_gateway`, stop any such proxy instead. Return whether a proxy will keep running.
    """
    state = Stack(stack_dir).state
    with state.hold_lock("gateway.lock"):
        if stops_gateway:
            stop_detached_gateway(state, report)
        else:
            detach_gateway(state, FORK_SERVER)
    return state.detached_gateway() is not None


def undo_startup(stack_dir: Path, report: Report) -> None:
    """Stop the servers and workers that this process has started, after a failed or interrupted `tiering up`."""
    stack = Stack(stack_dir, report=report)
    _stop_processes(stack, [name for name in STOP_ORDER if name in stack.started_here()], report)
    stack.undo()


def own_services(given: Collection[str], *, has_prefect: bool = True) -> list[str]:
    """Return the embedded servers to run. An embedded Prefect server always needs an embedded PostgreSQL."""
    return [name for name in SERVICES if (name == "postgres" and has_prefect) or name not in given]


def _choose_workers(project: Path, guarded: bool) -> tuple[str, ...]:
    """Return the names of the Prefect workers to start. The backup worker runs only if the policy has backups."""
    file = configured_policies(project / ".env", project)
    with contextlib.suppress(PolicyError):
        if guarded and parse_strategy(read_policies(file), str(file)).stores:
            return WORKERS
    return (WORKER,)


def _choose_standbys(project: Path, given: Collection[str]) -> list[str]:
    """List the services that use an external server, and so wait while another process does their work."""
    names = ["postgresql-log", "heartbeat"]
    with contextlib.suppress(SettingsError):  # before the first `tiering up`, the embedded servers have no URLs
        if len(sources_of(load_settings(project / ".env"), StoreName.POSTGRESQL)) > 1:
            names.remove("postgresql-log")  # each server needs an archiver of its own
    return [name for name in names if BACKGROUND_SERVICES[name].intersection(given)]


def _service_has_work(unused: Collection[str], background_service: str) -> bool:
    return not (background_service == "mongodb-log" and "mongo" in unused)


def _policy_wants_service(project: Path, background_service: str) -> bool:
    """Return whether the policy needs a background service. A log archiver is needed only with `log: continuous`."""
    if not background_service.endswith("-log"):
        return True
    file = configured_policies(project / ".env", project)
    with contextlib.suppress(PolicyError):
        return background_service.removesuffix("-log") in parse_strategy(read_policies(file), str(file)).streamed
    return True


def has_old_login(stack: Stack) -> bool:
    """Return whether the Prefect server's login or database password has been rotated since it started."""
    return any(stack.state.former_secret(name) is not None for name in SERVER_SECRETS)


def client_environment(stack: Stack) -> dict[str, str]:
    """Build the variables that a Prefect client of this stack needs, including the login."""
    return {
        "PREFECT_API_URL": f"http://{HOST}:{_server_port(stack)}/api",
        "PREFECT_API_AUTH_STRING": _prefect_login(stack),
        "PREFECT_HOME": str(stack.directory / "prefect"),
        **QUIET,
        **CLIENT_TUNING,
        **minimal_ca_bundle(stack.directory / "prefect"),
    }


def _plugin_variables(project: Path, external: PrefectServer | None) -> dict[str, str]:
    """Return the lines of `.env` with which `prefect` commands reach the embedded server despite a proxy."""
    lines, exported = read_variables(project / ".env")
    return {} if external or PLUGIN.keys() & (lines | exported).keys() else PLUGIN


def _prefect_login(stack: Stack) -> str:
    """Return the login of Prefect's API and UI. Anyone who has it can run commands as this user."""
    return f"prefect:{stack.state.secret('prefect')}"


def _choose_target(stack: Stack, project: Path, external: PrefectServer | None, report: Report) -> WorkerTarget:
    """Choose the Prefect server and work pool for the workers.

    If either has changed since the last `up`, stop the processes that were started for the previous choice.
    """
    lines, exported = read_variables(project / ".env")
    pool = (lines | exported).get("TIERING_PREFECT_POOL")
    if external:
        target = WorkerTarget(
            external.address, pool or choose_pool(external.read_all("work_pools"), external.read_own_deployments())
        )
    else:
        target = WorkerTarget("", pool or DEFAULT_POOL)
        if URL not in lines | exported and (profile_server := load_prefect_server(project / ".env")):
            report(SERVER, f"not using {profile_server.address} of Prefect's profile: to do so, set {URL} to it")
    if target != WorkerTarget.read(stack.directory):
        _stop_processes(stack, (*WORKERS, FORK_SERVER, *([SERVER] if external else [])), report)
        target.write(stack.directory)
    return target


def _adopt_server(stack: Stack, project: Path, external: PrefectServer, report: Report) -> dict[str, str]:
    """Switch to the user's Prefect server: remove the embedded server's lines from `.env`, and return new lines.

    The user's own lines are not changed.
    """
    remove_embedded_variables(project / ".env", stack.directory)
    report(SERVER, f"not started: using {external.address}")
    lines, exported = read_variables(project / ".env")
    # Without the URL, an `up` in another shell would start a second server.
    extra_env = {} if URL in lines else {URL: external.address}
    return extra_env | (
        {} if "TIERING_MONITOR_LOGIN" in lines | exported else {"TIERING_MONITOR_LOGIN": _prefect_login(stack)}
    )


def _monitor_login(stack: Stack) -> dict[str, str]:
    """Return the variable TIERING_MONITOR_LOGIN, so that the monitor page uses the embedded Prefect server's login.

    If the user has their own Prefect server, return an empty dict, because `.env` then contains the monitor's login.
    """
    return {} if WorkerTarget.read(stack.directory).address else {"TIERING_MONITOR_LOGIN": _prefect_login(stack)}


def _child_environment(stack: Stack, project: Path) -> dict[str, str]:
    """Build a child's environment: the user's variables, Prefect's settings, and our programs first on PATH."""
    stack_env = stack.variables()  # exported from `.env`, they would hide that file after a password has been rotated
    environment = {name: value for name, value in inherited_environment().items() if stack_env.get(name) != value}
    if external := find_external(stack.directory, project / ".env"):
        prefect_home = stack.directory / "prefect"  # has the fork server's socket
        tuning = minimal_ca_bundle(prefect_home) if external.address.startswith("http://") else {}
        environment = (
            QUIET | without_embedded_variables(environment, stack.directory) | tuning | dict(external.variables)
        )
        environment |= {"PREFECT_HOME": str(prefect_home), "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30"}
    else:
        lines, _ = read_variables(project / ".env")  # a forked run does not read Prefect's settings there
        environment = ({UI_URL: lines[UI_URL]} if UI_URL in lines else {}) | environment | client_environment(stack)
    programs = [str(Path(sys.executable).parent), environment.get("PATH", os.defpath)]
    return environment | {"PATH": os.pathsep.join(programs)}


def _server_port(stack: Stack) -> int:
    return stack.state.port(SERVER, preferred=UI_PORT)


def _write_address(stack: Stack, env_file: Path, given: Collection[str], name: str, url: str) -> None:
    """Write a web page's URL to `.env`, for use in links, unless the user has set another host such as a proxy."""
    lines = env_file.read_text(encoding="utf-8").splitlines()
    if all(f"//{HOST}:" in line for line in lines if f"{name}=" in line and not line.startswith("#")):
        stack.write_env(env_file, more={name: url}, given=given)


def _start_server(stack: Stack, report: Report) -> None:
    if has_old_login(stack):
        _stop_processes(stack, (*WORKERS, FORK_SERVER, SERVER), report)
    was_up = is_running(stack.state.process(SERVER))
    if not was_up:
        preferred_port = stack.state.known_port(SERVER) or UI_PORT
        if not reclaim_port(_server_port(stack)):
            stack.state.drop_ports(SERVER)
        if (port := _server_port(stack)) != preferred_port:
            report(SERVER, f"another program has port {preferred_port}: using {port}, which `prefect` reads from .env")
        # A worker that outlived its server would continue runs that are about to be marked as Crashed.
        _stop_processes(stack, WORKERS, ignore_report)
        url = stack.postgres.prefect_url().replace("postgresql://", "postgresql+asyncpg://", 1)
        _, exported = read_variables()
        environment = {
            **{name: exported.get(name, value) for name, value in (SERVER_TUNING | SERVER_LOOPS).items()},
            "PREFECT_SERVER_DATABASE_CONNECTION_URL": url,
            # By default the server writes the UI's files into its installation, which may be read-only.
            "PREFECT_UI_STATIC_DIRECTORY": str(stack.directory / "prefect" / "ui"),
            "PREFECT_SERVER_API_AUTH_STRING": _prefect_login(stack),
            # Allow only its own UI, under both names of this machine.
            "PREFECT_SERVER_API_CORS_ALLOWED_ORIGINS": f"http://{HOST}:{port},http://localhost:{port}",
        }
        arguments = ["server", "start", "--host", HOST, "--port", str(port)]
        report(SERVER, "starting")
        _spawn(stack, SERVER, ["deployments.runtime.prefect_cli", *arguments], stack.directory, environment)
    _wait_healthy(stack)
    stack.state.forget_former_secrets(*SERVER_SECRETS)
    report(SERVER, f"{'already up' if was_up else 'up'}, UI on http://{HOST}:{_server_port(stack)}")


def _apply_deployments(stack: Stack, project: Path, report: Report, options: Collection[str] = ()) -> None:
    """Run `deployments.apply` in a process that has this stack's Prefect settings."""
    report("deployments", "applying")
    if _has_our_fork_server(stack):  # it has already imported Prefect and the flows, which is most of the work
        command = launch.command_of("deployments.engine", engine.APPLY, str(project), *options)
    else:
        command = launch.command_of("deployments.apply", str(project), *options)
    environment = _child_environment(stack, project)
    output = run_tool(ServerCommand("deployments", command, _log_path(stack, "deployments"), environment, project))
    for line in output.strip().splitlines():  # the user's edits, what is not deployed, and the number of changes
        report("deployments", line)


def _has_our_fork_server(stack: Stack) -> bool:
    """Return whether the running fork server uses the same source files as this process, and so would deploy the same
    code.
    """
    process = stack.state.process(FORK_SERVER)
    if process is None or not is_running(process):
        return False
    command = launch.command_of("deployments.resident")
    with contextlib.suppress(psutil.Error):
        server = psutil.Process(process.pid)
        has_our_path = server.environ().get("PYTHONPATH") == inherited_environment().get("PYTHONPATH")
        return bool(has_our_path and server.cmdline()[: len(command)] == command)
    return False


def _start_worker(stack: Stack, project: Path, report: Report, *, has_monitor: bool, name: str = WORKER) -> None:
    if is_running(stack.state.process(name)):
        report(name, "already up")
        return
    report(name, "starting")
    options = ["--pool", WorkerTarget.read(stack.directory).pool, "--name", worker_name(stack.state, name)]
    variables = {"TIERING_MONITOR_URL": monitor_url(stack.directory), **_monitor_login(stack)} if has_monitor else {}
    variables = unless_set(project, variables)
    if name == BACKUP_WORKER:
        options += backup_queue.WORKER_OPTIONS
        variables |= backup_queue.WORKER_VARIABLES
    else:
        options += ["--type", "process", "--limit", str(os.cpu_count() or 1)]
        if query_seconds := read_setting(project, QUERY_SECONDS):
            variables[QUERY_SECONDS] = query_seconds
    _spawn(stack, name, ["deployments.engine", "worker", "start", *options], project, variables)
    report(name, "up")


def list_manual_services(stack_dir: Path, project: Path) -> list[str]:
    """List the background services that are needed, but that `up` does not start because a server is external."""
    unused = find_unused_services(stack_dir, project)
    given = find_given_services(stack_dir, project / ".env") - unused
    standbys = _choose_standbys(project, given)
    names = [name for name in MANUAL_COMMANDS if BACKGROUND_SERVICES[name] & given and name not in standbys]
    return [name for name in names if _service_has_work(unused, name) and _policy_wants_service(project, name)]


def _start_fork_server(
    stack: Stack, project: Path, services: Collection[str], standbys: Collection[str], report: Report
) -> None:
    manual = list_manual_services(stack.directory, project) if services else []
    for name in manual:
        report(name, f"not started, because it would use an external server: run `tiering {MANUAL_COMMANDS[name]}`")
    automatic = [name for name in services if name not in manual]
    logs = stack.directory / "logs"
    if is_running(stack.state.process(FORK_SERVER)):
        report(FORK_SERVER, "already up")
        if running := read_statuses(logs):
            for name in (name for name in automatic if name not in running):
                report(name, "not started, because Tiering was already running: run `tiering down`, then `tiering up`")
        address = monitor_settings.read_address(stack.state)
        if read_setting(project, monitor_settings.LISTEN) not in ("", address):
            report(MONITOR, f"still on {address}: {monitor_settings.LISTEN} takes effect after `tiering down`")
        return
    prefect_home = stack.directory / "prefect"
    arguments = ["deployments.resident", *services, "--home", str(prefect_home), "--logs", str(logs)]
    environment = {
        **PRELOAD_VARIABLES,
        "MALLOC_ARENA_MAX": "2",  # it has many idle threads, whose own arenas would only retain memory
        monitor_settings.LISTEN: monitor_settings.choose_address(stack.state, project),
        **unless_set(project, {"TIERING_MONITOR_FILE": str(stack.directory / "monitor.npz"), **_monitor_login(stack)}),
        "TIERING_STACK_DIR": str(stack.directory),
        STANDBY_VARIABLE: " ".join(standbys),
    }
    socket_file = prefect_home / engine.SOCKET
    socket_file.unlink(missing_ok=True)
    _spawn(stack, FORK_SERVER, arguments, project, environment)
    if engine.has_fork_server():  # a launcher that finds no socket repeats the imports
        progress = WaitProgress(partial(stack.state.pids, [FORK_SERVER]))
        progress.wait(lambda: socket_file.exists() or not is_running(stack.state.process(FORK_SERVER)))
    report(FORK_SERVER, f"up, with {', '.join(automatic) or 'no services'}")


def _log_path(stack: Stack, name: str) -> Path:
    return stack.directory / "logs" / f"{name}.log"


def _spawn(stack: Stack, name: str, module: list[str], directory: Path, environment: dict[str, str]) -> None:
    # Not through `sh &`: that sets SIGINT to be ignored, and Prefect then ignores SIGTERM too.
    variables = _child_environment(stack, directory) | environment
    command = ServerCommand(name, launch.command_of(*module), _log_path(stack, name), variables, directory)
    spawn(command, partial(stack.state.record_process, name))


def _wait_healthy(stack: Stack) -> None:
    server = stack.state.process(SERVER)
    port = _server_port(stack)
    assert server is not None

    def is_healthy() -> bool:
        url = f"http://{HOST}:{port}/api/health"
        exempt_own_servers(url)
        with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=10) as response:
            # Another program may have taken the port since it was chosen, and could respond too.
            return bool(response.status == 200) and is_listening(server, port)
        return False

    def passes_check() -> bool:
        with contextlib.suppress(TransientError), contextlib.closing(PrefectServer(client_environment(stack))) as api:
            return bool(api.check())
        return False

    # On a busy machine, a server that has just become healthy can exceed the timeout of the deploy's own check.
    wait_ready(SERVER, server, _log_path(stack, SERVER), lambda: is_healthy() and passes_check())


def _stop_processes(stack: Stack, names: Iterable[str], report: Report) -> None:
    """Stop the recorded processes of these names, in order, each with its descendants."""
    for name in names:
        if (process := stack.state.process(name)) is None:
            continue
        if is_running(process):
            report(name, "stopping")
            children = find_descendants(process.pid)
            stop_process(process, signal.SIGTERM, STOP_SECONDS_MAX)
            for child in children:
                stop_process(child, signal.SIGTERM, 2.0)
        stack.state.record_process(name, None)
        report(name, "stopped")


def ui_url(stack_dir: Path) -> str:
    """Return the URL of the Prefect UI."""
    if address := WorkerTarget.read(stack_dir).address:
        return ui_address(address)
    return f"http://{HOST}:{_server_port(Stack(stack_dir))}"
