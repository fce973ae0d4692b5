"""A store whose operator adds the nodes, as an `Executor`. It is asked, and not waited for: that may take an hour."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from tiering.stores.operators.port import Resizer


class Operated:
    """One step on such a store. Its nodes are counted once: two who decide the same at once ask for one number."""

    def __init__(self, operator: Resizer) -> None:
        self._operator = operator
        self._nodes, self._hindrance = operator.count(), operator.why_busy()

    def alone(self) -> AbstractContextManager[None]:
        """Need no lock."""
        return nullcontext()

    def hindrance(self) -> str:
        """See `Executor.hindrance`."""
        return self._hindrance

    def count(self) -> int:
        """See `Executor.count`."""
        return self._nodes

    def add(self, nodes: int = 1) -> None:
        """Ask for more nodes."""
        self._operator.resize(self._nodes + nodes)

    def remove(self, nodes: int = 1) -> None:
        """Ask for fewer nodes."""
        self._operator.resize(self._nodes - nodes)

    def is_settled(self) -> bool:
        """See `Executor.is_settled`."""
        return not self._hindrance

    def settle(self) -> None:
        """Leave it to the operator, which ends what it has begun."""
