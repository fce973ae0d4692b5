"""Compare the rows that an untier has read with the ledger."""

from __future__ import annotations

from tiering import errors
from tiering.model import Fingerprint, Unit


def verify_returned_rows(unit: Unit, row_count: int, expected: Fingerprint, actual: Fingerprint) -> None:
    """Raise FingerprintMismatch unless the rows have the expected fingerprint and the ledger's row count."""
    differences = list(expected.differences(actual))
    if actual.row_count != row_count:
        differences.append(f"it has {actual.row_count:,} rows, and the ledger says {row_count:,}")
    if differences:
        hint = "Nothing was changed. Run `tiering fsck --deep`, and restore the unit's copy from a backup."
        raise errors.FingerprintMismatch("untier", unit.name, "; ".join(differences[:5]), hint)
