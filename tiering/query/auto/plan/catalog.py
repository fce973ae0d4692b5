"""What the translation needs to know about the objects that a parse tree mentions by their OIDs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

ENUM = "anyenum"


@dataclass(frozen=True, slots=True)
class FunctionInfo:
    """A function or an operator.

    Attributes:
        sql: The qualified and quoted name of a function.
        is_plain: Whether its result depends only on the values of its arguments, whose types are fixed.
    """

    name: str
    is_built_in: bool
    sql: str = ""
    is_plain: bool = False


@dataclass(frozen=True, slots=True)
class TypeInfo:
    """A type.

    Attributes:
        name: Its name in the list of equivalents, such as `int4`. All enums are ENUM, and `varchar` is `text`.
        sql: Its name in a cast.
        has_text_cast: Whether its cast to text, which is what Tiering stores, may differ from its printed form.
        labels: An enum's labels in their order, by their OIDs.
    """

    name: str
    sql: str
    has_text_cast: bool
    labels: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class CollationInfo:
    """A collation. `has_plain_case` says whether it changes the case of ASCII letters as English does."""

    sql: str
    locale: str
    sorts_by_code_point: bool
    is_deterministic: bool
    has_plain_case: bool


@dataclass(frozen=True, slots=True)
class RelationInfo:
    """A table, with its name in DuckDB, or None if DuckDB cannot read it. `columns` has the names by number."""

    name: str
    sql: str | None
    columns: Mapping[str, str]
    not_null_names: frozenset[str]


@dataclass(frozen=True, slots=True)
class StatementCatalog:
    """The objects of one statement by their OIDs, and two functions that ask the engines.

    Attributes:
        time_zone: The session's time zone, or "UTC" under any of its names.
        evaluate: Lets PostgreSQL evaluate a constant expression, and returns the JSON text of its value.
        has_same_offsets: Says whether both engines agree on a time zone. None stands for the session's zone.
    """

    functions: Mapping[str, FunctionInfo]
    operators: Mapping[str, FunctionInfo]
    types: Mapping[str, TypeInfo]
    collations: Mapping[str, CollationInfo]
    relations: Mapping[str, RelationInfo]
    time_zone: str
    evaluate: Callable[[str], str | None]
    has_same_offsets: Callable[[str | None], bool]
