"""Generate the systemd units that start Tiering at boot.

The main unit runs `tiering up --foreground`. Further units run the services that `tiering up` does not start itself.
"""

from __future__ import annotations

import os
import pwd
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from deployments.runtime.bringup import MANUAL_COMMANDS, list_manual_services
from tiering.backup import sources_of
from tiering.embedded import inherited_environment
from tiering.errors import BadArgument, PolicyError, SettingsError
from tiering.launch import command_of
from tiering.model.backup import StoreName
from tiering.regions import read_regions
from tiering.settings import list_exported_credentials, load_settings, read_variables

ENVIRONMENT_FILE = "/etc/default/tiering"
MAIN_UNIT = "tiering.service"
GUARD_UNIT = "tiering-guard.service"
UNIT_NAMES = {"postgresql-log": "tiering-wal", "mongodb-log": "tiering-oplog", "heartbeat": "tiering-heartbeat"}

UNIT = """\
[Unit]
Description={description}
Wants={wants}
{order}
RequiresMountsFor={mounts}
StartLimitIntervalSec=0

[Service]
{start}
User={user}
WorkingDirectory={project}
Environment={path}
EnvironmentFile={environment_file}
ExecStart={command}{after_stop}
{restart}
TimeoutStopSec=300
SuccessExitStatus=130
# A flow run that is killed for its memory must not stop the databases.
OOMPolicy=continue
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""

ORDER = "After=network-online.target"
GUARD_ORDER = """\
# Not after network-online.target: the guard must fence a replaced primary that boots while the network is down.
After=network.target
Before=postgresql.service patroni.service mongod.service
""" + "\n".join(f"Before=postgresql@{number}-main.service postgresql-{number}.service" for number in range(14, 19))
GUARD_START = """\
# The databases on this machine start only when the guard is ready to fence them.
Type=notify"""

RESTART = """\
Restart=on-failure
RestartSec=15
# Only the main process gets SIGTERM; `up` stops the workers before their databases. 130: stopped during startup.
KillMode=mixed"""
GUARD_RESTART = """\
Restart=always
RestartSec=1
# The guard's second process must outlive it. That process blocks writes unless a new guard renews the lease.
KillMode=process"""

MAIN_START = """\
# `systemctl start` waits for `up`, and fails if that fails. `up` bounds its own waits.
Type=notify
TimeoutStartSec=infinity"""


def write_current_units(directory: Path) -> tuple[dict[str, str], list[str]]:
    """Generate the systemd units for the current user and directory, as a mapping from unit name to text.

    Also return the names of the exported settings and credentials that the units would lack.
    """
    lines, exported = read_variables()
    names = [name for name in sorted(exported) if name.startswith(("TIERING_", "PREFECT_"))]
    names = [name for name in names if exported[name] != lines.get(name) and name != "TIERING_STACK_DIR"]
    user = pwd.getpwuid(os.geteuid()).pw_name
    path = inherited_environment().get("PATH", os.defpath)
    # Only our own settings are known to be needed. The shell may have the other variables for other programs.
    write = partial(
        write_unit, sys.executable, Path.cwd(), directory.resolve(), user, path, needs_variables=bool(names)
    )
    units = {name: write(command=command) for name, command in _list_service_commands(directory).items()}
    # Not PartOf: each restart of the main unit would interrupt the archivers.
    return {MAIN_UNIT: write(wants=list(units)), **units}, [*names, *list_exported_credentials()]


def _list_service_commands(stack_dir: Path) -> dict[str, list[str]]:
    """Return the `tiering` arguments for each systemd unit besides the main one. Each server gets its own archiver."""
    commands: dict[str, list[str]] = {}
    for service in list_manual_services(stack_dir, Path.cwd()):
        words = MANUAL_COMMANDS[service].split()
        sources: list[str] = []
        with suppress(SettingsError):  # before the first `tiering up`, the embedded servers have no URLs
            sources = list(sources_of(load_settings(), StoreName(words[1]))) if words[0] == "stream" else []
        if len(sources) > 1:
            commands |= {f"{UNIT_NAMES[service]}-{source}.service": [*words, "--source", source] for source in sources}
        else:
            commands[f"{UNIT_NAMES[service]}.service"] = words
    with suppress(SettingsError, PolicyError):
        regions = read_regions(load_settings())
        if regions and regions.lease():
            commands[GUARD_UNIT] = ["guard"]
    return commands


def save_units(units: Mapping[str, str], directory: Path) -> None:
    """Save units as files; raise BadArgument if the directory cannot be written."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, text in units.items():
            (directory / name).write_text(text, encoding="utf-8")
    except OSError as exc:
        hint = "Choose a directory of your own, and copy the units from there with sudo."
        raise BadArgument("save the systemd units in", str(directory), str(exc.strerror), hint) from exc


def write_unit(
    python: str,
    project: Path,
    stack_dir: Path,
    user: str,
    path: str,
    *,
    needs_variables: bool,
    command: Sequence[str] = (),
    wants: Sequence[str] = (),
) -> str:
    """Return the text of a systemd unit file.

    Args:
        python: The interpreter of Tiering's virtual environment.
        path: The value of PATH.
        needs_variables: Whether the service must not start without its environment file.
        command: The arguments for `tiering`. The default runs the supervisor.
        wants: The systemd units that start together with this one.

    Raises:
        BadArgument: One of the paths cannot be written in a unit file.
    """
    for text in (python, str(project), str(stack_dir), path):
        if not text.isprintable() or text.endswith((" ", "\\")):
            cause = "the path has a control character, or ends with a space or a backslash"
            raise BadArgument("write a systemd unit for", repr(text), cause, "Use another directory.")
    arguments = ["-P", "-m", "tiering.cli", *(command or ["up", "--foreground", "--dir", str(stack_dir)])]
    on_stop = command_of("deployments.runtime.unit_status", str(stack_dir))[1:]
    is_guard = list(command) == ["guard"]
    return UNIT.format(
        order=GUARD_ORDER if is_guard else ORDER,
        restart=GUARD_RESTART if is_guard else RESTART,
        start=GUARD_START if is_guard else "Type=exec" if command else MAIN_START,
        # The monitor reports a stopped archiver, but nothing reports the unit in which the monitor runs.
        after_stop="" if command else f"\nExecStopPost={_join_command(python, on_stop)}",
        description=" ".join(["Tiering", *command]),
        wants=" ".join(["network-online.target", *wants]),
        mounts=f"{_quote(str(project))} {_quote(str(stack_dir))}",
        user=user,
        project=str(project).replace("%", "%%"),
        path=_quote(f"PATH={path}"),
        environment_file=ENVIRONMENT_FILE if needs_variables else f"-{ENVIRONMENT_FILE}",
        command=_join_command(python, arguments),
    )


def _join_command(python: str, arguments: Sequence[str]) -> str:
    return " ".join([_quote(python), *(_quote(word).replace("$", "$$") for word in arguments)])


def _quote(word: str) -> str:
    """Quote a word as systemd.syntax(7) and systemd.unit(5) require."""
    escaped = word.replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if set(word) & set(" \\\"'") else escaped
