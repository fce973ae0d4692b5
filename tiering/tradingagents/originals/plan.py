"""Work out how to save a copy of a MongoDB document: its key, its timestamp, its owner and whether it is secret."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, NamedTuple

from tiering.model import TimeFormat
from tiering.model.document_time import TimeField
from tiering.policy.spans import EPOCH
from tiering.tradingagents.plan.originals import DELETED as DELETED
from tiering.tradingagents.plan.originals import WITHHELD as WITHHELD
from tiering.tradingagents.plan.originals import Original as Original
from tiering.tradingagents.plan.originals import VersionReference as VersionReference
from tiering.tradingagents.plan.originals import digest_of as digest_of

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
_USER_FIELD = re.compile(r"(?i)(user|owner)_?ids?$|^owner$")
_OWNER_FIELD = re.compile(r"(?i)owner|(owner_?)?(user|owner)_?id")
_VISITOR_FIELD = re.compile(r"(?i)(updat|modifi|edit|chang|review|approv|delet)ed_?by|shared|invit|editor|reader")
"""Fields whose users have changed a document or may read it. That does not make the document theirs."""
_URL_WITH_PASSWORD = re.compile(r"://[^\s/:@]*:[^\s/@]+@")
_SECRET = re.compile(
    r"(?i:passw|pwd$|secret(?!ar)|(api|access|app|license|private)[_-]?key|credential|authorization|cookie|webhook|jwt"
    r"|(^|[_-])token$)|[a-z]Token$|_KEY$"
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
        is_shared: Whether the documents are settings for everybody, unless a top-level field names their owner.
    """

    keys: tuple[str, ...] = ()
    time: str = ""
    subjects: tuple[str, ...] = ()
    aliases: Mapping[str, str] = field(default_factory=dict, hash=False)
    is_confidential: bool = False
    time_format: TimeFormat | None = None
    time_zone: str = ""
    is_shared: bool = False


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
        person, _ = _find_owner(layout, values)

    # PostgreSQL's text cannot contain NUL.
    subject = None if person is None else layout.aliases.get(str(person), str(person)).replace("\0", "\ufffd")
    series = storable_key(key) if isinstance(key, str) else ""
    return VersionReference(series, at, identity, digest_of(document), len(document), subject)


def find_people(layout: CollectionLayout, values: Mapping[str, Any]) -> set[str]:
    """Return everything in a document that may be a user's ID: its ObjectIds, and the values of fields like `user_id`.

    Fields at any depth count, and so do ObjectIds that are written as text.
    """
    return {layout.aliases.get(text, text) for text, _, _ in _list_ids(values)}


def people_of(layout: CollectionLayout, values: Mapping[str, Any]) -> set[str]:
    """Return the user IDs whose erasure would delete this document.

    Erasing one user must never delete another user's document, or one that several users share.
    """
    if not layout.subjects:
        return set()
    owner, unknown_ids = _find_owner(layout, values)
    return unknown_ids if owner is None else {owner}


def _find_owner(layout: CollectionLayout, values: Mapping[str, Any]) -> tuple[str | None, set[str]]:
    """Return the user to whom a document belongs: the one in its owner field, or else the only user that it names.

    If the document names no known user, also return its ObjectIds, because one of them may be a deleted account.
    """
    owner_fields = (*layout.subjects, *filter(_OWNER_FIELD.fullmatch, values))
    stated = _first_value(values, owner_fields)
    if stated is None and layout.aliases.get(str(values.get("_id"))) == str(values.get("_id")):
        stated = values["_id"]
    if stated is not None and not isinstance(stated, _CONTAINERS):
        return layout.aliases.get(str(stated), str(stated)), set()
    if layout.is_shared:
        return None, set()
    ids = [(layout.aliases.get(text, text), is_user, is_visitor) for text, is_user, is_visitor in _list_ids(values)]
    users = {text for text, is_user, _ in ids if is_user or text in layout.aliases}
    candidates = {text for text, _, is_visitor in ids if not is_visitor}
    if not users:
        return None, candidates
    return (users.pop() if len(users) == 1 and users <= candidates else None), set()


def _list_ids(value: Any, *, is_user: bool = False, is_visitor: bool = False) -> Iterator[tuple[str, bool, bool]]:
    """Yield each possible ID in a value, whether its field is named like `user_id`, and whether like `updated_by`."""
    if isinstance(value, dict):
        for name, item in value.items():
            is_user_field, is_visitor_field, ids_in_name = _read_field_name(name)
            yield from ((text, False, is_visitor) for text in ids_in_name)
            yield from _list_ids(item, is_user=is_user_field, is_visitor=is_visitor or is_visitor_field)
    elif isinstance(value, list):
        for item in value:
            if type(item) is not float:  # an embedding has thousands
                yield from _list_ids(item, is_user=is_user, is_visitor=is_visitor)
    elif isinstance(value, str) or hasattr(value, "generation_time"):
        text = str(value)
        if 0 < len(text) <= ID_TEXT_LENGTH_MAX:
            found_ids = _OBJECT_ID.findall(text) or ([text] if is_user else [])
            yield from ((found_id, is_user, is_visitor) for found_id in found_ids)


@lru_cache(maxsize=10_000)
def _read_field_name(name: str) -> tuple[bool, bool, list[str]]:
    """Return whether a field is named like `user_id`, whether like `updated_by`, and any ObjectIds in its name."""
    return bool(_USER_FIELD.search(name)), bool(_VISITOR_FIELD.search(name)), _OBJECT_ID.findall(name)


def created_at(values: Mapping[str, Any]) -> datetime | None:
    """Return the time in a document's ObjectId, if it has one."""
    return _parse_timestamp(getattr(values.get("_id"), "generation_time", None))


def storable_key(text: str) -> str:
    """Return `text` if a PostgreSQL key column can store it, and otherwise its hash."""
    if len(text) <= TEXT_LENGTH_MAX and "\0" not in text:
        return text
    return f"{{sha256: {hashlib.sha256(text.encode()).hexdigest()}}}"


def has_secret(value: Any) -> bool:
    """Return whether a document seems to contain a secret, at any depth.

    That is a non-empty field with a name like `password`, a pair like `{name: "api_key", value: "…"}`, or a URL that
    includes a password.
    """
    if isinstance(value, str):
        return "@" in value and _URL_WITH_PASSWORD.search(value) is not None
    if isinstance(value, list):
        return any(map(has_secret, value))
    if isinstance(value, dict):
        if value.get("value") and any(is_secret_name(str(value.get(label))) for label in ("name", "key")):
            return True
        for name, item in value.items():
            if item and isinstance(item, str | bytes | dict | list) and (is_secret_name(name) or has_secret(item)):
                return True
    return False


@lru_cache(maxsize=10_000)
def is_secret_name(name: str) -> bool:
    """Return whether a field's name suggests a secret, such as a password, a key or a webhook."""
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


def batch_by_size[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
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
