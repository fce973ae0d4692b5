"""Choose which fields of a MongoDB collection get their own Parquet columns, based on a sample of documents.

The result is the settings `fields` and `late` of the policy file that `tiering init` drafts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from tiering.model import EXACT_COLUMN, Dataset, Span
from tiering.model.document_time import TimeField
from tiering.policy.spans import add_span

FIELDS_MAX = 40
SHARE_MIN = 0.05
"""The fraction of documents that must contain a field for it to get its own Parquet column.

This also excludes the keys of subdocuments that are used as maps.
"""
MEAN_BYTES_MAX = 512
"""The largest average size of a field that gets its own Parquet column.

Such a field is stored twice: in its column and in the raw document.
"""

_COLUMN_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,62}")
_IMPLICIT_COLUMNS = ("_id", "_raw", "_md5", EXACT_COLUMN)
_BSON_TYPES = {
    "text": {"string", "objectId"},
    "long": {"int", "long"},
    "double": {"int", "long", "double"},
    "decimal": {"int", "long", "decimal"},
    "bool": {"bool"},
    "date": {"date"},
    "uuid": {"uuid"},
}
"""The BSON types that each column type accepts, narrowest first. A field that fits none gets the type `json`."""


@dataclass(frozen=True, slots=True)
class SampledField:
    """Statistics about one field in a sample of MongoDB documents.

    They are its path, its BSON types, the fraction (`share`) of documents in which it is not null, and its mean size.
    """

    path: str
    types: frozenset[str]
    share: float
    mean_bytes: float


def draft_fields(sample: Sequence[SampledField], dataset: Dataset) -> tuple[dict[str, object], list[str]]:
    """Choose the document fields that get their own columns, and return the policy's `fields` setting for them.

    The most common fields come first. The second result lists the paths of the fields that get no column.
    """
    taken_names = {*_IMPLICIT_COLUMNS, dataset.time_column.lower()}  # SQL ignores their case
    fields: dict[str, object] = {}
    omitted_paths = []
    for field in sorted(sample, key=lambda field: ("." in field.path, -field.share, field.path)):
        if field.path in ("_id", dataset.time_path or dataset.time_column):
            continue
        name = re.sub("[-. ]", "_", field.path)
        has_name = all(field.path.split(".")) and _COLUMN_NAME.fullmatch(name) and name.lower() not in taken_names
        if not has_name or len(fields) == FIELDS_MAX or not _is_worth_a_column(field):
            omitted_paths.append(field.path)
            continue
        taken_names.add(name.lower())
        kind = next((kind for kind, types in _BSON_TYPES.items() if field.types <= types), "json")
        fields[name] = kind if name == field.path else {"path": field.path, "type": kind}
    return fields, omitted_paths


def has_late_documents(documents: Sequence[Mapping[str, Any]], time: TimeField, age: Span) -> bool:
    """Return whether the ObjectIds of a sample show a document that was old enough to move when it was inserted.

    The first day of the collection does not count, because it may have been filled by an import.
    """
    created = []
    for document in documents:
        if created_at := getattr(document.get("_id"), "generation_time", None):
            created.append((created_at, time.instant(document.get(time.name))))
    first_at = min((created_at for created_at, _ in created), default=None)
    for created_at, at in created:
        if at and first_at and created_at - first_at > timedelta(days=1) and add_span(at, age) < created_at:
            return True
    return False


def _is_worth_a_column(field: SampledField) -> bool:
    """Return whether a field is scalar, common and small enough to get its own column.

    Arrays and subdocuments are converted to JSON one by one, which slows every move.
    """
    is_scalar = field.types.isdisjoint({"array", "object"})
    return is_scalar and field.share >= SHARE_MIN and field.mean_bytes <= MEAN_BYTES_MAX
