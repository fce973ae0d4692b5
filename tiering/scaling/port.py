"""What can scale a store: the port that each kind of installation fills."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol


class Executor(Protocol):
    """Adds nodes to one store and takes them away while it is used.

    A step that broke off anywhere is ended by `settle`; until then `is_settled` says no.
    """

    def alone(self) -> AbstractContextManager[None]:
        """Wait until nobody else changes their number, and keep it so."""

    def hindrance(self) -> str:
        """Say why nothing may be changed from here now, not even settled; empty if it may."""

    def count(self) -> int:
        """Count the nodes that there are to be."""

    def add(self, nodes: int = 1) -> None:
        """Add nodes, each with its share of the work."""

    def remove(self, nodes: int = 1) -> None:
        """Take nodes away whose work the others have by then; nothing of it is lost."""

    def is_settled(self) -> bool:
        """Tell whether every node is there and has its share."""

    def settle(self) -> None:
        """End what was begun."""
