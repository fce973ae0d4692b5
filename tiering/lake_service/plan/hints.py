"""Extract hints, which are comparisons of a column with constants, from a WHERE clause that postgres_fdw sends.

The lake service, which reads Parquet files on S3 for PostgreSQL, uses hints only to skip rows. PostgreSQL tests every
condition on the returned rows itself, so anything that is not understood here is ignored. The clause comes from a query
on an empty foreign table, called a probe (statements.py), and looks like this:

    ((f1 = ANY ('{5,6}'::bigint[]))) AND ((f2 >= $1::timestamp with time zone))
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from tiering.lake_service.plan.wire import malformed

ARRAY_CHARACTERS_MAX = 1 << 18

Values = Sequence[str | None]

_LITERAL_OR_PARAMETER = re.compile(r"(E?)'([^']*(?:''[^']*)*)'|\$([0-9]{1,5})|['$]")
# A constant of any other type, such as char(n) or numeric, makes PostgreSQL choose another operator.
_TYPE = r"(?:smallint|integer|bigint|uuid|text|character varying(?:\([0-9]+\))?|date|timestamp with(?:out)? time zone)"
_CONSTANT = re.compile(rf"(?:\$([0-9]+)\$|([0-9]+)|\((-[0-9]+)\))(?:::{_TYPE})?")
_COLUMN = r"f(?P<field>[0-9]{1,10})(?:::text)?"
_COLUMN_FIRST = re.compile(rf"\(\({_COLUMN} (?P<operator>=|[<>]=?) (?P<operand>.+)\)\)")
_COLUMN_LAST = re.compile(rf"\(\((?P<operand>.+) (?P<operator>=|[<>]=?) {_COLUMN}\)\)")
_MIRRORED = str.maketrans("<>", "><")
_ELEMENT = r'"((?:[^"\\]|\\.)*+)"|([^"\\{},]++)'


@dataclass(frozen=True, slots=True)
class Hint:
    """A simple condition from the user's query: the column `field_id` compared by `operator` with any one of
    `texts`.
    """

    field_id: int
    operator: str
    texts: tuple[str, ...]


def split_conditions(where: str, parameters: Values) -> tuple[list[str], Values]:
    """Split a WHERE clause at each top-level AND, and return the conditions and their values.

    Literals and parameters are replaced by `$index$` placeholders, so that a value is never mistaken for syntax.

    Raises:
        Refusal: a literal is incomplete, or a parameter is missing.
    """
    values: list[str | None] = []

    def extract(match: re.Match[str]) -> str:
        if match[2] is not None:
            text = match[2].replace("''", "'")
            values.append(text.replace("\\\\", "\\") if match[1] else text)
        elif match[3] and 1 <= int(match[3]) <= len(parameters):
            values.append(parameters[int(match[3]) - 1])
        else:
            raise malformed("literal or parameter")
        return f"${len(values) - 1}$"

    where = _LITERAL_OR_PARAMETER.sub(extract, where)
    conditions = []
    depth = 0
    start = 0
    for match in re.finditer("[()]| AND ", where):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if depth == 0 and match[0] == " AND ":
            conditions.append(where[start : match.start()])
            start = match.end()
    return [*conditions, where[start:]], values


def parse_hint(condition: str, values: Values) -> Hint | None:
    """Parse a condition from `split_conditions` into a Hint, or return None if it is not a simple comparison."""
    if match := _COLUMN_FIRST.fullmatch(condition):
        operator = match["operator"]
    elif match := _COLUMN_LAST.fullmatch(condition):
        operator = match["operator"].translate(_MIRRORED)
    else:
        return None
    texts = _parse_operand(match["operand"], values)
    if texts is None or (operator != "=" and len(texts) > 1):
        return None
    # No row passes a comparison with NULL.
    return Hint(int(match["field"]), operator, tuple(text for text in texts if text is not None))


def _parse_operand(operand: str, values: Values) -> Values | None:
    if match := re.fullmatch(rf"ANY \(\$([0-9]+)\$::{_TYPE}\[\]\)", operand):
        return _parse_array(values[int(match[1])] or "{}")
    items = [operand]
    if match := re.fullmatch(r"ANY \(ARRAY\[(.+)\]\)", operand):
        items = match[1].split(", ")
    texts = []
    for item in items:
        if not (constant := _CONSTANT.fullmatch(item)):
            return None
        texts.append(values[int(constant[1])] if constant[1] else constant[2] or constant[3])
    return texts


def _parse_array(text: str) -> Values | None:
    """Parse PostgreSQL's output of an array with one dimension."""
    if len(text) > ARRAY_CHARACTERS_MAX or not re.fullmatch(rf"\{{(?:(?:{_ELEMENT}),?)*\}}", text, re.DOTALL):
        return None
    elements = re.findall(_ELEMENT, text[1:-1], re.DOTALL)
    return [bare or re.sub(r"\\(.)", r"\1", quoted) for quoted, bare in elements if bare != "NULL"]
