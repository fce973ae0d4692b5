"""Choose which executable runs each embedded server, and record the choice in stack.json.

A data directory is always opened by the same kind of program that wrote it. Downloaded servers are upgraded when the
package lock file changes, provided that the new version can open the data. A program from PATH is chosen only for new
data, and only if the download is unavailable or TIERING_SERVERS_PREFER_PATH is set.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from pathlib import Path

from tiering.embedded import binaries
from tiering.embedded.errors import StackError, Unavailable
from tiering.embedded.install import find_installed, install_servers
from tiering.embedded.install.conda import pip_command
from tiering.embedded.state import ProgramOrigin, ServerProgram, StackState
from tiering.settings import load_server_settings
from tiering.upgrade.stack.writers import detect_writer, find_unrecorded_program

EXECUTABLES = {"postgres": "postgres", "redis": "redis-server", "mongo": "mongod", "s3": "weed"}


def program_path(state: StackState, service: str) -> Path:
    """Return the path of the executable that was chosen for an embedded service when it last started."""
    if program := state.program(service):
        return Path(program.path)
    name = EXECUTABLES[service]
    return (find_installed(name) or Path()) / name  # `status` and `down` need only a name


def choose_program(
    state: StackState,
    service: str,
    report: Callable[[str, str], None],
    *,
    may_download: bool,
    primary_state: StackState | None = None,
    unused: Collection[str] = (),
) -> ServerProgram:
    """Choose the executable that runs an embedded server from now on. The choice is not saved or applied here.

    Args:
        state: the saved state of the embedded servers.
        service: the server to choose for, a key of EXECUTABLES.
        report: receives the progress of a download.
        may_download: whether to install the versions pinned in the lock file, if they are needed and missing.
        primary_state: the state of the primary region, whose programs a new replica region uses.
        unused: the services whose programs are not downloaded along with this one.

    Raises:
        StackError: no available program can open the data.
    """
    writer = state.program(service) or detect_writer(state.directory, service)
    if writer is None and primary_state is not None:
        writer = primary_state.program(service)
    if writer and writer.origin is ProgramOrigin.PATH and os.access(writer.path, os.X_OK):
        return _require_compatible(state, service, writer, _describe_program(Path(writer.path), ProgramOrigin.PATH))
    is_path_preferred = writer is None and service != "s3" and load_server_settings().servers_prefer_path
    if is_path_preferred and (system_path := binaries.find_on_system(EXECUTABLES[service])):
        return _describe_program(system_path, ProgramOrigin.PATH)
    try:
        pinned_path = _find_pinned_program(service, report, may_download, unused)
    except Unavailable as exc:
        if writer is None:
            return _fall_back_to_path(service, exc, report, may_download)
        if writer.origin is not ProgramOrigin.PATH and os.access(writer.path, os.X_OK) and state.program(service):
            return writer  # the servers of an earlier lock are still in the cache
        raise
    if writer and writer.path == str(pinned_path) and writer.origin is ProgramOrigin.CONDA:
        return writer  # the path contains the hash of the lock, so the version is the same
    program = _describe_program(pinned_path, ProgramOrigin.WHEEL if service == "s3" else ProgramOrigin.CONDA)
    if writer is None or can_open_data(program, writer):
        return program
    path_program = find_unrecorded_program(state, service, EXECUTABLES[service])
    earlier_path = path_program or (writer.path if os.access(writer.path, os.X_OK) else None)
    if earlier_path:
        program = _describe_program(Path(earlier_path), ProgramOrigin.PATH if path_program else writer.origin)
    return _require_compatible(state, service, writer, program)


def can_open_data(program: ServerProgram, writer: ServerProgram) -> bool:
    """Return whether `program` can open a data directory written by the program `writer`, without a manual upgrade."""
    if program.product != writer.product:
        return False
    match program.product:
        case "PostgreSQL":
            return program.version[0] == writer.version[0]
        case "MongoDB":  # another release series needs setFeatureCompatibilityVersion first
            return program.version[:2] == writer.version[:2] or not writer.version
        case "SeaweedFS":  # the wheel is a large-disk build, whose volumes differ from those of other builds
            return program.origin is writer.origin and program.version >= writer.version
        case _:
            return program.version[:2] >= writer.version[:2]


def _find_pinned_program(
    service: str, report: Callable[[str, str], None], may_download: bool, unused: Collection[str]
) -> Path:
    """Return the path of a service's pinned executable, from the conda lock file or from SeaweedFS's wheel.

    Raises:
        Unavailable: it is not installed and cannot be downloaded now.
    """
    name = EXECUTABLES[service]
    if service == "s3":
        if script := binaries.find_script(name):
            return script
        raise Unavailable(
            "find",
            name,
            "the Python package that contains this program is not installed",
            f"Run `{pip_command('embedded')}`.",
        )
    without = [EXECUTABLES[other] for other in unused]
    if directory := install_servers(report, without) if may_download else find_installed(name):
        return directory / name
    raise Unavailable("find", name, "the servers are not installed", "Run `tiering servers install`.")


def _fall_back_to_path(
    service: str, reason: Unavailable, report: Callable[[str, str], None], is_reported: bool
) -> ServerProgram:
    if (path := binaries.find_on_system(EXECUTABLES[service])) is None:
        raise reason
    program = _describe_program(path, ProgramOrigin.PATH)
    if is_reported:
        report(service, f"using {program} at {program.path}, because {reason.cause}")
    return program


def _describe_program(path: Path, origin: ProgramOrigin) -> ServerProgram:
    return ServerProgram(*binaries.read_version(path), str(path.absolute()), origin)


def _require_compatible(
    state: StackState, service: str, writer: ServerProgram, program: ServerProgram
) -> ServerProgram:
    if can_open_data(program, writer):
        return program
    cause = f"the server's data was written by {writer}, and {program} at {program.path} cannot open it"
    location = f"at {writer.path}" if writer.path else "on PATH"
    hint = f"Put {writer} back {location}"
    if state.program(service):
        hint += f", or correct programs.{service}.path in {state.directory / 'stack.json'}"
    raise StackError("start", service, cause, f"{hint}.")
