"""Data classes for the details that each step of a move saves in Tiering's metadata.

Later steps of the move, `tiering undo` and the cleanup job read these details. All details of a move are stored in one
flat JSON object, in the column `tiering.move.details`. Each class here covers the keys that one kind of work uses.

To read details, use an attribute of `MoveRecord`, such as `move.expiry`. To write details, pass an instance of one of
these classes to `MoveContext.advance`, which saves only the attributes that were given to the constructor.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from enum import StrEnum
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field

from tiering.model import State, StorageClass, Tier, TimeFormat
from tiering.model.partition_definition import PartitionDefinition

FingerprintJson = dict[str, Any]
"""A row count and per-column checksums (a fingerprint), as unparsed JSON. Most readers do not need it parsed."""

_KEYS = {
    "is_checked": "checked",
    "is_copied_at_check": "copied_at_check",
    "resume_state": "quarantined_at",
    "has_unretired_source": "unsettled",
    "superseded": "before",
    "name": "partition",
    "definition": "partition_definition",
    "undone_generation": "undone",
    "object_key": "key",
    "stage_table": "stage",
    "late_table": "late",
    "compressed_fingerprint": "rows",
    "segments_stamp": "stamp",
    "copied_fingerprint": "print",
    "ids_digest": "ids",
    "untyped_counts": "untyped",
    "trash_collections": "sources",
    "has_replaced_documents": "replaced",
    "unusual_reason": "unusual",
    "is_accepted": "accepted",
    "number": "delete",
    "selected_count": "selected",
    "is_undone": "given_back",
    "mark_number": "mark",
}
"""The stored JSON key of each attribute whose name differs from its key. SQL statements use the keys."""


class Remedy(StrEnum):
    """A command that fixes one reason why moves were blocked (quarantined), and lets those moves continue."""

    CONVERT = "convert"
    RESOLVE_CONFLICTS = "conflicts"


class SupersededCopy(BaseModel):
    """Describes the copy of a time range's rows that a move replaced, so that an undo can restore its record."""

    model_config = ConfigDict(frozen=True, populate_by_name=True, defer_build=True)

    tier: Tier
    row_count: int = Field(validation_alias="rows", serialization_alias="rows")
    sha256: str = ""
    fingerprint: FingerprintJson | None = None


class DetailsRecord(BaseModel):
    """The base class for typed views of a move's `details` JSON object. Each subclass reads and writes some of the
    keys.
    """

    model_config = ConfigDict(
        frozen=True, populate_by_name=True, alias_generator=lambda name: _KEYS.get(name, name), defer_build=True
    )

    @classmethod
    def from_json(cls, stored: Mapping[str, object]) -> Self:
        """Parse the stored JSON object. An attribute whose key is missing or null gets its default."""
        return cls.model_validate({key: value for key, value in stored.items() if value is not None})

    def to_json(self) -> dict[str, object]:
        """Return the attributes that were set, under their stored keys."""
        return self.model_dump(mode="json", by_alias=True, exclude_unset=True)

    def __or__(self, other: DetailsRecord) -> MoveDetails:
        """Combine two records, so that one statement saves both. If both set a key, the right one wins."""
        return MoveDetails.model_validate(self.to_json() | other.to_json())


class MoveDetails(DetailsRecord):
    """The progress details that are common to all kinds of moves. Other JSON keys are kept unparsed in
    `model_extra`.
    """

    model_config = ConfigDict(extra="allow")

    is_checked: bool = False
    """Whether the data quality check has passed or was overridden."""
    checked_count: int | None = None
    """The number of rows that the data quality check read. For a merge, these are only the newly written rows."""
    has_validation: bool = False
    """Whether the data quality check has stored a validation result."""
    is_copied_at_check: bool | None = None
    """Whether the check step already made the copy. The copy step clears this, so that a retry copies again."""
    resume_state: State | None = None
    """The state in which a move that failed a check continues, once the user has run `tiering release UNIT`."""
    remedy: Remedy | None = None
    """The command that releases this move from its quarantine once it has fixed the cause."""
    is_unequal: bool = False
    """Whether the move was stopped (quarantined) because the new copy differs from its source."""
    superseded: SupersededCopy | None = None
    """The copy of the rows that this move replaced. It is set by a merge, expiry, untier, delete, update or
    conversion.
    """
    undone_generation: int = 0
    """The version number that the time range received when this move was undone or cancelled. Otherwise 0."""
    reserved_bytes: int = 0
    """The bytes of `sweep.disk_budget` that are reserved for this move while it is unfinished."""
    copied_fingerprint: FingerprintJson | None = None
    """The checksum of the documents or TimescaleDB chunks, as they were read from the source."""


class LakeFileDetails(DetailsRecord):
    """Describes the Parquet file that a move has written to S3."""

    object_key: str = ""
    sha256: str = ""
    row_bytes_max: int = 0
    """The size of the file's largest row. cold_rows.sql uses it to choose how many rows PostgreSQL fetches at once."""
    field_id_max: int | None = None
    """The highest Iceberg field id in the file. Columns added later read as their initial default in all its rows."""
    fingerprint: FingerprintJson | None = None
    """The checksum of the file's rows, once the file has been verified."""


class PartitionDetails(DetailsRecord):
    """Describes a partition that a move detached from the application's table, so that it can be recreated."""

    name: str = ""
    definition: PartitionDefinition | None = None


