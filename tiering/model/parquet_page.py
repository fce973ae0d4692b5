"""A data class that describes the header of one page in a Parquet file."""

from __future__ import annotations

from typing import NamedTuple

DATA_PAGE_VERSION = "1.0"
"""The Parquet data page version that Tiering writes, regardless of PyArrow's default.

Every engine reads this version, and an erasure can search such pages without decoding them.
"""


class ParquetPage(NamedTuple):
    """The header of a page in a Parquet file. `offset` is the position at which the page's stored bytes begin."""

    offset: int
    stored_bytes: int
    plain_bytes: int
    value_count: int
    encoding: int
    is_dictionary: bool
    checksum: int | None
