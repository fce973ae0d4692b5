"""What runs beside the stores until it is told to end: in the foreground of a command, or in the resident process."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable

Tell = Callable[[str], None]
"""Told what a person should know, a line at a time."""


class Service(ABC):
    """A service. Making one reads the settings, so that wrong ones show at once."""

    @abstractmethod
    def run(self, stop: threading.Event) -> None:
        """Work until the event is set.

        Raises:
            TieringError: it cannot go on; started anew it may.
        """

    @abstractmethod
    def status(self) -> str:
        """Say in a line how far it is."""

    @abstractmethod
    def result(self) -> dict[str, object]:
        """Say what was done, for the command's one document."""
