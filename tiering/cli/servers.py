"""`tiering servers`: install, verify and repair the programs of the embedded servers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.cli.stack import show_progress

if TYPE_CHECKING:
    from tiering.embedded.install.lock import Lock

app = typer.Typer(help="Install and verify the programs of PostgreSQL, Redis and MongoDB from conda-forge.")

PLATFORMS = ("linux-64", "linux-aarch64", "osx-64", "osx-arm64")


@app.command()
def install(
    download_to: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Only download the archives, as a folder for TIERING_SERVERS_ARCHIVES."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Download and install the locked servers, unless they are installed.

    `tiering up` does this on first use. Backups, drills and restores never download anything.

    Example: `tiering servers install --download-to /media/usb/servers`
    """
    from tiering.embedded import install as installer
    from tiering.embedded.install.cache import INSTALLED_LOCK
    from tiering.embedded.install.lock import read_lock

    with show_progress() as report:
        if download_to:
            directory, lock = download_to.absolute(), installer.download_to(download_to, report)
        else:
            directory = installer.install(report)
            lock = read_lock(directory.parent / INSTALLED_LOCK)
    _show(lock, "directory", directory, as_json)


@app.command()
def verify(
    repair: Annotated[bool, typer.Option("--repair", help="Replace the files that are missing or changed.")] = False,
    as_json: Json = False,
) -> None:
    """Compare every installed file with its SHA-256; exit code 3 if one is missing or changed.

    Example: `tiering servers verify --repair`
    """
    from tiering.embedded import install as installer

    with show_progress() as report:
        found = installer.verify(report, repair)
    if as_json:
        out.emit(found, as_json)
    else:
        verdict = f"{len(found.damaged):,} {'repaired' if found.repaired else 'damaged'}"
        out.say("\n".join([*found.damaged, f"{found.directory}: {found.files:,} files, {verdict}"]))
    if found.damaged and not found.repaired:
        out.note("HINT: Run `tiering servers verify --repair`.")
        raise typer.Exit(out.DIFFERENCES)


@app.command()
def lock(
    file: Annotated[Path, typer.Argument(help="The lock file to write.")],
    platform: Annotated[str | None, typer.Option(help=f"One of {', '.join(PLATFORMS)}. Default: this one.")] = None,
    as_json: Json = False,
) -> None:
    """Write a lock with the newest packages of the supported major versions, for TIERING_SERVERS_LOCK.

    Example: `tiering servers lock osx-arm64.json --platform osx-arm64`
    """
    from tiering.embedded.install.conda import solve
    from tiering.embedded.install.lock import current_platform
    from tiering.settings import load_server_settings

    if (platform := platform or current_platform()) not in PLATFORMS:
        raise errors.BadArgument("lock", platform, "not a supported platform", f"Use one of {', '.join(PLATFORMS)}.")
    with show_progress() as report:
        report("servers", f"solving for {platform}")
        solved = solve(load_server_settings(), platform)
    try:
        file.write_text(solved.text())
    except OSError as exc:
        raise errors.BadArgument("write", str(file), exc.strerror or str(exc), "Choose a writable path.") from exc
    _show(solved, "file", file.absolute(), as_json)


def _show(lock: Lock, key: str, path: Path, as_json: bool) -> None:
    rows = [{"name": one.name, "version": one.version, "license": one.license} for one in lock.servers]
    document = {key: path, "platform": lock.platform, "download_bytes": lock.size, "servers": rows}
    out.emit(document, as_json, out.table_of("", ["package", "version", "licence"], [[*row.values()] for row in rows]))
    if not as_json:
        out.say(str(path))
