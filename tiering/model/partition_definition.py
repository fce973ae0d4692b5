"""Data classes that record how a PostgreSQL partition's definition differs from that of its parent table.

`tiering untier` needs this record to recreate the partition when it moves rows back into the application's table.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum


class RebuildPhase(StrEnum):
    """The phase of recreating a partition in which a recorded DDL statement runs.

    In the first two phases, the partition is in the schema `tiering_stage`.
    """

    EMPTY = "empty"
    FOREIGN_KEYS = "foreign_keys"
    FILLED = "filled"
    ROW_SECURITY = "row_security"
    ATTACHED = "attached"


@dataclass(frozen=True, slots=True)
class PartitionDefinition:
    """The indexes, constraints and other details in which a partition differed from its parent table.

    `tiering untier` uses this record to recreate the partition. Everything else is taken from the parent table.

    Attributes:
        version: The version of this format, or 0 if the partition was moved without a complete record.
        columns: The name and Iceberg field ID of each column, in the partition's order.
        index_names: Maps each index of the parent to the partition's index. Empty means that `statements` creates it.
        constraint_names: Maps the parent's foreign key and NOT NULL constraint names to the partition's, if they
            differ.
        statements: The DDL statements to run, in order.
    """

    version: int = 0
    columns: tuple[tuple[str, int], ...] = ()
    index_names: dict[str, str] = field(default_factory=dict)
    constraint_names: dict[str, str] = field(default_factory=dict)
    statements: tuple[tuple[RebuildPhase, str], ...] = ()

    def statements_of(self, *phases: RebuildPhase) -> list[str]:
        """List the DDL statements to run in the given phases of recreating the partition."""
        return [statement for phase, statement in self.statements if phase in phases]
