"""The systemd unit that runs `tiering up --foreground` at boot."""

from __future__ import annotations

import os
import pwd
import sys
from pathlib import Path

from tiering.embedded import inherited_environment
from tiering.errors import BadArgument
from tiering.settings import read_variables

ENVIRONMENT_FILE = "/etc/default/tiering"

UNIT = """\
[Unit]
Description=Tiering
Wants=network-online.target
After=network-online.target
RequiresMountsFor={mounts}
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
WorkingDirectory={project}
Environment={path}
EnvironmentFile={environment_file}
ExecStart={command}
Restart=on-failure
RestartSec=15
# Only the supervisor gets SIGTERM; it stops the workers before their databases. 130: stopped during startup.
KillMode=mixed
TimeoutStopSec=300
SuccessExitStatus=130
# A flow run that is killed for its memory must not stop the databases.
OOMPolicy=continue
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""


def write_current_unit(directory: Path) -> tuple[str, list[str]]:
    """Write the unit for this user and working directory. Also return the shell's variables that `.env` lacks."""
    lines, exported = read_variables()
    names = [name for name in sorted(exported) if name.startswith(("TIERING_", "PREFECT_"))]
    names = [name for name in names if exported[name] != lines.get(name) and name != "TIERING_STACK_DIR"]
    user = pwd.getpwuid(os.geteuid()).pw_name
    path = inherited_environment().get("PATH", os.defpath)
    unit = write_unit(sys.executable, Path.cwd(), directory.resolve(), user, path, needs_variables=bool(names))
    return unit, names


def write_unit(python: str, project: Path, stack_dir: Path, user: str, path: str, *, needs_variables: bool) -> str:
    """Write the text of the unit.

    Args:
        python: the interpreter of our virtual environment.
        path: the value of PATH.
        needs_variables: the service must not start without ENVIRONMENT_FILE.

    Raises:
        BadArgument: a unit cannot name one of the paths.
    """
    for text in (python, str(project), str(stack_dir), path):
        if not text.isprintable() or text.endswith((" ", "\\")):
            cause = "it has a control character, or ends with a space or a backslash"
            raise BadArgument("write a systemd unit for", repr(text), cause, "Use another directory.")
    arguments = ["-P", "-m", "tiering.cli", "up", "--foreground", "--dir", str(stack_dir)]
    return UNIT.format(
        mounts=f"{_quote(str(project))} {_quote(str(stack_dir))}",
        user=user,
        project=str(project).replace("%", "%%"),
        path=_quote(f"PATH={path}"),
        environment_file=ENVIRONMENT_FILE if needs_variables else f"-{ENVIRONMENT_FILE}",
        command=" ".join([_quote(python), *(_quote(word).replace("$", "$$") for word in arguments)]),
    )


def _quote(word: str) -> str:
    """Quote a word as systemd.syntax(7) and systemd.unit(5) require."""
    escaped = word.replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"' if set(word) & set(" \\\"'") else escaped
