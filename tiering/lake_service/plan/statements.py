"""Parse the statements that postgres_fdw sends for a slice, and refuse all others.

    DECLARE c1 CURSOR FOR
    SELECT f1, f6 FROM events."1767225600_1769904000" WHERE ((files <> $1::text)) AND ((hf1 = 5))

The schema is the dataset, and the table is the slice's range in Unix seconds. `f6` is the column with field id 6.
`files` gets a line for each cold unit: its range and its location. `hf1` is a hint, a copy of `f1`: PostgreSQL also
tests `f1 = 5` itself, so the service may ignore it. PostgreSQL checks nothing else that it sends again.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from tiering.lake_service.plan.wire import Refusal, SqlState

STATEMENT_CHARACTERS_MAX, COLUMNS_MAX = 1 << 18, 1664


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A cold unit in the reader's snapshot."""

    begin: datetime
    end: datetime
    location: str


@dataclass(frozen=True, slots=True)
class SliceScan:
    """A request for a dataset's rows in `[begin, end)`.

    Attributes:
        field_ids: of the result's columns; None for a column of NULLs.
        files: those of the listed files that overlap the range.
        hints: field ids, each with the text of the only value that the reader keeps.
        token: the first line of `files`, which shows that a view sent the request; empty if there is none.
    """

    dataset: str
    begin: datetime
    end: datetime
    field_ids: tuple[int | None, ...]
    files: tuple[ListedFile, ...]
    hints: tuple[tuple[int, str | None], ...]
    token: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class Declare:
    """Open a cursor. Without a scan it is the sample of ANALYZE, which gets no rows."""

    cursor: str
    width: int
    scan: SliceScan | None


@dataclass(frozen=True, slots=True)
class Fetch:
    """Send a cursor's next rows. postgres_fdw takes fewer than `count` for the end."""

    cursor: str
    count: int


@dataclass(frozen=True, slots=True)
class Rewind:
    """Return a cursor to its start."""

    cursor: str


@dataclass(frozen=True, slots=True)
class Close:
    """Close a cursor."""

    cursor: str


@dataclass(frozen=True, slots=True)
class SetDepth:
    """Enter or leave a transaction (depth 1) or a savepoint, and close the deeper cursors or keep them."""

    depth: int
    closes_cursors: bool = False


@dataclass(frozen=True, slots=True)
class FixedAnswer:
    """A statement without an effect, and its one row, if any."""

    row: tuple[bytes, ...] = ()


Statement = Declare | Fetch | Rewind | Close | SetDepth | FixedAnswer

_NUMBER, _SECONDS = r"[1-9][0-9]{0,9}", r"-?[0-9]{1,12}"
_COLUMN = rf"(?:h?f{_NUMBER}|files|NULL)"
_DECLARE = re.compile(
    rf"DECLARE (?P<cursor>c{_NUMBER}) CURSOR FOR(?P<space>[ \n])SELECT (?P<columns>{_COLUMN}(?:, {_COLUMN})*) "
    rf'FROM (?P<dataset>\w+|"[^"]+")\."(?P<begin>{_SECONDS})_(?P<end>{_SECONDS})"(?: WHERE (?P<where>.+))?',
    re.DOTALL,
)
_FIXED_STATEMENTS: dict[str, Statement] = {
    r"START TRANSACTION[A-Z ]*": SetDepth(1),
    r"(COMMIT|ABORT) TRANSACTION": SetDepth(0, closes_cursors=True),
    r"SET (search_path|timezone|datestyle|intervalstyle|extra_float_digits) = [\w']+|DEALLOCATE ALL": FixedAnswer(),
    r"SELECT pg_catalog\.pg_relation_size\([^;]+": FixedAnswer((b"0",)),
    r"SELECT reltuples, relkind FROM pg_catalog\.pg_class [^;]+": FixedAnswer((b"0", b"f")),
}
_LITERAL_OR_PARAMETER = re.compile(r"(E?)'([^']*(?:''[^']*)*)'|\$([0-9]{1,5})|['$]")
_CONSTANT = re.compile(
    r"(?:\$([0-9]+)\$|([0-9]+)|\((-[0-9]+)\))(?:::(?:smallint|integer|bigint|uuid|text|character varying))?"
)
_HINT_COLUMN = re.compile(rf"hf({_NUMBER})(?:::text)?")
_NOT_A_VALUE = re.compile(r"\b(h?f[0-9]+|files|ANY|ALL|SELECT)\b")
_TOKEN_LINE = re.compile(r"[0-9a-f-]{36}\n")
_FILE_LINE = re.compile(rf"({_SECONDS}) ({_SECONDS}) ([^\n]+)(?:\n|\Z)")


