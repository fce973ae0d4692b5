"""Parse the SQL statements that postgres_fdw sends to the lake service, and refuse all others.

The lake service reads Parquet files on S3 for PostgreSQL. A *slice* is a foreign table for one time range of a dataset.
A *probe* is an empty foreign table that reveals the query's conditions. Here is a statement for a probe, followed by
one for a slice:

    DECLARE c1 CURSOR FOR
    SELECT f1 FROM "events probe"."1735689600_1769904000" WHERE ((f1 = 5)) AND ((scan IS DISTINCT FROM $1::text))
    DECLARE c2 CURSOR FOR
    SELECT f1, f6 FROM events."1767225600_1769904000" WHERE ((files <> $1::text)) AND ((scan IS DISTINCT FROM $2::text))

The schema name is the dataset, and the table name is a time range in Unix seconds. `f6` is the column with field id 6.
The parameter for `files` has one line for each cold time range to read, with the range and its location.

PostgreSQL does not recheck the conditions that it sends to a foreign server, so a statement for a slice must have no
other conditions. A statement for a probe may have any conditions, because a probe has no rows. The probe's conditions
are used to skip rows in the slices that have the same `scan` value.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from tiering.lake_service.plan.hints import Hint, Values, parse_hint, split_conditions
from tiering.lake_service.plan.wire import Refusal, SqlState

STATEMENT_CHARACTERS_MAX = 1 << 18
COLUMNS_MAX = 1664


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A Parquet file on S3 and its time range, as the querying PostgreSQL transaction has listed it."""

    begin: datetime
    end: datetime
    location: str


@dataclass(frozen=True, slots=True)
class SliceScan:
    """A request from postgres_fdw for a dataset's rows on S3 in the time range `[begin, end)`.

    Attributes:
        field_ids: The Iceberg field ID of each result column. None stands for a column of NULLs.
        files: The listed Parquet files that overlap the time range.
        token: A secret which shows that the request came through Tiering's view. Empty if there is none.
        has_late_rows: Whether the view needs each row's key, to hide rows that newer versions have replaced.
    """

    dataset: str
    begin: datetime
    end: datetime
    field_ids: tuple[int | None, ...]
    files: tuple[ListedFile, ...]
    token: str = field(default="", repr=False)
    has_late_rows: bool = True
    hints: tuple[Hint, ...] = ()


@dataclass(frozen=True, slots=True)
class Probe:
    """The columns and conditions that a query uses in the time range `[begin, end)`.

    They are learned from the query's scan of an empty helper table. `field_ids` are all the columns that the query
    selects, filters on or sorts by.
    """

    begin: datetime
    end: datetime
    field_ids: frozenset[int]
    hints: tuple[Hint, ...]


@dataclass(frozen=True, slots=True)
class Declare:
    """A parsed DECLARE CURSOR statement. If `scan` is None, the cursor returns no rows, as for ANALYZE's sample."""

    cursor: str
    width: int
    scan: SliceScan | None = None
    probe: Probe | None = None
    scan_id: str = ""

    @property
    def role(self) -> str:
        """The role that runs the query, if it is known."""
        return self.scan_id.rpartition(" ")[0]


@dataclass(frozen=True, slots=True)
class CountRows:
    """A parsed request from ANALYZE for the number of a dataset's rows in `[begin, end)`."""

    dataset: str
    begin: datetime
    end: datetime


@dataclass(frozen=True, slots=True)
class Fetch:
    """A parsed FETCH. postgres_fdw treats a reply with fewer than `count` rows as the end of the cursor."""

    cursor: str
    count: int


@dataclass(frozen=True, slots=True)
class Rewind:
    """A parsed MOVE BACKWARD ALL, which returns a cursor to its start."""

    cursor: str


@dataclass(frozen=True, slots=True)
class Close:
    """A parsed CLOSE statement for a cursor."""

    cursor: str


@dataclass(frozen=True, slots=True)
class SetDepth:
    """A parsed transaction or savepoint command, as the nesting depth after it. A plain transaction has depth 1.

    `closes_cursors` says whether cursors that were opened at a greater depth are closed.
    """

    depth: int
    closes_cursors: bool = False


