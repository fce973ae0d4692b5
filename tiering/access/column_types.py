"""Tell the client how to compare the values of each column type, and which Arrow type represents the column."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property

from tiering.access.stores.postgres import quote_name

ArrowTypeSpec = tuple[str, *tuple[int | str, ...]]
"""An Arrow type, as the name of its pyarrow factory function followed by the arguments.

Types are described this way so that reading rows as dicts does not need pyarrow.
"""

_ARROW: dict[str, ArrowTypeSpec] = {
    "boolean": ("bool_",),
    "smallint": ("int32",),  # as in the lake
    "integer": ("int32",),
    "bigint": ("int64",),
    "real": ("float32",),
    "double precision": ("float64",),
    "numeric": ("decimal256", 76, 38),
    **dict.fromkeys(("text", "character varying", "character", "bpchar"), ("string",)),
    "bytea": ("binary",),
    "date": ("date32",),
    "time without time zone": ("time64", "us"),
    "timestamp without time zone": ("timestamp", "us"),
    "timestamp with time zone": ("timestamp", "us", "UTC"),
    "interval": ("duration", "us"),
}
_NUMERIC = re.compile(r"numeric\((\d+),(\d+)\)")
_MODIFIER = re.compile(r"\(.*\)|(?<=^interval) .*")
_LIKE_PYTHON = ("text", "character varying", "smallint", "integer", "bigint", "uuid", "boolean", "bytea")


@dataclass(frozen=True)
class ColumnType:
    """The type and collation of a column in a hot table. Types are spelled as `format_type()` spells them.

    Attributes:
        base: The type without its domain and modifier. Filter values are cast to this type, which neither rounds nor
            truncates them.
        element: The type without its domain. For an array, this is the type of its elements.
        collation: The name of the column's collation if it is nondeterministic, so that different strings can be equal.
        own_collation: The name of the column's collation, unless that is the database's default.
    """

    name: str
    declared: str
    base: str
    element: str
    is_collatable: bool = False
    collation: str = ""
    own_collation: str = ""

    @property
    def is_array(self) -> bool:
        """Whether its values are arrays."""
        return self.base.endswith("[]")

    @property
    def cast_type(self) -> str:
        """The type to cast stored text to: the column's type without its domain.

        The domain is omitted because its constraints may have changed since the value was stored.
        """
        return self.element + ("[]" if self.is_array else "")

    @property
    def sorts_like_python(self) -> bool:
        """Whether Python sorts this column's values in the same order as PostgreSQL with `sort_expression`."""
        return self.base in _LIKE_PYTHON

    def sort_expression(self, expression: str = "") -> str:
        """Return SQL for sorting by this column. Text is sorted by code point, so that all tiers agree."""
        return (expression or quote_name(self.name)) + (' COLLATE "C"' if self.is_collatable else "")

    def collate(self, expression: str) -> str:
        """Return SQL for comparing an expression by this column's collation."""
        return f"{expression} COLLATE {self.own_collation}" if self.own_collation else expression

    @cached_property
    def arrow_element(self) -> ArrowTypeSpec | None:
        """The Arrow type of this column's values, or of an array's elements; None if Arrow has no such type."""
        if match := _NUMERIC.fullmatch(self.element):
            precision = int(match[1])
            scale = int(match[2])
            if scale <= precision <= 76:
                return "decimal128" if precision <= 38 else "decimal256", precision, scale
        return _ARROW.get(_MODIFIER.sub("", self.element))

    @property
    def arrow_cast(self) -> str:
        """The SQL cast to text for a column without an Arrow type; empty for other columns."""
        if self.arrow_element is not None:
            return ""
        return "::text[]" if self.is_array else "::text"