def parse_statement(text: str, parameters: Sequence[str | None] = ()) -> Statement:
    """Parse a statement. Raises Refusal."""
    if len(text) > STATEMENT_CHARACTERS_MAX:
        raise Refusal(SqlState.LIMIT_EXCEEDED, f"a statement may have {STATEMENT_CHARACTERS_MAX:,} characters")
    if match := re.fullmatch(rf"FETCH ({_NUMBER}) FROM (c{_NUMBER})", text):
        return Fetch(match[2], int(match[1]))
    if match := _DECLARE.fullmatch(text):
        return _parse_declare(match, parameters)
    if match := re.fullmatch(rf"CLOSE (c{_NUMBER})", text):
        return Close(match[1])
    if match := re.fullmatch(rf"MOVE BACKWARD ALL IN (c{_NUMBER})", text):
        return Rewind(match[1])
    if match := re.fullmatch(rf"SAVEPOINT s({_NUMBER})", text):
        return SetDepth(int(match[1]))
    if match := re.fullmatch(rf"(ROLLBACK TO SAVEPOINT s{_NUMBER}; )?RELEASE SAVEPOINT s({_NUMBER})", text):
        return SetDepth(int(match[2]) - 1, closes_cursors=bool(match[1]))
    for pattern, statement in _FIXED_STATEMENTS.items():
        if re.fullmatch(pattern, text):
            return statement
    raise _unsupported("the statement is not a scan of a slice")


def _unsupported(cause: str) -> Refusal:
    return Refusal(SqlState.NOT_SUPPORTED, cause, "Read cold rows through the views that `tiering install` creates.")


def _parse_declare(match: re.Match[str], parameters: Sequence[str | None]) -> Declare:
    names = match["columns"].split(", ")
    if len(names) > COLUMNS_MAX:
        raise Refusal(SqlState.LIMIT_EXCEEDED, f"a result may have {COLUMNS_MAX:,} columns")
    if not match["where"] and match["space"] == " ":  # the cursor of a query has a line break here
        return Declare(match["cursor"], len(names), None)
    file_list, hints = _parse_conditions(match["where"] or "", parameters)
    token = ""
    if _TOKEN_LINE.match(file_list):
        token, _, file_list = file_list.partition("\n")
    begin, end = int(match["begin"]), int(match["end"])
    field_ids = tuple(None if name in ("NULL", "files") else int(name.lstrip("hf")) for name in names)
    files = tuple(_parse_files(file_list, begin, end))
    if len({file.begin for file in files}) < len(files):
        raise _unsupported("the list of files names a unit twice")
    scan = SliceScan(match["dataset"].strip('"'), _instant(begin), _instant(end), field_ids, files, tuple(hints), token)
    return Declare(match["cursor"], len(names), scan)


def _parse_conditions(where: str, parameters: Sequence[str | None]) -> tuple[str, list[tuple[int, str | None]]]:
    """Return the list of files, and the hints that have a constant."""
    where, values = _extract_values(where, parameters)
    file_lists, hints = [], []
    for condition in _split_outside_parentheses(where, " AND ") if where else ():
        column, operand = _parse_comparison(condition)
        constant, value = _CONSTANT.fullmatch(operand), None
        if constant:
            value = values[int(constant[1])] if constant[1] else constant[2] or constant[3]
        if column is None:
            file_lists.append(value)
        elif constant:
            hints.append((column, value))
    if len(file_lists) != 1 or file_lists[0] is None:
        raise _unsupported("a scan needs exactly one list of files")
    return file_lists[0], hints


def _extract_values(where: str, parameters: Sequence[str | None]) -> tuple[str, list[str | None]]:
    """Replace each literal and parameter with `$index$`, so that no value can be taken for syntax."""
    values: list[str | None] = []

    def extract(match: re.Match[str]) -> str:
        if match[2] is not None:
            text = match[2].replace("''", "'")
            values.append(text.replace("\\\\", "\\") if match[1] else text)
        elif match[3] and 1 <= int(match[3]) <= len(parameters):
            values.append(parameters[int(match[3]) - 1])
        else:
            raise _unsupported("a literal is incomplete, or a parameter is missing")
        return f"${len(values) - 1}$"

    return _LITERAL_OR_PARAMETER.sub(extract, where), values


def _parse_comparison(condition: str) -> tuple[int | None, str]:
    """Return the field id of a hint, or None for `files`, and the expression that it is compared with."""
    if condition.startswith("((") and condition.endswith("))"):
        comparison = condition[2:-2]
        if comparison.startswith("files <> "):
            return None, comparison.removeprefix("files <> ")
        sides = _split_outside_parentheses(comparison, " = ")
        for column, operand in (sides, sides[::-1]) if len(sides) == 2 else ():
            if (hint := _HINT_COLUMN.fullmatch(column)) and not _NOT_A_VALUE.search(operand):
                return int(hint[1]), operand
    raise _unsupported("it evaluates no condition, order or limit")


def _split_outside_parentheses(text: str, separator: str) -> list[str]:
    parts, depth, start = [], 0, 0
    for match in re.finditer(f"[()]|{separator}", text):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if depth < 0:
            break
        if depth == 0 and match[0] == separator:
            parts.append(text[start : match.start()])
            start = match.end()
    if depth:
        raise _unsupported("it evaluates no condition, order or limit")
    return [*parts, text[start:]]


def _parse_files(file_list: str, begin: int, end: int) -> Iterator[ListedFile]:
    offset = 0
    while offset < len(file_list):
        if not (line := _FILE_LINE.match(file_list, offset)):
            raise _unsupported("the list of files is malformed")
        if int(line[1]) < end and int(line[2]) > begin:
            yield ListedFile(_instant(int(line[1])), _instant(int(line[2])), line[3])
        offset = line.end()


def _instant(seconds: int) -> datetime:
    try:
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    except OverflowError:
        raise _unsupported("a time is outside the years 1 to 9999") from None
