"""Convert the operands that are stored as text, and collect the macros that the conversions need."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tiering.query.plan import nodes
from tiering.query.plan.nodes import TextOrigin
from tiering.query.plan.syntax import BadQuery, Node
from tiering.query.plan.text_types import ComparisonFamily


class MacroPurpose(StrEnum):
    """What a macro makes of a text."""

    VALUE = "value"  # its value in a DuckDB type
    ORDER = "order"  # a key that sorts as the value does
    EQUALITY = "equality"  # a key that is equal if the values are
    GROUPING = "grouping"  # like EQUALITY, but the dataset's view uses it to give equal values one spelling


@dataclass(slots=True)
class Macro:
    """A macro that the rewritten query needs. Its origin has every constant that it is applied to."""

    name: str
    purpose: MacroPurpose
    origin: TextOrigin


def refusal(origin: TextOrigin, problem: str, hint: str = "") -> BadQuery:
    """Make the error for an operation on a column that cannot give PostgreSQL's answer."""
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
    """Changes the operands of one statement in place."""

    statement: str
    macros: dict[tuple[MacroPurpose, TextOrigin], Macro] = field(default_factory=dict)

    def need(self, purpose: MacroPurpose, origin: TextOrigin) -> str:
        """Return the name of a macro. Equal expressions get the same one, so that they still match in GROUP BY."""
        if origin.type.family is ComparisonFamily.NATIVE and purpose is not MacroPurpose.GROUPING:
            purpose = MacroPurpose.VALUE
        elif purpose is MacroPurpose.EQUALITY and not origin.type.has_one_spelling:
            purpose = MacroPurpose.ORDER
        fresh = Macro(f"tiering_{purpose}_{len(self.macros)}", purpose, origin)
        # A view has one spelling for each value, so all grouped columns of a type share a macro.
        columns = frozenset() if purpose is MacroPurpose.GROUPING else origin.columns
        macro = self.macros.setdefault((purpose, TextOrigin(origin.type, columns)), fresh)
        known = macro.origin
        macro.origin = TextOrigin(origin.type, known.columns | origin.columns, known.constants | origin.constants)
        return macro.name

    def convert(self, node: Node, origin: TextOrigin | None) -> None:
        """Give an operand its DuckDB type, if it has one."""
        if origin and origin.type.has_value:
            nodes.wrap(node, self.need(MacroPurpose.VALUE, origin))

    def group(self, origin: TextOrigin | None) -> None:
        """Note that DuckDB groups or joins rows by an operand's text."""
        if origin and not origin.type.has_one_spelling:
            self.need(MacroPurpose.GROUPING, origin)

    def compare(self, operands: Sequence[Node], origins: Sequence[TextOrigin | None], purpose: MacroPurpose) -> None:
        """Make operands compare with each other as in PostgreSQL.

        Raises:
            BadQuery: that is not possible.
        """
        is_equality = purpose is MacroPurpose.EQUALITY
        for origin in origins:
            if origin and origin.type.family is ComparisonFamily.JSON_PART:
                if is_equality:
                    return
                raise refusal(origin, "has members that cannot be ordered after `->`")
        if common := self.common(operands, origins):
            for operand in operands:
                nodes.wrap(operand, self.need(purpose, common))
            return
        for operand, origin in zip(operands, origins, strict=True):
            is_text = is_equality and origin and origin.type.family in (ComparisonFamily.ENUM, ComparisonFamily.CITEXT)
            if origin and not origin.type.has_value and not is_text:
                raise refusal(origin, "can be compared only with constants and with columns of its type")
            self.convert(operand, origin)

    def choose(self, operands: Sequence[Node], origins: Sequence[TextOrigin | None]) -> TextOrigin | None:
        """Give the alternatives of CASE, COALESCE or UNION one type. Return their origin if they remain text."""
        if common := self.common(operands, origins):
            return common
        for operand, origin in zip(operands, origins, strict=True):
            self.convert(operand, origin)
        return None

    def common(self, operands: Sequence[Node], origins: Sequence[TextOrigin | None]) -> TextOrigin | None:
        """If all operands are text of one type or its constants, turn the constants into text and join the origins."""
        known = [origin for origin in origins if origin]
        if len({origin.type for origin in known}) != 1:
            return None
        kind = known[0].type
        others = [node for node, origin in zip(operands, origins, strict=True) if not (origin or nodes.is_null(node))]
        texts = [text for node in others if (text := nodes.constant_text(node, kind, self.statement)) is not None]
        if len(texts) < len(others):
            return None
        for node, text in zip(others, texts, strict=True):
            nodes.become(node, nodes.text(text))
        columns = frozenset(column for origin in known for column in origin.columns)
        return TextOrigin(kind, columns, frozenset(texts).union(*(origin.constants for origin in known)))
