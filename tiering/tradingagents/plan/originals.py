"""Data types for originals, the byte-exact copies of MongoDB documents, and for references to their versions."""

from __future__ import annotations

import hashlib
from datetime import datetime
from typing import NamedTuple

from tiering.model.subjects import PARENT_KEY_PREFIX
from tiering.policy.trading_names import ORIGINALS

ERASED_DOCUMENTS = PARENT_KEY_PREFIX + ORIGINALS
"""The kind of ID under which an erasure records the `_id`s of the documents that it found by their contents."""

DELETED = "deleted"
WITHHELD = "withheld"
"""The placeholder that replaces a document's hash if the document exists but could not be saved.

Similarly, `DELETED` replaces the hash of a document that was deleted.
"""


class VersionReference(NamedTuple):
    """Identifies one saved version of a MongoDB document, and says where it is stored.

    Attributes:
        id: The document's `_id` as text.
        version: The hash of the document's bytes, or `DELETED` or `WITHHELD`.
        vault: For a confidential document, the name of the encrypted file that contains it.
    """

    key: str
    at: datetime
    id: str
    version: str
    size: int
    subject: str | None = None
    vault: str | None = None


class Original(NamedTuple):
    """A saved, byte-exact copy of one version of a MongoDB document: its reference and its BSON."""

    ref: VersionReference
    document: bytes


def digest_of(document: bytes) -> str:
    """Return the MD5 hash that identifies this version of a non-confidential document."""
    return hashlib.md5(document, usedforsecurity=False).hexdigest()
