"""Data classes for handling an application's migration of a table whose older rows Tiering has already moved.

The classes are used to detect that the migration changed the table, and to convert the moved rows to match.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum

from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.model.unfinished import ALL_TIME, TimeSpan

_DIGEST_PREFIX = "sha256:"  # no SQL expression begins like this

TRUNCATED = "was truncated"
REPLACED = "was replaced by another table"
"""The value of `ValueChange.cause` when the application has replaced its table with another table."""

REKEYED = "had the keys or times of nearly all its rows changed"
"""The value of `ValueChange.cause` when an UPDATE has changed the columns by which sampled rows are recognized."""

LOST = "lost its values in the warm rows when its type was dropped"
"""The value of `ValueChange.cause` when moved rows lost a column's values because the column's type was dropped."""


class ChangeKind(StrEnum):
    """How a migration has made the moved rows differ from the hot table's."""

    VALUES = "values"
    """The values in a column were changed."""
    TYPE = "type"
    """A column's type was changed, and the type in the moved rows cannot be widened to match."""
    TEXT = "text"
    """An enum or composite type was altered, so the text that is stored in Parquet files is no longer valid."""
    ROWS = "rows"
    """The table was truncated or replaced, or its rows got other keys or times."""


@dataclass(frozen=True, slots=True)
class ValueChange:
    """A change that a migration made to the application's table, and that has not been applied to the moved rows yet.

    Attributes:
        field_id: The Iceberg field ID of the changed column, or 0 for a change of whole rows.
        cause: What happened, as a phrase that follows the column's name in a message.
        is_certain: Whether Tiering can convert the moved rows without asking the user how, because the conversion is
            known or would fail on any wrong value.
        renamed_labels, added_attributes: The renamed enum labels, and the number of new attributes of a composite type.
    """

    kind: ChangeKind
    field_id: int
    cause: str
    is_certain: bool = False
    renamed_labels: dict[str, str] = field(default_factory=dict)
    added_attributes: int = 0

    @property
    def is_relabelling(self) -> bool:
        """Whether only the text form of the values changed, because enum labels were renamed or attributes were
        added.
        """
        return self.is_certain and bool(self.renamed_labels or self.added_attributes)


@dataclass(frozen=True, slots=True)
class ColumnFacts:
    """A column of the application's table, as PostgreSQL's system catalog describes it.

    Attributes:
        version: A value that changes whenever the column is altered.
        has_default: Whether the column has a default value or is an identity column.
    """

    name: str
    pg_type: str
    version: str
    is_not_null: bool
    has_default: bool
    is_generated: bool


@dataclass(frozen=True, slots=True)
class TypeFacts:
    """The definition of a PostgreSQL enum type (its labels by OID) or composite type (its attribute numbers)."""

    labels: dict[str, str]
    attributes: list[int]
    is_array: bool


@dataclass(frozen=True, slots=True)
class TableFacts:
    """What PostgreSQL's catalog says about an application's table. Columns and types are keyed by Iceberg field ID.

    Attributes:
        file_number: Identifies the table's data file, and changes when the table is rewritten.
        sealed_identity: The identity of Tiering's own `_sealed` table. If this changes too, the whole database was
            restored or upgraded.
    """

    signature: str = ""
    identity: str = ""
    file_number: int = 0
    columns: dict[int, ColumnFacts] = field(default_factory=dict)
    types: dict[int, TypeFacts] = field(default_factory=dict)
    sealed_identity: str = ""


@dataclass(frozen=True, slots=True)
class SampledRow:
    """A sample row from the application's table, saved to detect later whether a migration has changed its values.

    `hashes` maps each column's Iceberg field ID to a 16-bit hash of the value, or to None for NULL.
    """

    time: str
    ctid: str
    xmin: str
    key_hash: int
    hashes: dict[int, int | None]


@dataclass(frozen=True, slots=True)
class Conversion:
    """The saved state of one `tiering convert`, which applies a migration to moved rows and may take several attempts.

    Attributes:
        number: An ID from the same sequence as move IDs. Old copies that earlier moves kept for undo are not converted.
        expressions: The user's SQL expression for each column, by Iceberg field ID. Once the conversion has
            finished, only their digests are stored.
        retyped: For each column whose type changed, maps the new field ID to the old field ID.
        times: The time zone and date style at the start. They apply until the end, even if the database's settings
            change.
    """

    number: int = 0
    expressions: dict[int, str] = field(default_factory=dict)
    retyped: dict[int, int] = field(default_factory=dict)
    discards_rows: bool = False
    is_finished: bool = True
    times: TimeSettings = TIERING_TIMES

    def digest(self, expression: str) -> str:
        """Hash an expression, in which spacing and case matter only within quotes. A digest is returned as it is."""
        if expression.startswith(_DIGEST_PREFIX):
            return expression
        tokens = re.findall(r"""('(?:\\.|[^'])*'|"[^"]*"|\$.*\$)|(\w+|\S)""", expression, re.DOTALL)
        text = repr([self.number, *(quoted or plain.lower() for quoted, plain in tokens)])
        return _DIGEST_PREFIX + hashlib.sha256(text.encode()).hexdigest()

    def redacted(self) -> Conversion:
        """Return a finished conversion without the text of its expressions, which can name a person."""
        if not self.is_finished:
            return self
        return replace(self, expressions={field_id: self.digest(text) for field_id, text in self.expressions.items()})


@dataclass(frozen=True, slots=True)
class OpenUpdate:
    """The saved state of a `tiering update`, or of its undo, that has not finished.

    Attributes:
        digest: A hash that identifies the update statement. Empty for an undo.
        field_ids: The columns being updated. Changes to them are not reported as a migration in the meantime.
        columns: The table's column names and types at the start. The rows saved for undo have the same columns.
        times: The time zone and date style at the start, which apply until the end.
        span: The times of the selected rows.
    """

    number: int
    digest: str
    field_ids: frozenset[int]
    columns: tuple[str, ...] = ()
    times: TimeSettings = TIERING_TIMES
    span: TimeSpan = ALL_TIME


@dataclass(frozen=True, slots=True)
class MigrationState:
    """What Tiering remembers about an application's table in order to detect migrations and apply them to moved rows.

    Columns are identified by their Iceberg field IDs.

    Attributes:
        horizon: The end of the newest time range that has moved or is about to. Only later rows are sampled.
        discarded: The columns whose moved values `tiering untier` does not need to bring back.
        copied_from: For each column that `tiering convert` filled from another column, that other column.
        ignored: The columns that the application routinely updates in bulk.
        conversion: The latest run of `tiering convert`.
        lost: The columns to report as having lost their values, once the dropped table exists again.
        discard_number: The number of the last conversion that discarded the moved rows.
    """

    facts: TableFacts = field(default_factory=TableFacts)
    horizon: datetime | None = None
    changes: tuple[ValueChange, ...] = ()
    discarded: frozenset[int] = frozenset()
    copied_from: dict[int, int] = field(default_factory=dict)
    ignored: frozenset[int] = frozenset()
    conversion: Conversion = field(default_factory=Conversion)
    lost: frozenset[int] = frozenset()
    discard_number: int = 0
    open_update: OpenUpdate | None = None

    @property
    def is_in_step(self) -> bool:
        """Whether the moved rows have followed every known migration and update."""
        return not self.changes and self.conversion.is_finished and self.open_update is None

    @property
    def is_replaced(self) -> bool:
        """Whether the table was replaced, and the user must still decide if the new table inherits the moved rows."""
        return any(change.cause == REPLACED for change in self.changes)
