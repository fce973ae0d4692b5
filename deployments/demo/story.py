"""Run the short or the full demo: start its servers in `build/demo`, run its steps, and stop the servers.

The servers are also stopped if the demo fails or is interrupted.
"""

from __future__ import annotations

import errno
import os
import shutil
import signal
import sys
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path

import yaml

from deployments.demo.report import DemoFailed
from deployments.demo.terminal import out, progress, say, step
from deployments.external import find_external
from deployments.runtime import bringup, interrupts
from deployments.runtime.prefect_settings import QUERY_SECONDS
from deployments.runtime.summary import activate_command
from tiering.embedded import Report, Stack, find_given_services, ignore_report, is_running, stop_process
from tiering.errors import TieringError
from tiering.settings import BackupLocation

PLACE = Path("build") / "demo"
SPACE_BYTES = 3_000_000_000
FULL_BYTES = 50_000_000


def play(at: datetime | None, *, full: bool, keep: bool) -> str:
    """Run the demo, and return why it failed, or an empty string if it succeeded.

    The servers are stopped afterwards unless `keep` is set. After an interrupt, they are always stopped.
    """
    demo_dir = PLACE.resolve()
    failure = "interrupted"
    is_kept = False
    try:
        _play(demo_dir, at, full=full)
        if keep:
            _complete_platform(demo_dir)
        failure = ""
        is_kept = keep
    except (DemoFailed, TieringError) as exc:
        failure = " ".join(str(exc).split())
        is_kept = keep
    except OSError as exc:
        failure = f"{type(exc).__name__}: {exc}"
        if exc.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            failure = f"cannot write {exc.filename or demo_dir}: run the demo in a writable directory"
    except Exception as exc:  # a bug: the last line names it, and the traceback says where
        out.print_exception()
        failure = f"{type(exc).__name__}: {exc}"
        is_kept = keep
    finally:
        if failure and demo_dir.exists() and shutil.disk_usage(demo_dir).free < FULL_BYTES:
            # On a full disk, the first failure may not even have been logged.
            failure = f"the disk of {demo_dir} is full: free {SPACE_BYTES / 1e9:.0f} GB, or run the demo elsewhere"
        if is_kept and _has_worker(demo_dir):
            _show_addresses(demo_dir, has_monitor=not failure)
        else:
            interrupts.ignore_interrupts()
            _shut_down_demo(demo_dir, keep_data=bool(failure))
    return failure


def stop_kept_demo() -> str:
    """Stop what `--keep` left running; the data stays."""
    if PLACE.exists():
        _stop_servers(PLACE.resolve(), progress)
        out.print(f"The demo is stopped. To remove its data: rm -rf {PLACE}")
    else:
        out.print(f"Nothing to stop: there is no {PLACE} in this directory.")
    return ""


def _play(demo_dir: Path, at: datetime | None, *, full: bool) -> None:
    if external := find_given_services():
        # The demo corrupts and deletes rows, so it must never run on servers with real data.
        raise DemoFailed(
            "the demo uses only its own servers, but the environment sets external servers "
            f"({', '.join(sorted(external))}): unset TIERING_*_URL"
        )
    if find_external(demo_dir / "stack", demo_dir / ".env"):
        raise DemoFailed("the demo starts its own Prefect server: unset PREFECT_API_URL")
    if (location := BackupLocation()).backup_dir or location.backup_s3_url:
        raise DemoFailed("the demo uses its own backup location: unset TIERING_BACKUP_DIR and TIERING_BACKUP_S3_URL")
    step("Start PostgreSQL, Redis, MongoDB, S3 and Prefect")
    from deployments.demo import bars, runs, tour

    bars.read()  # fails now if the data is not installed
    stack = _bring_up(demo_dir, None if full else tour.DEPLOYMENTS)
    with runs.open_demo(stack, demo_dir, (at or datetime.now(UTC)).replace(second=0, microsecond=0)) as demo:
        if full:
            from deployments.demo.full import play as play_full

            play_full(demo)
        else:
            tour.play(demo)


def _bring_up(demo_dir: Path, deployments: Collection[str] | None) -> Stack:
    if (demo_dir / "stack").exists():
        _stop_servers(demo_dir)
        shutil.rmtree(demo_dir)
    (demo_dir / "deployments").mkdir(parents=True)
    free = shutil.disk_usage(demo_dir).free
    if free < SPACE_BYTES:
        need = f"the demo needs {SPACE_BYTES / 1e9:.0f} GB: free some, or run it elsewhere"
        raise DemoFailed(f"{free / 1e9:.1f} GB are free for {demo_dir}, and {need}")
    _copy_project(demo_dir, deployments)
    stack = Stack(demo_dir / "stack")
    for name in (bringup.SERVER, bringup.MONITOR):
        stack.state.port(name)  # any free port: `make up` may be using the default ones
    # The scenes start WAL archiving and the heartbeat when they need them.

    def report(name: str, text: str) -> None:
        if "prefect.yaml" not in text:  # the edits in that file are the demo's own
            progress(name, text)

    os.environ.setdefault(QUERY_SECONDS, "1")  # every scene waits for runs that it has started
    bringup.up(stack.directory, demo_dir, report, guarded=False)
    stack = Stack(stack.directory)
    if stopped_names := [name for name, process in stack.status().items() if not is_running(process)]:
        raise DemoFailed(f"these servers are not running: {', '.join(stopped_names)}")
    return stack