@dataclass(frozen=True, slots=True)
class FixedAnswer:
    """A statement that the service acknowledges without acting on it, and the fixed row to reply with, if any."""

    row: tuple[bytes, ...] = ()


Statement = Declare | CountRows | Fetch | Rewind | Close | SetDepth | FixedAnswer

_NUMBER = r"[1-9][0-9]{0,9}"
_SECONDS = r"-?[0-9]{1,12}"
_COLUMN = rf"(?:f{_NUMBER}|files|scan|NULL)"
_TABLE = rf'(?P<schema>\w+|"[^"]+")\."(?P<begin>{_SECONDS})_(?P<end>{_SECONDS})"'
_DECLARE = re.compile(
    rf"DECLARE (?P<cursor>c{_NUMBER}) CURSOR FOR(?P<space>[ \n])SELECT (?P<columns>{_COLUMN}(?:, {_COLUMN})*+) "
    rf"FROM {_TABLE}(?P<clauses> .+)?",
    re.DOTALL,
)
_COUNT_ROWS = re.compile(rf"SELECT reltuples, relkind FROM pg_catalog\.pg_class WHERE oid = '{_TABLE}'[^;]*")
_READ_ONLY = "SET TRANSACTION READ ONLY"
_FIXED_STATEMENTS: dict[str, Statement] = {
    r"START TRANSACTION[A-Z ]*": SetDepth(1),
    r"(COMMIT|ABORT) TRANSACTION": SetDepth(0, closes_cursors=True),
    r"SET (search_path|timezone|datestyle|intervalstyle|extra_float_digits) = [\w']+|DEALLOCATE ALL": FixedAnswer(),
    r"SELECT pg_catalog\.pg_relation_size\([^;]+": FixedAnswer((b"0",)),
    _READ_ONLY: FixedAnswer(),
}
_ARGUMENT = re.compile(r"\(\((files|late|scan) (?:<>|=|IS DISTINCT FROM) \$([0-9]+)\$(?:::text)?\)\)")
_TOKEN_LINE = re.compile(r"[0-9a-f-]{36}\n")
_FILE_LINE = re.compile(rf"^({_SECONDS}) ({_SECONDS}) (.+)", re.MULTILINE)


def parse_statement(text: str, parameters: Sequence[str | None] = ()) -> Statement:
    """Parse a SQL statement from postgres_fdw. Raises Refusal for any statement that the service does not support."""
    if match := re.fullmatch(rf"FETCH ({_NUMBER}) FROM (c{_NUMBER})", text):
        return Fetch(match[2], int(match[1]))
    if match := _DECLARE.fullmatch(text):
        return _parse_declare(match, parameters)
    if match := _COUNT_ROWS.fullmatch(text):
        return CountRows(match["schema"].strip('"'), _instant(int(match["begin"])), _instant(int(match["end"])))
    # After version 18, postgres_fdw passes the read-only mode on, before or after a statement of the transaction.
    text = text.removeprefix(f"{_READ_ONLY}; ").removesuffix(f"; {_READ_ONLY}")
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
    if 'SELECT "f' in text:
        raise Refusal(
            SqlState.NOT_SUPPORTED,
            "the statement has quoted columns, which the service does not support",
            "SET quote_all_identifiers = off",
        )
    raise _unsupported("the statement is not supported. The service answers only the queries that Tiering's views send")


def apply_probes(declaration: Declare, open_cursors: Iterable[Declare]) -> Declare:
    """Add the conditions that were learned about a query to its scan of rows on S3, and drop unused columns if
    possible.

    `open_cursors` must be in the order in which they were declared.

    A rescan with new parameters declares the probe again, first. Only the plans for `min` and `max` in one SELECT
    share a scan id: they have the same conditions, but can use different columns.
    """
    if not (scan := declaration.scan) or not declaration.scan_id:
        return declaration
    probes = [cursor.probe for cursor in open_cursors if cursor.probe and cursor.scan_id == declaration.scan_id]
    probes = [probe for probe in probes if probe.begin <= scan.begin and scan.end <= probe.end]
    if not probes:
        return declaration
    field_ids = scan.field_ids
    if not scan.has_late_rows:
        used_ids = frozenset[int]().union(*(probe.field_ids for probe in probes))
        field_ids = tuple(field_id if field_id in used_ids else None for field_id in field_ids)
    return replace(declaration, scan=replace(scan, field_ids=field_ids, hints=probes[-1].hints))


