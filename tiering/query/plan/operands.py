"""Rewrite the operands in a query that DuckDB receives as text, so that they behave like their PostgreSQL types.

Examples are enums, intervals and arrays. Each operand is wrapped in a call of a DuckDB macro. This module collects the
macros that are needed, and query/macros.py defines them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tiering.query.plan import nodes
from tiering.query.plan.nodes import TextOrigin
from tiering.query.plan.syntax import BadQuery, Node
from tiering.query.plan.text_types import ComparisonFamily


class MacroPurpose(StrEnum):
    """The kind of result that a DuckDB macro makes from text: a typed value, or a key to sort, compare or group by."""

    VALUE = "value"  # its value in a DuckDB type
    ORDER = "order"  # a key that sorts as the value does
    EQUALITY = "equality"  # a key that is equal if the values are
    GROUPING = "grouping"  # like EQUALITY, but the dataset's view uses it to give equal values one spelling


@dataclass(slots=True)
class Macro:
    """A DuckDB macro that converts text so that it behaves like a PostgreSQL type, such as an enum.

    `origin` has the type, and every column and constant that the query passes to the macro.
    """

    name: str
    purpose: MacroPurpose
    origin: TextOrigin


def column_error(origin: TextOrigin, problem: str, hint: str = "") -> BadQuery:
    """Build the BadQuery error for a column that DuckDB cannot process as PostgreSQL would, suggesting a cast."""
    name = origin.names[0]
    name = name if name.isidentifier() else '"' + name.replace('"', '""') + '"'
    cast = {
        ComparisonFamily.NUMERIC: f"Cast it to a floating-point number: `{name}::double`.",
        ComparisonFamily.JSON_PART: f"Extract the member as text, and cast a number: `({name}->>'key')::double`.",
        ComparisonFamily.CITEXT: f"Use its text in lower case: `lower({name}::text)`.",
    }.get(origin.type.family, f"Cast it to text to work with its characters: `{name}::text`.")
    return BadQuery("query", "SQL", f"column {', '.join(origin.names)} ({origin.type.name}) {problem}", hint or cast)


@dataclass(slots=True)
class OperandRewriter:
    """Wraps operands that DuckDB receives as text, such as enums, in macro calls that restore PostgreSQL's behaviour.

    The syntax tree is changed in place. `macros` collects the macros that must be defined before the query runs.
    """

    statement: str
    macros: dict[tuple[MacroPurpose, TextOrigin], Macro] = field(default_factory=dict)

    def require_macro(self, purpose: MacroPurpose, origin: TextOrigin) -> str:
        """Return the name of the DuckDB macro that converts the values in `origin`, and register it if it is new.

        Identical expressions get the same macro, so that an expression in the select list still matches its copy in
        GROUP BY.
        """
        if origin.type.family is ComparisonFamily.NATIVE and purpose is not MacroPurpose.GROUPING:
            purpose = MacroPurpose.VALUE
        elif purpose is MacroPurpose.EQUALITY and not origin.type.has_one_spelling:
            purpose = MacroPurpose.ORDER
        new_macro = Macro(f"tiering_{purpose}_{len(self.macros)}", purpose, origin)
        # A view has one spelling for each value, so all grouped columns of a type share a macro.
        columns = frozenset() if purpose is MacroPurpose.GROUPING else origin.columns
        macro = self.macros.setdefault((purpose, TextOrigin(origin.type, columns)), new_macro)
        old_origin = macro.origin
        macro.origin = TextOrigin(
            origin.type, old_origin.columns | origin.columns, old_origin.constants | origin.constants
        )
        return macro.name

    def convert(self, node: Node, origin: TextOrigin | None) -> None:
        """Wrap an operand that DuckDB receives as text in a conversion to the matching DuckDB type, if there is one."""
        if origin and origin.type.has_value:
            nodes.wrap_in_call(node, self.require_macro(MacroPurpose.VALUE, origin))

    def note_grouping(self, origin: TextOrigin | None) -> None:
        """Arrange for equal values with different text, such as 1.0 and 1.00, to match in a GROUP BY or a join."""
        if origin and not origin.type.has_one_spelling:
            self.require_macro(MacroPurpose.GROUPING, origin)

    def make_comparable(
        self, operands: Sequence[Node], origins: Sequence[TextOrigin | None], purpose: MacroPurpose
    ) -> None:
        """Rewrite the operands of a comparison in place, so that DuckDB compares them as PostgreSQL would.

        Raises:
            BadQuery: DuckDB cannot reproduce PostgreSQL's comparison for these types.
        """
        is_equality = purpose is MacroPurpose.EQUALITY
        for origin in origins:
            if origin and origin.type.family is ComparisonFamily.JSON_PART:
                if is_equality:
                    return
                raise column_error(origin, "has members that cannot be ordered after `->`")
        if shared_origin := self.common_origin(operands, origins):
            macro_name = self.require_macro(purpose, shared_origin)
            for operand in operands:
                nodes.wrap_in_call(operand, macro_name)
            return
        for operand, origin in zip(operands, origins, strict=True):
            is_text = is_equality and origin and origin.type.family in (ComparisonFamily.ENUM, ComparisonFamily.CITEXT)
            if origin and not origin.type.has_value and not is_text:
                raise column_error(origin, "can be compared only with constants and with columns of its type")
            self.convert(operand, origin)

    def unify_alternatives(self, operands: Sequence[Node], origins: Sequence[TextOrigin | None]) -> TextOrigin | None:
        """Rewrite the branches of a CASE, COALESCE or UNION in place, so that they have the same type.

        If all branches are text that represents the same PostgreSQL type, return their combined TextOrigin. Otherwise
        convert them to DuckDB types and return None.
        """
        if shared_origin := self.common_origin(operands, origins):
            return shared_origin
        for operand, origin in zip(operands, origins, strict=True):
            self.convert(operand, origin)
        return None

    def common_origin(self, operands: Sequence[Node], origins: Sequence[TextOrigin | None]) -> TextOrigin | None:
        """Return a combined TextOrigin if all operands are constants or text of the same PostgreSQL type, or else None.

        On success, each constant is replaced in place by a string constant.
        """
        text_origins = [origin for origin in origins if origin]
        if len({origin.type for origin in text_origins}) != 1:
            return None
        kind = text_origins[0].type
        constants = [
            node for node, origin in zip(operands, origins, strict=True) if not (origin or nodes.is_null(node))
        ]
        texts = [text for node in constants if (text := nodes.constant_text(node, kind, self.statement)) is not None]
        if len(texts) < len(constants):
            return None
        for node, text in zip(constants, texts, strict=True):
            nodes.replace_node(node, nodes.text(text))
        columns = frozenset(column for origin in text_origins for column in origin.columns)
        return TextOrigin(kind, columns, frozenset(texts).union(*(origin.constants for origin in text_origins)))
