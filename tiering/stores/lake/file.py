"""The data class `LakeFile`, which describes one Parquet file of the cold tier.

The class has its own module so that code can use it without importing pyiceberg.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class LakeFile:
    """The location (`s3://bucket/key`), size and row count of a Parquet file in the cold tier."""

    location: str
    size_bytes: int
    row_count: int
    row_group_count: int = field(default=0, compare=False)
    """The number of row groups. Set only if the file was obtained by listing its Iceberg table."""
