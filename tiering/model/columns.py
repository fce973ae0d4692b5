"""Data classes that describe a table's columns, with their types in PostgreSQL and in Parquet files."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum


class Kind(StrEnum):
    """The type with which a PostgreSQL column is stored in Parquet files.

    EXACT_TEXT stores PostgreSQL's text representation, which preserves values of any type.
    """

    BOOL = "bool"
    INT2 = "int2"
    INT4 = "int4"
    INT8 = "int8"
    FLOAT4 = "float4"
    FLOAT8 = "float8"
    DECIMAL = "decimal"
    TEXT = "text"
    BYTES = "bytes"
    DATE = "date"
    TIMESTAMP = "timestamp"
    TIMESTAMPTZ = "timestamptz"
    UUID = "uuid"
    EXACT_TEXT = "exact_text"


@dataclass(frozen=True, slots=True)
class Column:
    """A table column, with its PostgreSQL type and the type with which it is stored in Parquet files.

    Attributes:
        name: The column's name in PostgreSQL.
        pg_type: The output of `format_type()`, such as "numeric(18,8)" or "public.citext".
        precision, scale: The precision and scale of a DECIMAL column, otherwise 0.
        field_id: The Iceberg field ID, which starts at 1 and never changes.
        nullable: Whether the column allows NULL.
        initial_default: The value, as PostgreSQL text, for rows that existed before the column was added. None for
            NULL.
        unknown_until: If set, rows before this time may contain NULL because their real value cannot be determined.
    """

    name: str
    pg_type: str
    kind: Kind
    precision: int = 0
    scale: int = 0
    field_id: int = 0
    nullable: bool = True
    initial_default: str | None = None
    unknown_until: datetime | None = None


@dataclass(frozen=True, slots=True)
class LakeColumn:
    """The record that Tiering keeps of a column, so that it can follow renames, drops and type changes.

    Attributes:
        field_id: The Iceberg field ID. It survives renames and is never reused, even after the column is dropped.
        name: The current name. A dropped column keeps its last name, unless a new column takes that name.
        pg_type: The column's PostgreSQL type in the warm and cold tiers.
        attnum: The column's number in the hot table, which identifies it across a rename.
        is_live: Whether the column still exists in the hot table. Moved rows keep dropped columns.
        initial_default: The value for rows that existed before the column was added.
        unknown_until: If set, rows before this time may contain NULL because their real value cannot be determined.
        is_examined: Whether `initial_default` and `unknown_until` have been determined.
    """

    field_id: int
    name: str
    pg_type: str
    attnum: int
    is_live: bool = True
    initial_default: str | None = None
    unknown_until: datetime | None = None
    is_examined: bool = False


EXACT_COLUMN = "_exact"
"""The name of the extra text column in every Iceberg table, for values that the typed columns cannot represent.

Examples are numeric NaN and ±infinity, infinite dates and the year 294276. The typed column is then null, and this
column holds a JSON object from column name to PostgreSQL text. It is NULL in nearly every row.
"""


TYPE_SCHEMA = r'^(("[^"]*")+|\w+)\.'
"""A regex for Python and PostgreSQL that matches the schema prefix of a type name, as in `public.citext`."""


def without_schema(pg_type: str) -> str:
    """Return a type's name without its schema."""
    return re.sub(TYPE_SCHEMA, "", pg_type)
