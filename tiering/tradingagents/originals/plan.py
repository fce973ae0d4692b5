"""Work out how to save a copy of a MongoDB document: its key, its timestamp, its owner and whether it is secret."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar

from tiering.model import TimeFormat
from tiering.model.document_time import TimeField
from tiering.policy.spans import EPOCH
from tiering.tradingagents.plan.originals import DELETED as DELETED
from tiering.tradingagents.plan.originals import WITHHELD as WITHHELD
from tiering.tradingagents.plan.originals import Original as Original
from tiering.tradingagents.plan.originals import VersionReference as VersionReference
from tiering.tradingagents.plan.originals import digest_of as digest_of

T = TypeVar("T")

UNDATED = EPOCH.replace(day=2)
"""The placeholder time for a document that should have a time but has no usable one.

It differs from `EPOCH`, which marks the documents of collections that hold current state.
"""

PART_DOCUMENTS = 20_000
PART_BYTES = 8 << 20
TEXT_LENGTH_MAX = 200
"""The longest key or `_id` that is stored as is. Longer ones are hashed, to fit into a PostgreSQL index entry."""

ID_TEXT_LENGTH_MAX = 200
"""The longest string in which an embedded user ID, as in `chat_<ID>`, links the document to that user.

In longer text, the ID counts only as a mention.
"""

_CONTAINERS = (dict, list)
_OBJECT_ID = re.compile(r"(?<![0-9a-f])[0-9a-f]{24}(?![0-9a-f])")
_OWNER_FIELD = re.compile(r"(?i)(user|owner)_?ids?$|^owner$")
_SECRET = re.compile(
    r"(?i:passw|pwd$|secret(?!ar)|(api|access|app|license|private)[_-]?key|credential|authorization|cookie|webhook|jwt"
    r"|(^|[_-])token$)|[a-z]Token$"
)


@dataclass(frozen=True, slots=True)
class CollectionLayout:
    """The settings for saving copies of one MongoDB collection's documents, such as which field is the timestamp.

    Fields are dotted paths. Where several are listed, the first that is present in a document is used.

    Attributes:
        keys: The field by which documents are stored together, such as a stock code.
        time: The field that determines a document's age. Without one, only each document's last version is kept.
        subjects: The field that identifies a person, for erasure. If empty, the documents have no personal data.
        aliases: Maps each known user name or user ID to the user's ID.
        is_confidential: Whether to encrypt all documents, and not only those with a field such as a password.
        time_format, time_zone: How to parse a timestamp that is not a BSON date. The default is ISO text in UTC.
    """

    keys: tuple[str, ...] = ()
    time: str = ""
    subjects: tuple[str, ...] = ()
    aliases: Mapping[str, str] = field(default_factory=dict, hash=False)
    is_confidential: bool = False
    time_format: TimeFormat | None = None
    time_zone: str = ""


class IdRange(NamedTuple):
    """A half-open range of `_id`s. Each end is an ObjectId in hexadecimal, or an empty string for no limit."""

    begin: str
    end: str

    def includes(self, identity: str) -> bool:
        """Return whether an `_id` is in the range."""
        return self.begin <= identity and (not self.end or identity < self.end)


def locate_document(
    layout: CollectionLayout, identity: str, values: Mapping[str, Any], document: bytes
) -> VersionReference:
    """Build the reference under which a document is saved: its key, timestamp, `_id`, hash, size and owner.

    `values` is the decoded document. If its time field is unusable, the time in its ObjectId is used.
    """
    if layout.time:
        time = _first_value(values, (layout.time,))
        if layout.time_format:
            time = TimeField(layout.time, layout.time_format, layout.time_zone or "UTC").instant(time) or time
        at = _parse_timestamp(time) or created_at(values) or UNDATED
    else:
        at = EPOCH
    key = _first_value(values, layout.keys)
    person = _first_value(values, layout.subjects)
    if person is None and layout.subjects:
        owners, other_ids = find_people(layout, values)
        candidates = owners or {text for text in other_ids if text in layout.aliases}
        person = candidates.pop() if len(candidates) == 1 else None

    # PostgreSQL's text cannot contain NUL.
    subject = None if person is None else layout.aliases.get(str(person), str(person)).replace("\0", "\ufffd")
    series = storable_key(key) if isinstance(key, str) else ""
    return VersionReference(series, at, identity, digest_of(document), len(document), subject)


def find_people(layout: CollectionLayout, values: Mapping[str, Any]) -> tuple[set[str], set[str]]:
    """Return the IDs of a document's owners, and all ObjectIds in it, at any depth and also as text.

    The owners are in the layout's `subjects`, or else in fields with a name such as `owner_user_id`.
    """
    owners: set[str] = set()
    object_ids: set[str] = set()
    _collect_ids(values, owners, object_ids, is_owner=False)
    if (stated := _first_value(values, layout.subjects)) is not None:
        owners = {str(stated)}
    elif (identity := str(values.get("_id"))) in object_ids and identity in layout.aliases:
        owners = {identity}
    return {layout.aliases.get(owner, owner) for owner in owners}, object_ids


def people_of(layout: CollectionLayout, values: Mapping[str, Any]) -> set[str]:
    """Return the user IDs whose erasure would delete this document.

    If a user account owns the document, only its owners are returned, so that erasing one user never deletes another's
    document. Otherwise, every ID in the document is returned.
    """
    if not layout.subjects:
        return set()
    owners, object_ids = find_people(layout, values)
    return owners if any(map(_OBJECT_ID.fullmatch, owners)) else owners | object_ids


def _collect_ids(value: Any, owners: set[str], object_ids: set[str], *, is_owner: bool) -> None:
    if isinstance(value, dict):
        for name, item in value.items():
            is_owner_field, ids_in_name = _read_field_name(name)
            object_ids.update(ids_in_name)
            _collect_ids(item, owners, object_ids, is_owner=is_owner_field)
    elif isinstance(value, list):
        for item in value:
            if type(item) is not float:  # an embedding has thousands
                _collect_ids(item, owners, object_ids, is_owner=is_owner)
    elif isinstance(value, str) or hasattr(value, "generation_time"):
        text = str(value)
        if len(text) <= ID_TEXT_LENGTH_MAX:
            object_ids.update(_OBJECT_ID.findall(text))
            if is_owner and text:
                owners.add(text)


@lru_cache(maxsize=10_000)
def _read_field_name(name: str) -> tuple[bool, list[str]]:
    """Return whether a field name denotes the document's owner, like `user_id`, and any ObjectIds in the name."""
    return _OWNER_FIELD.search(name) is not None, _OBJECT_ID.findall(name)


