"""The interface that each embedded server, such as PostgreSQL or Redis, implements so that `Stack` can run it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from tiering.embedded.processes import ServerCommand


class EmbeddedService(Protocol):
    """A service of one or more processes. All methods are idempotent."""

    @property
    def name(self) -> str:
        """The service's name, such as "postgres" or "redis"."""

    @property
    def port_names(self) -> Sequence[str]:
        """The names under which the service's ports are saved in stack.json."""

    def prepare(self) -> None:
        """Create directories and write the configuration, before the service starts."""

    def commands(self) -> Sequence[ServerCommand]:
        """Return one command for each process."""

    def is_ready(self) -> bool:
        """Return whether all of the service's servers accept requests. Do not raise if a server is not ready."""

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Switch the running servers to the new password; call `notify_clients` just before the old one is refused."""

    def provision(self) -> None:
        """Create databases, buckets or cluster membership, once the service is ready."""
