"""Describe the files that are stored in a dataset, such as models or reports, and build their S3 keys."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.model import Dataset, Tier

KEY_BYTES_MAX = 1024
"""The maximum length of an S3 object key."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """A model, chart, report or other file that is stored in a dataset of files.

    Attributes:
        name: The file's S3 key without the dataset's prefix.
        created_at: When the file was stored. Its age counts from then.
        tier: The file's tier. It is "expired" if the file only waits to be deleted by the cleanup job.
    """

    dataset: str
    name: str
    size_bytes: int
    created_at: datetime
    tier: Tier
    storage_class: str


def file_key(dataset: Dataset, name: str) -> str:
    """Return a file's S3 key. Raises BadArgument if the name is too long or ambiguous, such as `a/../b`."""
    key = dataset.prefix + name
    is_plain = not {"", ".", ".."} & set(name.replace("\\", "/").split("/")) and name.isprintable()
    if not is_plain or len(key.encode()) > KEY_BYTES_MAX:
        cause = "the name is too long, contains a control character, or has a path component that is empty, `.` or `..`"
        raise errors.BadArgument("read file name", repr(name), cause, "Write a name such as lstm/v3.pt.")
    return key
