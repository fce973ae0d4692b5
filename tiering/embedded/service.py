"""The interface between `Stack` and the services that it runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from tiering.embedded.processes import ServerCommand


class EmbeddedService(Protocol):
    """A service of one or more processes. All methods are idempotent."""

    @property
    def name(self) -> str:
        """Its name in SERVICES."""

    @property
    def port_names(self) -> Sequence[str]:
        """The names under which its ports are recorded."""

    def prepare(self) -> None:
        """Create directories and write the configuration, before the service starts."""

    def commands(self) -> Sequence[ServerCommand]:
        """Return one command for each process."""

    def is_ready(self) -> bool:
        """Return whether every server accepts requests. A server that does not is no error."""

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Switch the running servers to the new password; call `notify_clients` just before the old one is refused."""

    def provision(self) -> None:
        """Create databases, buckets or cluster membership, once the service is ready."""