def created_at(values: Mapping[str, Any]) -> datetime | None:
    """Return the time in a document's ObjectId, if it has one."""
    return _parse_timestamp(getattr(values.get("_id"), "generation_time", None))


def storable_key(text: str) -> str:
    """Return `text` if a PostgreSQL key column can store it, and otherwise its hash."""
    if len(text) <= TEXT_LENGTH_MAX and "\0" not in text:
        return text
    return f"{{sha256: {hashlib.sha256(text.encode()).hexdigest()}}}"


def has_secret(value: Any) -> bool:
    """Return whether a document has a non-empty field, at any depth, whose name suggests a secret like `password`.

    Only strings, binary values, subdocuments and arrays count.
    """
    if isinstance(value, list):
        return any(map(has_secret, value))
    if isinstance(value, dict):
        for name, item in value.items():
            if _is_secret(name) and item and isinstance(item, str | bytes | dict | list):
                return True
            if isinstance(item, _CONTAINERS) and has_secret(item):
                return True
    return False


@lru_cache(maxsize=10_000)
def _is_secret(name: str) -> bool:
    return _SECRET.search(name) is not None


def _first_value(values: Mapping[str, Any], paths: Iterable[str]) -> Any:
    for path in paths:
        value: Any = values
        for name in path.split("."):
            value = value.get(name) if isinstance(value, dict) else None
        if value is not None and value != "":
            return value
    return None


def _parse_timestamp(value: Any) -> datetime | None:
    """Convert a datetime or ISO string to UTC. Return None if it is invalid, or outside the years 1971 to 2099.

    Implausible years are rejected because each would get its own partition.
    """
    if isinstance(value, str):
        with suppress(ValueError):
            value = datetime.fromisoformat(value)
    if not isinstance(value, datetime) or not 1970 < value.year < 2100:
        return None
    return value.astimezone(UTC) if value.tzinfo else value.replace(tzinfo=UTC)


def size_of(ref: VersionReference) -> int:
    """Return the size in bytes of the document that `ref` refers to."""
    return ref.size


def batch_by_size(items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Group documents or their references so that each group's documents fit into memory."""
    part: list[T] = []
    size = 0
    for item in items:
        part.append(item)
        size += size_of(item)
        if len(part) == PART_DOCUMENTS or size >= PART_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part