class MergeDetails(DetailsRecord):
    """The progress of a merge, which adds newly written rows to a time range that was already moved."""

    stage_table: str = ""
    """The staging table in which the merge builds the new version of a warm table."""
    kept_fingerprint: FingerprintJson | None = None
    """The checksum of the previously moved rows in the new Parquet file. It is cleared once the file is verified."""
    written_columns: tuple[str, ...] = ()
    """The columns that the checksum of the previously moved rows (`kept_fingerprint`) covers."""
    late_table: str = ""
    """The table in the warm database that contains the newly written rows."""
    has_replaced_documents: bool = False
    """Whether the merge has overwritten warm documents. Their old versions are kept for an undo."""


class CompressionDetails(DetailsRecord):
    """The progress of compressing a warm table."""

    compressed_fingerprint: FingerprintJson | None = None
    """The checksum of the rows before their compression."""
    segments_stamp: str = ""
    """Identifies the state of the compressed table when its checksum was verified, so that later changes are
    noticed.
    """


class DirectExportDetails(DetailsRecord):
    """The progress of exporting TimescaleDB chunks, or the rows of an ordinary table, directly to S3."""

    chunks_stamp: str = ""
    """Identifies the state of the chunks when they were copied. Any later change of the chunks gives another value."""
    rows_stamp: str = ""
    """Identifies the row versions that an export in place takes. It is empty for every other move."""
    outdated_at: datetime | None = None
    """When the move was cancelled because the chunks or rows had changed."""
    is_oversized: bool = False
    """Whether the move was cancelled because its rows are too many for one transaction."""
    is_batched: bool = False
    """Whether the rows were taken from the table in batches instead."""
    child_rows: Mapping[str, int] = {}
    """How many rows of each child dataset wait in its holding table, once the batches are done."""


class DocumentDetails(DetailsRecord):
    """The progress of a move of MongoDB documents."""

    copied_bytes: int = 0
    """The total size of the documents that were read from the source collection."""
    ids_digest: str = ""
    """A hash of the copied `_id`s, to detect a change of the source collection before the commit."""
    untyped_counts: dict[str, int] = Field(default_factory=dict)
    """For each field that the policy declares, the number of its values that do not have the declared type."""
    has_unretired_source: bool | None = None
    """True while the move is committed but its documents are still in the source. Set to None to clear the flag."""
    trash_collections: dict[str, str] | None = None
    """For the `hot` and the `warm` database, the collection that keeps the removed documents for an undo."""


class StorageClassDetails(DetailsRecord):
    """Describes a change of the S3 storage class of a time range's objects."""

    storage_class: StorageClass = StorageClass.STANDARD
    class_before: StorageClass = StorageClass.STANDARD
    etag: str = ""
    """The ETag of the object in its new storage class."""


class ExpiryDetails(DetailsRecord):
    """Says when and why rows were removed at the end of their retention period."""

    overdue_at: datetime | None = None
    """When a move out of the hot tier found that its rows were already past their retention."""
    expired_at: datetime | None = None
    """When the rows expired. It is also set on a delete that applied the retention periods of single tenants."""
    unusual_reason: str = ""
    keep_until: datetime | None = None
    """Until when the rows are kept for an undo, if the expiry looked like a mistake."""
    is_accepted: bool = False
    """Whether an operator has confirmed that the expiry is intended."""
    is_discard: bool = False
    """Whether `tiering discard` made this expiry. That command expires parent and child tables separately."""


class CorrectionDetails(DetailsRecord):
    """Describes what `tiering delete`, `update` or `convert` did to one time range."""

    number: int = 0
    """The number of this delete, update or conversion. All time ranges that one command changed share the number."""
    selected_count: int = 0
    """The number of selected rows. It is not stored for a conversion, which changes all rows."""
    tier: Tier = Tier.HOT
    """The tier in which the time range was when its rows were selected."""
    time_format: TimeFormat = TimeFormat.DATE
    time_zone: str = ""
    """The time zone that was used, with `time_format`, to read the times of the deleted documents.

    Both are recorded because the policy may change before an undo.
    """
    table_identity: str = ""
    """The identity of the table whose rows were selected. Empty for documents."""
    is_undone: bool = False
    """Whether `tiering undo` has restored the rows."""
    restored_count: int = 0


class ReopenDetails(DetailsRecord):
    """Describes the removal of the moved versions of rows that were inserted again and wait for `move_when`."""

    reopened_count: int = 0
    """The number of such rows."""
    hot_mark_number: int = 0
    """The counter that was written to the hot database when it had the rows. A lower value there reveals a restore."""


class UpdateDetails(DetailsRecord):
    """What `tiering update` saves about one time range, in addition to the `CorrectionDetails`."""

    updated_field_ids: tuple[int, ...] = ()
    """The Iceberg field ids of the columns that the update sets."""
    update_digest: str = ""
    """A hash of the update's statement. Empty if the move undoes or repeats another update."""
    suppressed_triggers: tuple[str, ...] = ()
    """The triggers and rules that were suppressed while hot rows were updated. An undo suppresses them too."""
    skipped_count: int = 0
    """The number of rows that an undo had to skip. They remain updated, so the move does not count as undone."""


class UntierDetails(DetailsRecord):
    """What `tiering untier` saves after it has moved a time range back to the hot database."""

    mark_number: int = 0
    """The counter that was written to the hot database after the rows returned. A lower value there reveals a
    restore.
    """
