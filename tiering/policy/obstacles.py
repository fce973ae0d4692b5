"""Data classes for obstacles: problems that make it unsafe to move data out of a table or collection.

`tiering init`, `tiering doctor` and `tiering install` report these problems.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from tiering import errors

CHANGE_STREAMS = "change_streams"
SHARDING = "sharding"
"""The name under which a collection's `acknowledge` setting accepts the risks of sharding. For tables, see
inventory.py.
"""
DEEP_ARCHIVE = "deep_archive"
TTL_INDEX = "ttl:"
UNIQUE_INDEX = "unique:"
"""The prefixes of the names under which `acknowledge` accepts an index of a collection."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """A reason why tiering a table or collection may be unsafe, with its remedy.

    Attributes:
        name: The name to list under `acknowledge` in the policy file to accept the risk. Empty if that is not possible.
        partition: The partition that cannot be moved. Empty if the problem concerns the whole dataset.
        is_of_role: Whether the problem depends on the database role, so that another role may not have it.
    """

    cause: str
    remedy: str
    is_blocking: bool = True
    name: str = ""
    partition: str = ""
    is_of_role: bool = False


def unacknowledged(obstacles: Iterable[Obstacle], names: Collection[str]) -> list[Obstacle]:
    """List the problems that the user has not accepted by listing their name in `names`, blocking problems first."""
    remaining = (obstacle for obstacle in obstacles if obstacle.name not in names)
    return sorted(remaining, key=lambda obstacle: not obstacle.is_blocking)


def reject_blocking(operation: str, subject: str, obstacles: Iterable[Obstacle]) -> None:
    """Raise SchemaMismatch if any of these problems blocks the operation. The error lists all blocking causes and
    remedies.
    """
    if blocking := [obstacle for obstacle in obstacles if obstacle.is_blocking]:
        causes = "; ".join(obstacle.cause for obstacle in blocking)
        remedies = " ".join(dict.fromkeys(obstacle.remedy for obstacle in blocking))
        raise errors.SchemaMismatch(operation, subject, causes, remedies)
