"""Version 1 of the table checksums (fingerprints), which releases before 0.3.0 stored.

It confused 1 with 2**32, and often missed two prices that were multiplied by 10,000. It is only computed to check a
stored fingerprint. Those are not recomputed during an upgrade: that would read every Parquet file, even in deep
archive, and the source rows that could confirm them are gone.

The compiled kernels in stores/postgres/copy/hash_kernels.py compute both versions from Arrow batches.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tiering.model import Kind

DIFFERING_SQL: Mapping[int, Mapping[Kind, str]] = {
    1: {
        Kind.INT8: "hashint8extended({c}, {k})",
        Kind.DECIMAL: "hash_numeric_extended({c}, CASE WHEN {c} < 0 THEN ~{k} ELSE {k} END)",
        Kind.EXACT_TEXT: 'hashtextextended({c}::text COLLATE "C", {k})',
        Kind.TIMESTAMP: "timestamp_hash_extended({c}, {k})",
        Kind.TIMESTAMPTZ: "timestamp_hash_extended({c} AT TIME ZONE INTERVAL '0', {k})",
    }
}
"""For each earlier version, the SQL templates that differ from those of stores/postgres/fingerprint.py."""

_DOCUMENT_COLUMNS = ["_raw"]


def read_fingerprint_version(stored: Mapping[str, Any]) -> int:
    """Return the version of a fingerprint in JSON, which did not state it before version 2."""
    # Versions 1 and 2 hash documents alike.
    is_of_documents = [name for name, _, _ in stored["columns"]] == _DOCUMENT_COLUMNS
    return int(stored.get("version", 2 if is_of_documents else 1))


def hashed_kind(kind: Kind, version: int) -> Kind:
    """Return the kind of column as which a version of the fingerprint hashes the values of `kind`."""
    return Kind.INT8 if version == 1 and kind in (Kind.TIMESTAMP, Kind.TIMESTAMPTZ) else kind
