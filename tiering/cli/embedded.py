"""Commands for the local database and S3 servers: `tiering stack` runs them, and `tiering servers` installs them."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output, project
from tiering.cli.common import Json
from tiering.model.text import one_line, plural

if TYPE_CHECKING:
    from tiering.embedded import PackageLock, Report, Stack

stack_app = typer.Typer(help="Start and stop local database and S3 servers, without Prefect.", no_args_is_help=True)
servers_app = typer.Typer(help="Install and verify the programs of the local database servers.", no_args_is_help=True)

Directory = Annotated[
    Path,
    typer.Option(
        "--dir",
        envvar="TIERING_STACK_DIR",
        help="Use this directory for the data, logs and passwords of the servers that Tiering runs.",
    ),
]
Server = Annotated[
    str,
    typer.Argument(
        help="The name of the server: postgres, mongo, s3 or redis. To select a single node, pass a name "
        "such as redis-2 or replica-1.",
        metavar="SERVER",
    ),
]
EnvFile = Annotated[Path, typer.Option(help="Write the servers' URLs and keys to this file.")]
DEFAULT_DIRECTORY = Path(".stack")
PROGRESS_REPORTS = re.compile("starting|stopping|applying")
REDUNDANT_REPORTS = re.compile(f"{PROGRESS_REPORTS.pattern}|up in .*|already up|stopped")
"""Matches progress messages such as "already up", which are hidden because the final status table repeats them."""


@stack_app.command()
def up(
    directory: Directory = DEFAULT_DIRECTORY,
    as_json: Json = False,
    env: EnvFile = Path(".env"),
    regions: Annotated[
        int,
        typer.Option(
            min=1,
            max=2,
            help="Pass 2 to try out failover locally. With 2 regions, the command starts replicas of the "
            "servers, and a bucket that records which region is the primary.",
        ),
    ] = 1,
) -> None:
    """Start local PostgreSQL and S3, plus Redis and MongoDB if needed.

    The command installs the servers on first use, starts them, and writes their URLs to `.env`. If you have set a
    server's TIERING_*_URL yourself, in the environment or in `.env`, Tiering uses your server and does not start its
    own.

    MongoDB and Redis start only if the policy file uses them, or if they already have data in the directory of the
    local servers. To use the Redis cache, write `cache: redis` in the policy file.

    Examples:
        tiering stack up
        tiering stack up --regions 2
    """
    from tiering.backup import warn_about_backup_location
    from tiering.regions import start_stack

    project.settle_policy_file(directory, env)
    with show_progress(REDUNDANT_REPORTS) as report:
        stack = start_stack(directory, env, regions, report)
    _show_servers(stack, as_json)
    warn_about_backup_location(env, directory, output.note)


@stack_app.command()
def down(directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Stop the embedded servers and keep their data.

    Examples:
        tiering stack down
    """
    from tiering.embedded import Stack

    with show_progress(REDUNDANT_REPORTS) as report:
        stack = Stack(directory, report=report)
        stack.down()
    _show_servers(stack, as_json)


