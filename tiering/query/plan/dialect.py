"""Find SQL constructs that give a different result in DuckDB than in PostgreSQL, so that a query can warn of them.

An example is `7 / 2`, which is 3.5 in DuckDB. The statement is not changed. docs/reference/queries.md lists the
differences. Sort order is checked in ordering.py, and dates are checked in times.py.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import takewhile
from typing import Any

from tiering.model import Column
from tiering.query.plan.nodes import UNKNOWN, ResultField, is_null
from tiering.query.plan.numbers import AVERAGES, EXACT_NUMBERS, INTEGERS, NumberType, StatementTypes
from tiering.query.plan.syntax import Node, walk_tree
from tiering.query.plan.traits import function_name, string_value

INTEGER_DIVISION = "`/` does not truncate integers in DuckDB: 7 / 2 is 3.5. Write `//`, or cast an operand to `float8`."
INEXACT_QUOTIENT = (
    "A quotient or average is a double in DuckDB, with about 16 digits. Round it, or cast it to `float8`."
)
ZERO_DIVISOR = "Division by zero gives infinity, NaN or NULL in DuckDB, not an error. Write `nullif(divisor, 0)`."
ROW_COMPARISON = "A comparison of rows treats NULL as the greatest value in DuckDB. Compare the columns one by one."
REGEX_MATCH = "`~` and `!~` match the whole text in DuckDB. Write `regexp_matches(text, pattern)`; for `~*`, add `'i'`."
SIMILAR_TO = "SIMILAR TO takes a regular expression in DuckDB, without `%` and `_`. Write LIKE or `regexp_full_match`."
LIKE_ESCAPE = "A backslash in a LIKE pattern escapes nothing in DuckDB. Add `ESCAPE '\\'`."
NUMERIC_CAST = "A cast to NUMERIC rounds to 3 decimal places in DuckDB. To keep more, write `::numeric(38, 10)`."
FLOAT_CAST = "A cast to FLOAT keeps about 7 digits in DuckDB. Write `::float8`."
LENGTH_CAST = "A cast to `varchar(n)` or `char(n)` ignores the length in DuckDB. Write `left(text, n)`."
PADDING = "A `char(n)` is returned without its trailing spaces in DuckDB. Write `rpad(column, n, ' ')`, or `::text`."
PERCENTILE = "`percentile_cont` has only the digits of its argument in DuckDB. Cast the argument to `float8`."
SECONDS = "Extracted seconds and milliseconds have no fraction in DuckDB. Extract `microseconds`."
ROUNDED_HALVES = "`round` of a floating-point number rounds halves away from zero in DuckDB. Write `round_even(x, 0)`."
REAL_OPERAND = "A `real` is compared and computed with another precision in DuckDB. Cast it to `float8`."
EMPTY_ARRAY = "`array_length` of an empty array is 0 in DuckDB, not NULL. Write `nullif(len(array), 0)`."
ZONE_OFFSET = "An offset such as 'UTC+8' is east of Greenwich in DuckDB, not west. Name the zone: 'Asia/Shanghai'."
LETTER_CASE = "`upper` and `lower` map each character to one other in DuckDB: ß does not become SS."
SUBSTRING_PATTERN = "`substring` treats a pattern as a position in DuckDB. Write `regexp_extract(text, pattern)`."

_SPECIAL_CASING = {"upper": "[ßŉǰ\u0390\u03b0\u0587\u1e96-\u1e9a\u1f50-\u1ffc\ufb00-\ufb17]", "lower": "[İΣ]"}
"""Characters whose upper or lower case form is longer, or depends on the position in a word, such as ß.

