"""The allowed values of the `cold_rows` setting in a dataset's policy."""

from __future__ import annotations

from enum import StrEnum


class ColdRows(StrEnum):
    """What the SQL view `live.<dataset>` does about rows stored outside its database: omit them, fail, or read them."""

    OMIT = "omit"
    ERROR = "error"
    READ = "read"
