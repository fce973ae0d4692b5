"""The text that `tiering up` prints at its end: addresses, login and next steps."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path

from deployments.external import UI_PATH, WorkerTarget
from deployments.runtime.bringup import monitor_url, ui_url
from deployments.runtime.first_commands import first_commands, is_installed
from deployments.runtime.monitor_settings import LOGIN, read_setting
from tiering.config.prefect_api import start_page


def activate_command() -> str:
    """Return the shell command that activates our virtual environment; empty if it is already active."""
    programs = Path(sys.executable).parent
    is_active = Path(shutil.which("tiering") or "") == programs / "tiering"
    return "" if is_active else f". {shlex.quote(os.path.relpath(programs / 'activate'))}"


def addresses(stack_dir: Path) -> str:
    """Return the lines that name the web pages and their login."""
    if WorkerTarget.read(stack_dir).address:
        login = "TIERING_MONITOR_LOGIN in .env is user:password, for the monitor"
    elif read_setting(Path.cwd(), LOGIN):
        login = f"PREFECT_API_AUTH_STRING in .env is user:password for Prefect, and {LOGIN} for the monitor"
    else:
        login = (
            "PREFECT_API_AUTH_STRING in .env is user:password, for both\n"
            "            (Prefect asks for all of it in one field, the monitor for the two parts)"
        )
    ui_path = "" if WorkerTarget.read(stack_dir).address else UI_PATH
    return f"""\
Prefect UI: {ui_url(stack_dir)}
Start here: {start_page(ui_url(stack_dir) + ui_path)} (moves, backups and drills)
Monitor:    {monitor_url(stack_dir)}
Login:      {login}"""


def next_steps(stack_dir: Path, stop: str) -> str:
    """Return the text that `tiering up` prints at the end; `stop` is the command that stops everything."""
    lines = [addresses(stack_dir)]
    if not is_installed():
        install, move = first_commands()
        if activate := activate_command():
            install = f"{activate} && {install}"
        lines += [f"Next:       {install}", f"            {move}"]
    lines.append(f"Stop:       {stop} (keeps the data)")
    return "\n".join(lines)
