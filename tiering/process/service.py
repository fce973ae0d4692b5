"""The base class for long-running services, such as the WAL archiver and the monitor.

A service runs either in the foreground of a command, or in the background process that starts Prefect flow runs.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable

from tiering import errors

Reporter = Callable[[str], None]
"""Receives a service's progress messages, one line at a time."""


def parse_address(listen: str) -> tuple[str, int]:
    """Split an address of the form `host:port` into host and port. Raises SettingsError if it is malformed."""
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise errors.SettingsError("listen", listen, "invalid address", "Use host:port, such as 127.0.0.1:27018.")
    return host.strip("[]"), int(port)


class Service(ABC):
    """The base class of long-running services. Constructors read the settings, so invalid settings fail early."""

    @abstractmethod
    def run(self, stop: threading.Event) -> None:
        """Run the service until the event `stop` is set.

        Raises:
            TieringError: The service cannot continue. Restarting it may help.
        """

    def is_ready(self) -> bool:
        """Return whether the service has finished starting up, or has nothing to do. Another thread calls this."""
        return True

    @abstractmethod
    def status(self) -> str:
        """Return a one-line description of the service's progress."""

    @abstractmethod
    def result(self) -> dict[str, object]:
        """Return a summary of the work that the service has done, for the command's JSON output."""
