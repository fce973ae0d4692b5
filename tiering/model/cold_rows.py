"""The values of a dataset's key `cold_rows`."""

from __future__ import annotations

from enum import StrEnum


class ColdRows(StrEnum):
    """What `live.<dataset>` does about the rows that its database does not have."""

    OMIT = "omit"
    ERROR = "error"
    READ = "read"
