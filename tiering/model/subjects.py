"""Normalize a person's ID, so that an erasure can find that person's rows whatever the type of the ID column is.

For each column type, equal values are converted to the same canonical text, such as `7` for the integer `007`. That
text can be compared in every storage tier, and can be hashed. Columns with a special collation have no canonical text,
so the database server decides which values are equal (see erasure/identities.py).

The accepted input formats are those of https://www.postgresql.org/docs/current/datatype.html.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from typing import NamedTuple

from tiering.model import Dataset, Form

_SPACES = " \t\n\r\v\f"
_DIGITS = "[0-9](_?[0-9])*"
_DECIMAL_INTEGER = re.compile(f"[+-]?{_DIGITS}")
_PREFIXED_INTEGER = re.compile("[+-]?0[xob][0-9a-f_]+")
_NUMERIC = re.compile(rf"nan|[+-]?(inf|infinity|({_DIGITS}(\.({_DIGITS})?)?|\.{_DIGITS})(e[+-]?{_DIGITS})?)")
_PRINTED_NUMBER = re.compile(r"NaN|-?(Infinity|(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-][0-9]+)?)")
_UUID = re.compile(r"(\{)?((?:[0-9a-f]{4}-?){7}[0-9a-f]{4})(?(1)\})")
_OBJECT_ID = re.compile("[0-9a-f]{24}")
_BYTE_ESCAPE = re.compile(rb"\\(\\|[0-3][0-7]{2})")
_WHOLE_DIGITS_MAX = 131_072
_FRACTION_DIGITS_MAX = 16_383


class IdType(StrEnum):
    """The data types that a person's ID can have. Each type has its own rules for normalizing an ID to text.

    The enum values are hashed into the stored records of erasures, and must not change.
    """

    TEXT = "text"
    PADDED = "padded"
    INTEGER = "integer"
    NUMERIC = "numeric"
    UUID = "uuid"
    BYTES = "bytes"
    OBJECT_ID = "objectid"
    BSON_NUMBER = "bson number"
    LEGACY_UUID = "legacy uuid"
    UNSUPPORTED = "unsupported"
    """A BSON value that no ID can be compared with. Its text is the name of its type."""


BSON_TYPES = (IdType.OBJECT_ID, IdType.BSON_NUMBER, IdType.UUID, IdType.LEGACY_UUID, IdType.BYTES)
CITEXT = "citext"
COLLATED_PREFIX = "collation "
PARENT_KEY_PREFIX = "parent of "


class TypedId(NamedTuple):
    """A person's ID in normalized form, used to find that person's rows when personal data is erased.

    Attributes:
        space: The rules under which `text` is compared: an `IdType`, a collation or the key of a parent table.
        text: The ID as canonical text, which is the same for all values that are equal under those rules.
    """

    space: str
    text: str

    def __repr__(self) -> str:
        return f"TypedId({self.space})"


@dataclass(frozen=True, slots=True)
class SubjectColumn:
    """A column or document field that identifies a person, and is used to find the rows to erase.

    Attributes:
        id_type: The type of the IDs. For documents, this applies only to strings, because other values have their own
            type.
        pg_type: The column's PostgreSQL type, or the base type of a domain.
        collation: `CITEXT`, the quoted name of a nondeterministic collation, or a collection's collation as JSON.
        trash_names: The names that the column may have in old copies from before a migration, most likely first.
        lake_names: The current name of each of the dataset's columns, by Iceberg field ID.
        unknown_until: Rows before this time may have been moved without a value in this column.
        is_foreign_key: Whether the column is a child table's foreign key, which is matched against the person's parent
            rows.
    """

    dataset: Dataset = field(compare=False)
    name: str
    id_type: IdType = IdType.TEXT
    pg_type: str = "text"
    collation: str = ""
    trash_names: tuple[str, ...] = ()
    lake_names: Mapping[int, str] = field(default_factory=dict, compare=False)
    unknown_until: datetime | None = None
    is_foreign_key: bool = False

    @property
    def space(self) -> str:
        """A label for how this column's IDs are compared: by their type, by a collation, or as keys of a parent
        table.
        """
        if self.is_foreign_key:
            return PARENT_KEY_PREFIX + self.dataset.name
        return COLLATED_PREFIX + self.collation if self.collation else self.id_type

    @property
    def spaces(self) -> tuple[str, ...]:
        """The labels of all ways in which this column's IDs can be compared. For MongoDB, this includes each BSON ID
        type.
        """
        return (self.space, *BSON_TYPES) if self.dataset.form is Form.DOCUMENTS else (self.space,)


def canonical_text(id_type: IdType, text: str) -> str | None:
    """Normalize `text` so that equal values of the type give the same string; None if it is not a valid value."""
    with suppress(ValueError, ArithmeticError):
        return _PARSERS[id_type](text)
    return None


def derive_ids(name: str) -> frozenset[TypedId]:
    """Return a person's ID normalized for every column type in which it is valid, such as text, integer or UUID."""
    texts = {id_type: canonical_text(id_type, name) for id_type in _PARSERS}
    ids = {TypedId(id_type, text) for id_type, text in texts.items() if text is not None}
    if uuid := texts[IdType.UUID]:
        ids.update(TypedId(IdType.LEGACY_UUID, format_uuid(data)) for data in _legacy_byte_orders(hex_bytes(uuid)))
    # A large double is printed with fewer digits than its value has.
    if texts[IdType.BSON_NUMBER] and repr(float(name)) == name:
        ids.add(TypedId(IdType.BSON_NUMBER, format_number(float(name))))
    return frozenset(ids)


