"""Describe a way in which DuckDB's result for a statement may differ from PostgreSQL's, for a warning.

ordering.py and times.py find the differences that depend on the data or on the database's settings. Whether the
statement's functions and types are safe is decided by the list of the engine `auto`.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiering.query.plan.syntax import Node, walk_tree
from tiering.query.plan.traits import function_name

NUMERIC_CAST = "A cast to NUMERIC rounds to 3 decimal places in DuckDB. To keep more, write `::numeric(38, 10)`."


@dataclass(frozen=True, slots=True)
class DialectDifference:
    """A warning that DuckDB's result may differ from PostgreSQL's, with the conditions under which it is shown.

    Attributes:
        characters: If set, warn only if this regex matches a value in `columns`, or in any column if `columns` is
            empty.
        needs_null: Whether to warn only if one of `columns` contains NULL.
        collation: If set, warn only if this collation sorts the values of `columns` and `constants` differently from
            DuckDB.
        is_in_both_engines: Whether the difference also occurs with `--engine postgres`.
        is_refused: Whether to raise an error instead of warning.
    """

    warning: str
    characters: str = ""
    columns: frozenset[str] = frozenset()
    needs_null: bool = False
    collation: str = ""
    constants: tuple[str, ...] = ()
    is_in_both_engines: bool = False
    is_refused: bool = False


def has_misread_json_operator(select: Node) -> bool:
    """Return whether DuckDB parsed a whole condition as the left operand of `->` or `->>`.

    This happens, for example, in `ok AND props ->> 'a' = 'b'`.
    """
    operands = [node["lhs"] for node in walk_tree(select) if node.get("class") == "LAMBDA"]
    operands += [child for node in walk_tree(select) if function_name(node) == "->>" for child in node["children"][:1]]
    return any(operand["type"].startswith(("CONJUNCTION", "COMPARE", "OPERATOR_NOT")) for operand in operands)
