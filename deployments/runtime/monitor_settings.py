"""Choose the settings of the monitoring web page that `tiering up` starts. The user's own settings take precedence."""

from __future__ import annotations

from pathlib import Path

from tiering.embedded import StackState, reclaim_port, write_private
from tiering.process.service import parse_address
from tiering.settings import read_variables

MONITOR = "monitor"
LISTEN = "TIERING_MONITOR_LISTEN"
LOGIN = "TIERING_MONITOR_LOGIN"
HOST = "127.0.0.1"
PORT = 9464
ADDRESS_FILE = "monitor.address"


def read_setting(project: Path, name: str) -> str:
    """Return a variable of the environment or of `.env`; empty if it is not set."""
    lines, exported = read_variables(project / ".env")
    return (lines | exported).get(name, "")


def unless_set(project: Path, defaults: dict[str, str]) -> dict[str, str]:
    """Return the `defaults` that the user has not set in the environment or in `.env`.

    The other defaults must not be passed to a child process, where they would override the user's values in `.env`.
    """
    return {name: value for name, value in defaults.items() if not read_setting(project, name)}


def choose_address(state: StackState, project: Path) -> str:
    """Choose the host:port of a monitor that is about to start, and record it for commands in other shells.

    Raises:
        SettingsError: the user's address is invalid.
    """
    if address := read_setting(project, LISTEN):
        parse_address(address)
    else:
        if not reclaim_port(state.port(MONITOR, preferred=PORT)):
            state.drop_ports(MONITOR)  # another program has taken it
        address = _default_address(state)
    write_private(state.directory / ADDRESS_FILE, address)
    return address


def read_address(state: StackState) -> str:
    """Return the host:port with which the monitor was last started."""
    file = state.directory / ADDRESS_FILE
    return file.read_text(encoding="utf-8") if file.exists() else _default_address(state)


def monitor_url(stack_dir: Path) -> str:
    """Return the URL of the monitor's web page."""
    host, _, port = read_address(StackState(stack_dir.resolve())).rpartition(":")
    if host == "0.0.0.0":
        host = HOST
    return f"http://{host}:{port}"


def _default_address(state: StackState) -> str:
    return f"{HOST}:{state.port(MONITOR, preferred=PORT)}"