def _copy_project(demo_dir: Path, names: Collection[str] | None) -> None:
    """Copy the policy files and the named deployments (all, if None) into the demo's directory.

    Schedules are removed, so that the demo does not depend on the time of day.
    """
    for file in (bringup.PROJECT / "deployments").glob("*.yaml"):
        shutil.copy(file, demo_dir / "deployments")
    with (demo_dir / "deployments" / "policies.yaml").open("a", encoding="utf-8") as policy:
        policy.write("\nage_from: newest_row  # the S&P 500 bars end in 2018\n")
    project = yaml.safe_load((bringup.PROJECT / "prefect.yaml").read_text(encoding="utf-8"))
    project["deployments"] = [
        entry | {"schedules": []}
        for entry in project["deployments"]
        if names is None or f"{entry['entrypoint'].rpartition('.')[2].replace('_', '-')}/{entry['name']}" in names
    ]
    (demo_dir / "prefect.yaml").write_text(yaml.safe_dump(project, sort_keys=False), encoding="utf-8")


def _complete_platform(demo_dir: Path) -> None:
    """Start the rest of what `tiering up` runs: all deployments and schedules, archiving, heartbeat and monitor."""
    step("Add the other deployments, all schedules, continuous archiving and the monitor")
    shutil.copy(bringup.PROJECT / "prefect.yaml", demo_dir)
    if fork_server := Stack(demo_dir / "stack").state.process(bringup.FORK_SERVER):
        stop_process(fork_server, signal.SIGTERM, bringup.STOP_SECONDS_MAX)  # it was started without these services
    bringup.up(demo_dir / "stack", demo_dir, lambda name, text: None if "already up" in text else progress(name, text))


def _has_worker(demo_dir: Path) -> bool:
    """Return whether the demo's Prefect worker is running. It starts last, so everything else is then running too."""
    return (demo_dir / "stack").exists() and is_running(Stack(demo_dir / "stack").state.process(bringup.WORKER))


def _show_addresses(demo_dir: Path, *, has_monitor: bool) -> None:
    """Print the addresses and the login, and how to query and to stop."""
    directory = demo_dir / "stack"
    lines = {"Prefect UI": bringup.ui_url(directory)}
    if has_monitor:
        lines["Monitor"] = bringup.monitor_url(directory)
    lines["Login"] = bringup.client_environment(Stack(directory))["PREFECT_API_AUTH_STRING"]
    lines["Databases"] = f"their URLs are in {PLACE / '.env'}"
    if activate := activate_command():
        lines["Commands"] = activate
    lines["Query"] = f'(cd {PLACE} && tiering query "SELECT count(*), max(close) FROM index_bars")'
    lines["Stop"] = "tiering demo --stop"
    lines["Remove"] = f"rm -rf {PLACE}"
    out.print("\nEverything is still running", style="bold")
    for name, text in lines.items():
        out.print(f"   {name + ':':<12}{text}", soft_wrap=True)  # never wrapped, so that it can be copied


def _stop_servers(demo_dir: Path, report: Report = ignore_report) -> None:
    """Stop the demo's servers, including any that a killed failover scene has left."""
    if (regions := demo_dir / "regions").exists():
        Stack(regions / "stack").down()
    bringup.down(demo_dir / "stack", report)


def _shut_down_demo(demo_dir: Path, *, keep_data: bool) -> None:
    """Stop all of the demo's servers, even if stdout is closed. Their data and logs are kept only after a failure."""
    if not demo_dir.exists():
        return
    try:
        out.print("\nStopping all servers (--keep leaves them running, with the Prefect UI)", style="bold")
    except OSError, SystemExit:  # the terminal or the pipe is closed
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - until the end of the process
    try:
        _stop_servers(demo_dir)
    except (TieringError, OSError, ValueError) as exc:  # e.g. no disk space to record that a server has stopped
        say(str(exc))
    finally:
        interrupts.stop_children()
    if keep_data:
        say(f"Data and logs are kept in {demo_dir}")
    else:
        shutil.rmtree(demo_dir, ignore_errors=True)