Source: Unicode's SpecialCasing.txt.
"""

# The tree has one node for `float` and `real`, and none for a length, so the statement's words decide.
_QUOTES_AND_COMMENTS = re.compile(r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_CAST_WORDS = {
    "FLOAT": (r"\bfloat\b(?!\s*\()", FLOAT_CAST),
    "VARCHAR": (r"\b(varchar|varying|bpchar)\s*\(|\bchar(acter)?\b(?!\s+varying)", LENGTH_CAST),
}
_KEEP_INFINITY = ("+", "-", "*", "round", "abs", "sum", "avg")


@dataclass(frozen=True, slots=True)
class DialectDifference:
    """A warning that DuckDB's result may differ from PostgreSQL's, with the conditions under which it is shown.

    Attributes:
        characters: If set, warn only if this regex matches a value in `columns`, or in any column if `columns` is
            empty.
        needs_infinity: Whether to warn only if the result contains infinity or NaN.
        padded_output: If set, a result column's index and a length. Warn only if that column has a shorter value.
        needs_null: Whether to warn only if one of `columns` contains NULL.
        collation: If set, warn only if this collation sorts the values of `columns` and `constants` differently from
            DuckDB.
        is_in_both_engines: Whether the difference also occurs with `--engine postgres`.
        is_refused: Whether to raise an error instead of warning.
    """

    warning: str
    characters: str = ""
    columns: frozenset[str] = frozenset()
    needs_infinity: bool = False
    padded_output: tuple[int, int] | None = None
    needs_null: bool = False
    collation: str = ""
    constants: tuple[str, ...] = ()
    is_in_both_engines: bool = False
    is_refused: bool = False


def find_differences(select: Node, text: str, columns: Iterable[Column]) -> list[DialectDifference]:
    """List the constructs in a statement that DuckDB may evaluate differently from PostgreSQL.

    `columns` are the columns of the statement's tables.
    """
    checker = _DialectChecker(select, text, columns)
    differences: list[DialectDifference] = []
    for node, ancestors in _walk_expressions(select):
        differences += map(DialectDifference, checker.check_expression(node, ancestors))
        differences += checker.check_data(node, ancestors)
    return list(dict.fromkeys(differences))


def find_padded_outputs(outputs: Sequence[ResultField], columns: Sequence[Column]) -> Iterator[DialectDifference]:
    """Yield a warning for each `char(n)` result column, because DuckDB omits the trailing spaces.

    Columns whose position in the result is unknown are skipped.
    """
    for index, output in enumerate(takewhile(lambda output: output is not UNKNOWN, outputs)):
        for column in columns:
            length = re.fullmatch(r"character\((\d+)\)", column.pg_type)
            if length and output.origin and column.name in output.origin.names:
                yield DialectDifference(PADDING, padded_output=(index, int(length[1])))


def has_misread_json_operator(select: Node) -> bool:
    """Return whether DuckDB parsed a whole condition as the left operand of `->` or `->>`.

    This happens, for example, in `ok AND props ->> 'a' = 'b'`.
    """
    operands = [node["lhs"] for node in walk_tree(select) if node.get("class") == "LAMBDA"]
    operands += [child for node in walk_tree(select) if function_name(node) == "->>" for child in node["children"][:1]]
    return any(operand["type"].startswith(("CONJUNCTION", "COMPARE", "OPERATOR_NOT")) for operand in operands)


class _DialectChecker:
    def __init__(self, select: Node, text: str, columns: Iterable[Column]) -> None:
        self._select = select
        self._bytes = text.encode().lower()
        self._words = _QUOTES_AND_COMMENTS.sub(" ", text.lower())
        self._types = StatementTypes(select, columns)
        # Each of these searches the whole statement, so it must not run for every expression.
        self._has_words = cache(lambda pattern: re.search(pattern, self._words) is not None)
        self._has_constant = cache(partial(_has_matching_constant, select))
        self._has_outer_join = any(part.get("join_type", "INNER") != "INNER" for part in walk_tree(select))

    def check_expression(self, node: Node, ancestors: Sequence[Node]) -> Iterator[str]:
        """Yield warnings if DuckDB evaluates an expression differently from PostgreSQL, whatever the data is."""
        if node["class"] == "CAST" and node["cast_type"]["id"] in _CAST_WORDS:
            pattern, warning = _CAST_WORDS[node["cast_type"]["id"]]
            if self._has_words(pattern):
                yield warning
        elif node["type"].startswith("COMPARE_"):
            yield from self._check_comparison(node)
        elif function_name(node) and node["children"]:
            yield from self._check_arithmetic(node, ancestors)
            yield from self._check_call(node)

    def check_data(self, node: Node, ancestors: Sequence[Node]) -> Iterator[DialectDifference]:
        """Yield warnings if DuckDB and PostgreSQL disagree on an expression only for unusual data.

        An example is a division by zero.
        """
        name = function_name(node)
        arguments = node.get("children", [])
        if name in _SPECIAL_CASING:
            yield from self._check_characters(arguments, _SPECIAL_CASING[name], LETTER_CASE)
        elif re.fullmatch(r"!?~~\*?", name):
            yield from self._check_characters(arguments[1:], r"\\", LIKE_ESCAPE)
        elif name in ("/", "//", "%", "mod") and len(arguments) == 2:
            is_output = [*ancestors, node][0] in self._select.get("select_list", ())
            if name == "/" and is_output and all(map(_keeps_infinity, ancestors)):
                if _may_be_zero(arguments[1]):
                    yield DialectDifference(ZERO_DIVISOR, needs_infinity=True)
            elif _may_be_zero(arguments[1]) and not _is_guarded(arguments[1], ancestors):
                yield DialectDifference(ZERO_DIVISOR)

    def _check_characters(self, operands: list[Node], characters: str, warning: str) -> Iterator[DialectDifference]:
        sources = [self._types.columns_of(node) for node in walk_tree(operands) if node.get("class") == "COLUMN_REF"]
        if _has_matching_constant(operands, characters) if all(sources) else self._has_constant(characters):
            yield DialectDifference(warning)
        elif sources:
            names = frozenset(column.name for columns in sources for column in columns)
            yield DialectDifference(warning, characters, names if all(sources) else frozenset())

    def _check_comparison(self, node: Node) -> Iterator[str]:
        keys = ("left", "right", "input", "lower", "upper")
        operands = node.get("children") or [node[key] for key in keys if key in node]
        types = {number_type for operand in operands for number_type in self._types.of(operand)}
        if {NumberType.REAL, NumberType.NUMERIC} <= types:
            yield REAL_OPERAND
        members = [member for operand in operands if function_name(operand) == "row" for member in operand["children"]]
        if "DISTINCT" not in node["type"] and any(map(self._may_be_null, members)):
            yield ROW_COMPARISON

    def _may_be_null(self, node: Node) -> bool:
        if node["class"] == "CAST" and not node["try_cast"]:
            return self._may_be_null(node["child"])
        if node["class"] == "CONSTANT":
            return is_null(node)
        columns = self._types.columns_of(node)
        return self._has_outer_join or not columns or any(column.nullable for column in columns)

    def _check_arithmetic(self, node: Node, ancestors: Sequence[Node]) -> Iterator[str]:
        name = function_name(node)
        types = [self._types.of(argument) for argument in node["children"]]
        if name == "/" and all(operand & INTEGERS for operand in types):
            yield INTEGER_DIVISION
        elif (name == "/" or AVERAGES.fullmatch(name)) and all(operand & EXACT_NUMBERS for operand in types):
            if not any(map(_drops_digits, ancestors)):
                yield INEXACT_QUOTIENT
        elif name == "round" and len(types) == 1 and types[0] & {NumberType.REAL, NumberType.DOUBLE}:
            yield ROUNDED_HALVES
        elif name == "quantile_cont":
            for order in node.get("order_bys", {}).get("orders", ()):
                if self._types.of(order["expression"]) & {NumberType.NUMERIC, NumberType.REAL}:
                    yield PERCENTILE
        is_mixed = name in ("+", "-", "*", "/") and any(operand & EXACT_NUMBERS for operand in types)
        if (is_mixed or name == "sum") and any(NumberType.REAL in operand for operand in types):
            yield REAL_OPERAND

    def _check_call(self, node: Node) -> Iterator[str]:
        first_text, second_text, *_ = [*map(string_value, node["children"]), ""]
        match function_name(node):
            case "regexp_full_match" if not self._bytes.startswith(b"regexp_full_match", node["query_location"]):
                if self._has_words(r"\bsimilar\s+to\b"):
                    yield SIMILAR_TO
                if "~" in self._words and not re.fullmatch(r"\^[^|]*(?<!\\)\$", second_text):
                    yield REGEX_MATCH
            case "date_part" if re.fullmatch("(m|milli)?s(ec(ond)?s?)?", first_text.lower()):
                yield SECONDS
            case "array_length" if len(node["children"]) == 2:
                yield EMPTY_ARRAY
            case "timezone" if re.match(r"[A-Za-z]*[+-]0?[1-9]", first_text):
                yield ZONE_OFFSET
            case "substring" if second_text:
                yield SUBSTRING_PATTERN


def _walk_expressions(select: Node) -> Iterator[tuple[Node, tuple[Node, ...]]]:
    """Yield every non-constant expression together with its enclosing expressions, outermost first."""
    pending: list[tuple[Any, tuple[Node, ...]]] = [(select, ())]
    while pending:
        part, ancestors = pending.pop()
        if isinstance(part, dict) and part.get("class") != "CONSTANT":
            if "class" in part:
                yield part, ancestors
                ancestors = (*ancestors, part)
            part = list(part.values())
        if isinstance(part, list):
            pending += [(child, ancestors) for child in reversed(part)]


def _has_matching_constant(part: Any, pattern: str) -> bool:
    return any(re.search(pattern, string_value(node)) for node in walk_tree(part))


def _may_be_zero(node: Node) -> bool:
    if node["class"] == "CONSTANT":
        return node["value"].get("value") in (0, "0")
    if node["class"] == "CAST":
        return _may_be_zero(node["child"])
    if function_name(node) == "*":
        return any(map(_may_be_zero, node["children"]))
    return function_name(node) not in ("nullif", "greatest")


def _is_guarded(divisor: Node, ancestors: Sequence[Node]) -> bool:
    """Return whether a divisor is presumably nonzero: it is `count(*)`, or an enclosing CASE tests its columns."""
    if function_name(divisor) == "count_star" and not divisor.get("filter"):
        return True
    tests = [check["when_expr"] for ancestor in ancestors for check in ancestor.get("case_checks", ())]
    names = _column_names(divisor)
    return bool(names) and names <= _column_names([test for test in tests if test not in ancestors])


def _column_names(part: Any) -> set[str]:
    return {node["column_names"][-1].lower() for node in walk_tree(part) if node.get("class") == "COLUMN_REF"}


def _keeps_infinity(node: Node) -> bool:
    return function_name(node) in _KEEP_INFINITY or node.get("cast_type", {}).get("id") == "DOUBLE"


def _drops_digits(node: Node) -> bool:
    """Return whether an expression rounds its operand or casts it to a float, so that a double is precise enough."""
    is_cast = node.get("cast_type", {}).get("id") in ("DOUBLE", "FLOAT")
    return is_cast or function_name(node) in ("round", "floor", "ceil", "ceiling", "trunc", "to_timestamp")