def _unsupported(cause: str) -> Refusal:
    return Refusal(
        SqlState.NOT_SUPPORTED, cause, "Run `tiering install`, and read cold rows through the views that it creates."
    )


def _parse_declare(match: re.Match[str], parameters: Sequence[str | None]) -> Declare:
    names = match["columns"].split(", ")
    if len(names) > COLUMNS_MAX:
        raise Refusal(SqlState.LIMIT_EXCEEDED, f"the query selects too many columns; the limit is {COLUMNS_MAX:,}")
    declaration = Declare(match["cursor"], len(names))
    if match["space"] == " ":  # the sample of ANALYZE; the cursor of a query has a line break here
        return declaration
    schema = match["schema"].strip('"')
    begin = int(match["begin"])
    end = int(match["end"])
    where = (match["clauses"] or "").removeprefix(" WHERE ")
    is_probe = schema.endswith(" probe")
    if len(where) > STATEMENT_CHARACTERS_MAX:
        if is_probe:
            return declaration
        raise Refusal(
            SqlState.LIMIT_EXCEEDED, f"the statement is too long; the limit is {STATEMENT_CHARACTERS_MAX:,} characters"
        )
    conditions, values = split_conditions(where, parameters)
    used_ids = frozenset(map(int, re.findall(rf"\bf({_NUMBER})", " ".join([*names, *conditions]))))
    if is_probe:
        conditions[-1] = conditions[-1].partition(" ORDER BY ")[0]
    arguments, conditions = _take_arguments(conditions, values)
    declaration = replace(declaration, scan_id=arguments.get("scan") or "")
    if is_probe:
        hints = filter(None, (parse_hint(condition, values) for condition in conditions))
        return replace(declaration, probe=Probe(_instant(begin), _instant(end), used_ids, tuple(hints)))
    if conditions or (file_list := arguments.get("files")) is None:
        raise _unsupported("a request must contain one list of files, and no other condition, order or limit")
    token = ""
    if _TOKEN_LINE.match(file_list):
        token, _, file_list = file_list.partition("\n")
    field_ids = tuple(None if name in ("NULL", "files", "scan") else int(name[1:]) for name in names)
    files = tuple(_parse_files(file_list, begin, end))
    if len({file.begin for file in files}) < len(files):
        raise _unsupported("the request's list of files contains a time range twice")
    has_late_rows = arguments.get("late") != "false"
    scan = SliceScan(schema, _instant(begin), _instant(end), field_ids, files, token, has_late_rows)
    return replace(declaration, scan=scan)


def _take_arguments(conditions: Sequence[str], values: Values) -> tuple[dict[str, str | None], list[str]]:
    """Separate the conditions on the pseudo-columns `files`, `late` and `scan` from those on real columns.

    Return the pseudo-columns' values by name, and the remaining conditions.
    """
    arguments: dict[str, str | None] = {}
    others = []
    for condition in conditions:
        match = _ARGUMENT.fullmatch(condition)
        if match and match[1] not in arguments:
            arguments[match[1]] = values[int(match[2])]
        else:
            others.append(condition)
    return arguments, others


def _parse_files(file_list: str, begin: int, end: int) -> Iterator[ListedFile]:
    lines = _FILE_LINE.findall(file_list)
    if file_list and len(lines) != file_list.count("\n") + 1:
        raise _unsupported("the request's list of files is malformed")
    for first, last, location in lines:
        if int(first) < end and int(last) > begin:
            yield ListedFile(_instant(int(first)), _instant(int(last)), location)


def _instant(seconds: int) -> datetime:
    try:
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    except OverflowError:
        raise _unsupported("a time is outside the years 1 to 9999") from None