def simpler_spellings(text: str) -> set[str]:
    """Return the text and its variants without case, accents or punctuation, which collations often ignore."""
    decomposed = unicodedata.normalize("NFKD", text.casefold())
    unaccented = "".join(character for character in decomposed if not unicodedata.combining(character))
    return {text, text.lower(), decomposed, unaccented, "".join(filter(str.isalnum, unaccented))}


def format_number(number: int | float | Decimal) -> str:
    """Write a number without an exponent or trailing zeros, as PostgreSQL's `trim_scale` does."""
    is_fraction = isinstance(number, float) and not number.is_integer()
    text = format(Decimal(repr(number) if is_fraction else number), "f")
    if "." in text:
        text = text.rstrip("0").removesuffix(".")
    return "0" if text == "-0" else text


def format_uuid(data: bytes) -> str:
    """Format 16 bytes as a UUID string with hyphens."""
    return "-".join(part.hex() for part in (data[:4], data[4:6], data[6:8], data[8:10], data[10:]))


def format_binary(data: bytes) -> str:
    """Format bytes in PostgreSQL's hexadecimal notation for `bytea`."""
    return f"\\x{data.hex()}"


def hex_bytes(text: str) -> bytes:
    """Return the bytes of a canonical UUID, ObjectId or binary string."""
    return bytes.fromhex(text.removeprefix("\\x").replace("-", ""))


def _legacy_byte_orders(data: bytes) -> tuple[bytes, ...]:
    """Return a UUID as MongoDB's drivers for Python, Java and C# store it with the binary subtype 3."""
    return data, data[7::-1] + data[:7:-1], data[3::-1] + data[5:3:-1] + data[7:5:-1] + data[8:]


def _parse_integer(text: str) -> str | None:
    text = text.strip(_SPACES).lower()
    if _PREFIXED_INTEGER.fullmatch(text):
        return str(int(text, 0))
    return str(int(text)) if _DECIMAL_INTEGER.fullmatch(text) else None


def _parse_numeric(text: str) -> str | None:
    text = text.strip(_SPACES).lower()
    if not _NUMERIC.fullmatch(text):
        return _parse_integer(text)
    number = Decimal(text)
    if not -_FRACTION_DIGITS_MAX <= number.adjusted() < _WHOLE_DIGITS_MAX:
        return None
    canonical = format_number(number)
    return canonical if len(canonical.partition(".")[2]) <= _FRACTION_DIGITS_MAX else None


def _parse_bson_number(text: str) -> str | None:
    """Parse an ID as a number, or return None unless the text is spelled exactly as that number is printed.

    For example, `007` and `12e3` are not parsed, because these strings may be the IDs of other people in the same
    field.
    """
    return _parse_numeric(text) if _PRINTED_NUMBER.fullmatch(text) else None


def _parse_uuid(text: str) -> str | None:
    match = _UUID.fullmatch(text.lower())
    return format_uuid(hex_bytes(match[2])) if match else None


def _parse_bytes(text: str) -> str | None:
    if text.startswith("\\x"):
        return format_binary(bytes.fromhex(text[2:]))
    if b"\\" in _BYTE_ESCAPE.sub(b"", text.encode()):
        return None
    return format_binary(text.encode().decode("unicode_escape").encode("latin-1"))


_PARSERS: dict[IdType, Callable[[str], str | None]] = {
    IdType.TEXT: lambda text: text,
    IdType.PADDED: lambda text: text.rstrip(" "),
    IdType.INTEGER: _parse_integer,
    IdType.NUMERIC: _parse_numeric,
    IdType.UUID: _parse_uuid,
    IdType.BYTES: _parse_bytes,
    IdType.OBJECT_ID: lambda text: text.lower() if _OBJECT_ID.fullmatch(text.lower()) else None,
    IdType.BSON_NUMBER: _parse_bson_number,
}