@stack_app.command()
def stop(server: Server, directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Stop one embedded server and leave the others running.

    The server shuts down cleanly and keeps its data. The server stays down until `tiering stack start`, `tiering stack
    up` or `tiering up` starts it.

    Examples:
        tiering stack stop postgres
        tiering stack stop redis-2
    """
    from tiering.embedded import find_stack_servers

    with show_progress(REDUNDANT_REPORTS) as report:
        stack, servers = find_stack_servers("stop", server, directory, report)
        stack.pause(servers)
    _show_servers(stack, as_json)


@stack_app.command()
def start(
    server: Server, directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False, env: EnvFile = Path(".env")
) -> None:
    """Start one embedded server that is stopped or has crashed.

    If another program has taken the server's port, the server gets a new port, and `.env` is updated.

    Examples:
        tiering stack start postgres
    """
    from tiering.embedded import find_stack_servers
    from tiering.regions import resume_servers

    with show_progress(REDUNDANT_REPORTS) as report:
        stack, servers = find_stack_servers("start", server, directory, report)
        if resume_servers(stack, servers, env, report):
            report(server, f"another program has its port; the new URL is in {env}")
    _show_servers(stack, as_json)


@stack_app.command()
def status(directory: Directory = DEFAULT_DIRECTORY, as_json: Json = False) -> None:
    """Show each server's state, process ID and port.

    The exit code is 1 if a server is down.

    Examples:
        tiering stack status --json
    """
    from tiering.embedded import Stack

    if not _show_servers(Stack(directory), as_json):
        raise typer.Exit(output.FAILED)


@contextmanager
def show_progress(hidden: re.Pattern[str] = PROGRESS_REPORTS) -> Iterator[Report]:
    """Yield a callback `report(service, text)` that prints progress messages on stderr, one per line.

    A message that matches `hidden` is not printed as a line. On a terminal, it is shown beside a spinner until the
    service's next message.
    """
    from tiering.embedded import NOTICE, PROGRESS

    if not sys.stderr.isatty():
        yield lambda service, text: None if hidden.fullmatch(text) else output.note(f"{service}: {text}")
        return
    from rich.console import Console
    from rich.text import Text

    latest: dict[str, str] = {}
    with Console(stderr=True).status("") as spinner:

        def report(service: str, text: str) -> None:
            if service == PROGRESS or hidden.fullmatch(text):
                latest[service] = text
            else:
                latest.pop(service, None)
                spinner.console.print(Text(one_line(text if service == NOTICE else f"{service}: {text}")))
            spinner.update(Text(one_line(" · ".join(" ".join(pair) for pair in sorted(latest.items())))))

        yield report


def _show_servers(stack: Stack, as_json: bool) -> bool:
    """Print the status of the local servers, and return whether all of them are running."""
    document, table = describe_servers(stack)
    output.emit(document, as_json, table)
    return all(row["up"] for row in document["servers"])


def _server_state(is_up: bool, is_stopped: bool) -> str:
    if is_up:
        return "up"
    return "stopped" if is_stopped else "down"


def describe_servers(stack: Stack, *, with_prefect: bool = False) -> tuple[dict[str, Any], output.Table]:
    """Return the status of the local servers, both as a JSON document and as a table.

    With `with_prefect`, include every process that `tiering up` starts, such as the Prefect server.
    """
    from tiering.embedded import read_status

    stacks = [("", stack), *((f"{region.directory.name}/", region) for region in stack.regions())]
    rows = [
        {"server": prefix + name, "up": process is not None, "pid": process and process.pid, "port": site.port(name)}
        | {"is_stopped": process is None and name in site.state.paused_servers()}
        for prefix, site in stacks
        for name, process in (read_status(site) if with_prefect else site.status()).items()
    ]
    states = [_server_state(bool(row["up"]), bool(row["is_stopped"])) for row in rows]
    cells = [
        (row["server"], state, str(row["pid"] or ""), str(row["port"] or ""))
        for row, state in zip(rows, states, strict=True)
    ]
    table = output.Table("", ["server", "state", "pid", "port"], cells)
    return {"directory": stack.directory, "servers": rows}, table


@servers_app.command()
def install(
    download_to: Annotated[
        Path | None,
        typer.Option(
            help="Download the packages to this directory without installing them. On an offline machine, set "
            "TIERING_SERVERS_ARCHIVES to a copy of the directory."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Download and install the servers from conda-forge.

    The command installs pinned versions of PostgreSQL, Redis and MongoDB, unless they are already installed. `tiering
    up` installs the servers automatically on first use. Backups, drills and restores never download anything. See
    docs/reference/servers.md.

    Examples:
        tiering servers install
        tiering servers install --download-to /media/usb/servers
    """
    from tiering import embedded
    from tiering.embedded import INSTALLED_LOCK, install_servers, read_lock

    with show_progress() as report:
        if download_to:
            directory = download_to.absolute()
            lock = embedded.download_to(download_to, report)
        else:
            directory = install_servers(report)
            lock = read_lock(directory.parent / INSTALLED_LOCK)
    _show_lock(lock, "directory", directory, as_json)


@servers_app.command()
def verify(
    repair: Annotated[bool, typer.Option("--repair", help="Replace the files that are missing or changed.")] = False,
    as_json: Json = False,
) -> None:
    """Check every installed server file against its SHA-256 checksum.

    The exit code is 3 if a file is missing or has changed.

    Examples:
        tiering servers verify --repair
    """
    from tiering.embedded import verify_servers

    with show_progress() as report:
        result = verify_servers(report, repair)
    verdict = f"{len(result.damaged):,} {'repaired' if result.repaired else 'damaged'}"
    summary = f"{result.directory}: {plural(result.files, 'file')}, {verdict}"
    output.emit_text(result, as_json, "\n".join([*result.damaged, summary]))
    if result.damaged and not result.repaired:
        output.note("HINT: Run `tiering servers verify --repair`.")
        raise typer.Exit(output.DIFFERENCES)


@servers_app.command()
def lock(
    file: Annotated[Path, typer.Argument(help="The lock file to write.")],
    platform: Annotated[
        str | None,
        typer.Option(
            help="Choose packages for this platform: linux-64, linux-aarch64, osx-64 or osx-arm64. The default "
            "is this machine's platform."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Write a lock file that pins the newest server packages.

    Only major versions that Tiering supports are chosen. To use the lock file, set TIERING_SERVERS_LOCK to its path.

    Examples:
        tiering servers lock osx-arm64.json --platform osx-arm64
    """
    from tiering.embedded import PLATFORMS, current_platform, solve
    from tiering.settings import load_server_settings

    if (platform := platform or current_platform()) not in PLATFORMS:
        raise errors.BadArgument(
            "lock", platform, "this platform is not supported", f"Use one of {', '.join(PLATFORMS)}."
        )
    with show_progress() as report:
        report("servers", f"solving for {platform}")
        new_lock = solve(load_server_settings(), platform)
    try:
        file.write_text(new_lock.text())
    except OSError as exc:
        raise errors.BadArgument("write", str(file), exc.strerror or str(exc), "Choose a writable path.") from exc
    _show_lock(new_lock, "file", file.absolute(), as_json)


def _show_lock(lock: PackageLock, key: str, path: Path, as_json: bool) -> None:
    rows = [{"name": server.name, "version": server.version, "license": server.license} for server in lock.servers]
    document = {key: path, "platform": lock.platform, "download_bytes": lock.size, "servers": rows}
    output.emit(
        document, as_json, output.Table("", ["package", "version", "licence"], [[*row.values()] for row in rows])
    )
    if not as_json:
        output.print_text(str(path))
