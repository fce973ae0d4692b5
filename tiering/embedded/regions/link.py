"""The network link from a replica region to the primary region: a proxy process (relay.py) and its control file."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tiering.embedded.ports import is_port_open
from tiering.embedded.processes import ServerCommand, bare_environment
from tiering.embedded.state import StackState, write_private


class RegionLink:
    """Simulates the network between two regions by forwarding local ports to the other region's services.

    Its process, ports and files are named `line`.

    Args:
        state: The saved state of the local region.
        targets: For each remote service, a function that returns its current port. If empty, the routes are not
            changed.
    """

    name = "line"

    def __init__(self, state: StackState, targets: Mapping[str, Callable[[], int]]) -> None:
        self._state = state
        self._targets = targets
        self._file = state.directory / "line.json"
        self.port_names = tuple(f"line.{service}" for service in targets)

    def port(self, service: str) -> int:
        """Return the local port that is forwarded to a service."""
        return self._state.port(f"line.{service}")

    def change(self, *, delay_ms: int | None = None, is_cut: bool | None = None) -> None:
        """Set the delay, or cut or restore the link, for open connections too. Omitted settings are kept."""
        control = json.loads(self._file.read_text()) if self._file.exists() else {"delay_ms": 0, "is_cut": False}
        if self._targets:
            control["ports"] = [[self.port(service), target()] for service, target in self._targets.items()]
            control["mongo_ports"] = [self.port("mongo")] if "mongo" in self._targets else []
        control |= {} if delay_ms is None else {"delay_ms": delay_ms}
        control |= {} if is_cut is None else {"is_cut": is_cut}
        write_private(self._file, json.dumps(control) + "\n")

    @property
    def is_cut(self) -> bool:
        """Return whether the link is cut."""
        return bool(json.loads(self._file.read_text())["is_cut"])

    def prepare(self) -> None:
        """Write the current routes to the control file."""
        self.change()

    def commands(self) -> Sequence[ServerCommand]:
        """Return the command that starts the relay."""
        arguments: list[str | Path] = [sys.executable, "-I", Path(__file__).with_name("relay.py"), self._file]
        log = self._state.directory / "logs" / "line.log"
        return [ServerCommand(self.name, arguments, log, bare_environment(self._state.directory))]

    def is_ready(self) -> bool:
        """Return whether the relay listens on all its ports."""
        return all(is_port_open(self.port(service)) for service in self._targets)

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Do nothing: the relay has no password."""

    def provision(self) -> None:
        """Update the routes to the other region's current ports."""
        self.change()
