"""Data classes for a dataset's definition: the policy settings that are needed to interpret its moved rows.

Examples of such settings are the key columns and the time column.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from tiering.model import Dataset, Form
from tiering.model.table_time import describe_time_format


@dataclass(frozen=True, slots=True)
class PinnedColumn:
    """A column's name, with an identifier that survives a rename. `identity` is empty if it is unknown."""

    name: str
    identity: str = ""


@dataclass(frozen=True, slots=True)
class Definition:
    """The policy settings that are needed to interpret a dataset's moved rows, as saved in Tiering's metadata tables.

    Attributes:
        hot: The system that stores the hot tier, such as "postgresql".
        source, source_identity: The name of the hot table or collection, and an identifier that survives a rename.
        time_column: The time column. A child dataset inherits it from its topmost parent table.
        subject: The column that identifies a person. It is only set for a child dataset, which inherits it too.
        key: The key columns as written in the policy file. Empty for append-only tables and for MongoDB collections.
        time_format, time_zone: How a table's times are encoded. For collections, these may be widened later, so they
            are recorded per time range instead.
        fields: The (name, path, type) of each declared document field, in the order of the Iceberg field IDs.
    """

    hot: str
    source: str = ""
    source_identity: str = ""
    parent: str = ""
    time_column: PinnedColumn = PinnedColumn("")
    key: tuple[PinnedColumn, ...] = ()
    subject: PinnedColumn = PinnedColumn("")
    time_format: str = ""
    time_zone: str = ""
    fields: tuple[tuple[str, str, str], ...] = ()

    @classmethod
    def of(cls, dataset: Dataset) -> Definition:
        """Extract from a dataset's policy the settings that are needed to interpret its moved rows.

        The rename-proof identifiers of the table and its columns are left empty.
        """
        if not dataset.has_rows:
            return cls(dataset.hot)
        time_column = PinnedColumn(dataset.time_path or dataset.root.time_column)
        if dataset.form is Form.DOCUMENTS:
            fields = tuple((field.name, field.path, str(field.kind)) for field in dataset.fields)
            return cls(dataset.hot, dataset.hot_collection, time_column=time_column, fields=fields)
        return cls(
            hot=dataset.hot,
            source=dataset.hot_table,
            parent=dataset.parent.name if dataset.parent else "",
            time_column=time_column,
            key=() if dataset.append_only else tuple(map(PinnedColumn, dataset.table_key or dataset.key)),
            subject=PinnedColumn(dataset.root.subject if dataset.parent else ""),
            time_format=describe_time_format(dataset),
            time_zone=dataset.time_zone,
        )

    @classmethod
    def from_json(cls, text: str) -> Definition:
        """Parse a `Definition` from the JSON text that `to_json` produced."""
        fields = json.loads(text)
        fields["time_column"] = PinnedColumn(**fields["time_column"])
        fields["subject"] = PinnedColumn(**fields["subject"])
        fields["key"] = tuple(PinnedColumn(**column) for column in fields["key"])
        fields["fields"] = tuple(map(tuple, fields["fields"]))
        return cls(**fields)

    def to_json(self) -> str:
        """Serialize this object as JSON, to be saved in Tiering's metadata tables."""
        return json.dumps(asdict(self))

    @property
    def row_identity(self) -> tuple[str, ...]:
        """The names of the columns that identify a row in every tier: the key columns, then the time column."""
        if not self.key:
            return ()
        return tuple(dict.fromkeys(column.name for column in (*self.key, self.time_column)))
