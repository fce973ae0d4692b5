"""Recognize false matches of a numeric ID during the scan for an erased person's remaining data.

An ID such as 42 can equal one of Tiering's own row counts, sizes, times or field IDs by chance, so such matches are
ignored. Matches still count in records that copy values from rows, such as the sample rows of data quality checks and
the key ranges of Parquet files.
"""

from __future__ import annotations

from tiering.erasure.plan import DataSubject
from tiering.model.subjects import IdType, canonical_text

COMMON_DIGITS_MAX = 10
"""A numeric user ID with up to this many digits may equal one of Tiering's own counts or sizes by chance."""

NUMBERS_NOT_COVERED = (
    "an ID that is a number, where numbers occur by chance: numeric columns other than a subject, and their "
    "statistics; Tiering's records of moves, columns, checks, backups and erasures; the audit trail apart from its "
    "reasons; Iceberg's table metadata and, for a single digit, its manifests"
)

AUDIT_DETAILS = "tiering.audit.details"
COLUMNS_WITH_NUMBERS = frozenset(
    {
        AUDIT_DETAILS,
        "tiering.backup.facts",
        "tiering.compliance_record.body",
        "tiering.erasure.certificate",
        "tiering.erasure_place.details",
        "tiering.hot_mark.mark",
        "tiering.late_rule.columns",
        "tiering.late_unit.unused",
        "tiering.move.details",
        "tiering.move.stage_seconds",
        "tiering.schema_version.version_num",
        "tiering.table_evidence.sample",
        "tiering.table_evidence.state",
        "tiering.trash.field_ids",
        "tiering.unit.fingerprint",
        "tiering.unit_version.checksum",
        "tiering.unit_version.child_rows",
        "tiering.validation_result.result",
    }
)
_RECORD_PREFIXES = ("iceberg/", "erasure/", "compliance/", "audit/head/", "_marks/", "_versions/")


def has_common_number(person: DataSubject, digits_max: int = COMMON_DIGITS_MAX) -> bool:
    """Return whether a person's ID is an integer short enough to appear in Tiering's own records by chance."""
    number = canonical_text(IdType.INTEGER, person.name)
    return number is not None and len(number) <= digits_max


def is_chance_in_object(person: DataSubject, key: str) -> bool:
    """Return whether a match of the person's ID in the S3 object `key` should be ignored as a coincidence.

    This applies to short numeric IDs in metadata files, which contain many numbers.
    """
    if not key.startswith(_RECORD_PREFIXES):
        return False
    # A manifest has the bounds of text subjects. Its own numbers are binary, but their bytes can spell one digit.
    return has_common_number(person, 1 if key.endswith(".avro") else COMMON_DIGITS_MAX)
