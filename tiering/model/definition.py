"""A dataset's definition: the policy settings needed to interpret its moved rows, such as the key."""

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
    """The policy settings needed to interpret a dataset's moved rows, as recorded in the ledger.

    Attributes:
        hot: the kind of store.
        source, source_identity: the hot table or collection, and an identity that a rename keeps.
        time_column, subject: for a child, the columns of the topmost table that it inherits. Others have no subject.
        key: as the policy names it. Append-only tables have none, nor do documents, which `_id` identifies.
        time_format, time_zone: of a table. Those of documents are recorded per unit, because they may be widened.
        fields: (name, path, type) of the declared fields of documents, in the order of their field ids.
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
        """Build a dataset's definition from its policy, leaving the table and column identities empty."""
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
        """Read what `to_json` wrote."""
        fields = json.loads(text)
        fields["time_column"] = PinnedColumn(**fields["time_column"])
        fields["subject"] = PinnedColumn(**fields["subject"])
        fields["key"] = tuple(PinnedColumn(**column) for column in fields["key"])
        fields["fields"] = tuple(map(tuple, fields["fields"]))
        return cls(**fields)

    def to_json(self) -> str:
        """Serialize the definition for storage in the ledger."""
        return json.dumps(asdict(self))

    @property
    def row_identity(self) -> tuple[str, ...]:
        """The names of the columns that identify a row in every tier: the key columns, then the time column."""
        if not self.key:
            return ()
        return tuple(dict.fromkeys(column.name for column in (*self.key, self.time_column)))
