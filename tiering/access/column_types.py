"""What the client needs to know about a column's type: how to compare its values, and their Arrow type."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from tiering.access.stores.postgres import quote_name

_ARROW = {
    "boolean": pa.bool_(),
    "smallint": pa.int32(),  # as in the lake
    "integer": pa.int32(),
    "bigint": pa.int64(),
    "real": pa.float32(),
    "double precision": pa.float64(),
    "numeric": pa.decimal256(76, 38),
    **dict.fromkeys(("text", "character varying", "character", "bpchar"), pa.string()),
    "bytea": pa.binary(),
    "date": pa.date32(),
    "time without time zone": pa.time64("us"),
    "timestamp without time zone": pa.timestamp("us"),
    "timestamp with time zone": pa.timestamp("us", "UTC"),
    "interval": pa.duration("us"),
}
_NUMERIC = re.compile(r"numeric\((\d+),(\d+)\)")
_MODIFIER = re.compile(r"\(.*\)|(?<=^interval) .*")
_LIKE_PYTHON = ("text", "character varying", "smallint", "integer", "bigint", "uuid", "boolean", "bytea")


@dataclass(frozen=True)
class ColumnType:
    """A column of a hot table. Types are written as `format_type()` does.

    Attributes:
        base: the type without domain and modifier. A filter's value is cast to it, which neither rounds nor truncates.
        element: the type without domain; of an array, that of its elements.
        collation: the name of a nondeterministic collation, under which different strings can be equal.
    """

    name: str
    declared: str
    base: str
    element: str
    is_collatable: bool = False
    collation: str = ""

    @property
    def is_array(self) -> bool:
        """Whether its values are arrays."""
        return self.base.endswith("[]")

    @property
    def cast_type(self) -> str:
        """The type to which stored text is cast. A domain's constraints may have changed since it was stored."""
        return self.element + ("[]" if self.is_array else "")

    @property
    def sorts_like_python(self) -> bool:
        """Whether Python compares its values as PostgreSQL does in `sort_expression`."""
        return self.base in _LIKE_PYTHON

    def sort_expression(self, expression: str = "") -> str:
        """Return the sort expression. Text is sorted by code point, on which all databases and the lake agree."""
        return (expression or quote_name(self.name)) + (' COLLATE "C"' if self.is_collatable else "")

    @cached_property
    def _arrow_element(self) -> pa.DataType | None:
        if match := _NUMERIC.fullmatch(self.element):
            precision, scale = int(match[1]), int(match[2])
            if scale <= precision <= 76:
                return (pa.decimal128 if precision <= 38 else pa.decimal256)(precision, scale)
        return _ARROW.get(_MODIFIER.sub("", self.element))

    @property
    def arrow(self) -> pa.DataType:
        """Its type in Arrow tables and DataFrames. A type that Arrow lacks is PostgreSQL's text."""
        element = self._arrow_element or pa.string()
        return pa.list_(element) if self.is_array else element

    @property
    def arrow_cast(self) -> str:
        """The SQL cast after which asyncpg returns values of that Arrow type; empty if none is needed."""
        if self._arrow_element is not None:
            return ""
        return "::text[]" if self.is_array else "::text"
