"""Checksums for verifying that two copies of some rows, such as a table and a Parquet file, have the same content."""

from __future__ import annotations

import zlib
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ColumnPrint:
    """An order-independent checksum of a column: the sum of its values' hashes, modulo 2**64.

    Each hash is seeded with the row's key, so values swapped between rows are detected.
    """

    name: str
    value_count: int
    hash_sum: int


FINGERPRINT_VERSION = 2
"""The version of the algorithm for new checksums. A stored checksum is verified with the version that created it."""


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """A checksum of a set of rows: the row count and one hash sum per column.

    The checksum does not depend on the order of the rows or on where they are stored. Only checksums of the same
    version can be compared, added or subtracted.
    """

    row_count: int
    columns: tuple[ColumnPrint, ...]
    version: int = FINGERPRINT_VERSION

    @property
    def checksum(self) -> str:
        """A short form, `version/names/sum`. Two checksums can be compared if they differ only in the sum."""
        names = zlib.crc32(repr(sorted(column.name for column in self.columns)).encode())
        total = sum(column.hash_sum for column in self.columns) % 2**64
        return f"{self.version}/{names:08x}/{total:016x}"

    def __add__(self, other: Fingerprint) -> Fingerprint:
        """Return the checksum of both sets of rows together. Raise ValueError if the versions or columns differ."""
        return self._combine(other, 1)

    def __sub__(self, other: Fingerprint) -> Fingerprint:
        """Return the checksum that remains when the rows of `other` are removed.

        Raise ValueError if the versions or columns differ.
        """
        return self._combine(other, -1)

    def _combine(self, other: Fingerprint, sign: int) -> Fingerprint:
        other_columns = {column.name: column for column in other.columns}
        if self.version != other.version or other_columns.keys() != {column.name for column in self.columns}:
            raise ValueError("fingerprints of different versions or columns cannot be combined")
        columns = []
        for column in self.columns:
            value_count = column.value_count + sign * other_columns[column.name].value_count
            hash_sum = column.hash_sum + sign * other_columns[column.name].hash_sum
            columns.append(ColumnPrint(column.name, value_count, hash_sum % 2**64))
        return Fingerprint(self.row_count + sign * other.row_count, tuple(columns), self.version)

    def differences(self, other: Fingerprint) -> list[str]:
        """List how two checksums differ, such as `rows 10 != 9`. The list is empty if they are equal."""
        if self.version != other.version:
            return [f"fingerprint version {self.version} != {other.version}"]
        differences = []
        if self.row_count != other.row_count:
            differences.append(f"rows {self.row_count} != {other.row_count}")
        own_columns = {column.name: column for column in self.columns}
        other_columns = {column.name: column for column in other.columns}
        differences += [
            f"column {name}: only on one side" for name in sorted(own_columns.keys() ^ other_columns.keys())
        ]
        for name in sorted(own_columns.keys() & other_columns.keys()):
            a = own_columns[name]
            b = other_columns[name]
            if a.value_count != b.value_count:
                differences.append(f"column {name}: {a.value_count} values != {b.value_count}")
            elif a.hash_sum != b.hash_sum:
                differences.append(f"column {name}: hash {a.hash_sum:016x} != {b.hash_sum:016x}")
        return differences
