"""The line from a region to the one that takes writes: a process (relay.py) and the file that it obeys."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tiering.embedded.processes import Command, bare_environment
from tiering.embedded.state import State, write_private


class Line:
    """Leads to ports of another region.

    Args:
        state: of the region where it begins.
        targets: names of services, and where each is now; none: it leads where it did.
    """

    name = "line"

    def __init__(self, state: State, targets: Mapping[str, Callable[[], int]]) -> None:
        self._state, self._targets = state, targets
        self._file = state.directory / "line.json"
        self.port_names = tuple(f"line.{service}" for service in targets)

    def port(self, service: str) -> int:
        """Return the port here that leads to a service there."""
        return self._state.port(f"line.{service}")

    def change(self, *, delay_ms: int | None = None, is_cut: bool | None = None) -> None:
        """Slow the line, cut it or mend it, with what runs over it now; what is not given stays."""
        words = json.loads(self._file.read_text()) if self._file.exists() else {"delay_ms": 0, "is_cut": False}
        if self._targets:
            words["ports"] = [[self.port(service), target()] for service, target in self._targets.items()]
            words["mongo_ports"] = [self.port("mongo")] if "mongo" in self._targets else []
        words |= {} if delay_ms is None else {"delay_ms": delay_ms}
        words |= {} if is_cut is None else {"is_cut": is_cut}
        write_private(self._file, json.dumps(words) + "\n")

    @property
    def is_cut(self) -> bool:
        """Return whether the link is cut."""
        return bool(json.loads(self._file.read_text())["is_cut"])

    def prepare(self) -> None:
        """Write down where it leads today."""
        self.change()

    def commands(self) -> Sequence[Command]:
        """Start the relay."""
        program = Path(__file__).with_name("relay.py")
        log = self._state.directory / "logs" / "line.log"
        return [
            Command("line", [sys.executable, "-I", program, self._file], log, bare_environment(self._state.directory))
        ]

    def is_ready(self) -> bool:
        """Ask whether it listens."""
        for service in self._targets:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", self.port(service))) != 0:
                    return False
        return True

    def adopt(self, tell_clients: Callable[[], None]) -> None:
        """Nothing: it knows no password."""

    def settle(self) -> None:
        """Let it lead to where the other region is now."""
        self.change()
