"""Find the literals in an UPDATE that read the clock, such as 'now' and 'today'.

Such a literal would have a different value in each of the update's transactions. The functions run in the caller's
transaction.

Whether a literal reads the clock depends on its type, which PostgreSQL infers from the context. For example, 'today' is
a date if it is assigned to a date column, but plain text if it is compared with text. To find out, this module has
PostgreSQL decode each literal, and then parse the statement again with the suspect word misspelled. Only a date or time
literal makes that parse fail.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import psycopg2
from psycopg2 import errorcodes
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch_value

# Within an array, a range or a row, quotes and backslashes may stand between the letters.
_WORDS = "|".join(r'["\\]*'.join(word) for word in ("now", "today", "tomorrow", "yesterday"))
_CLOCK_WORD = re.compile(rf"(?<![a-z])(?:{_WORDS})(?![a-z])", re.IGNORECASE)

_CONTINUATION = r"[ \t\f]*(?:--[^\n\r]*)?[\n\r](?:\s|--[^\n\r]*[\n\r])*"
_PLAIN_STRING = r"'(?:[^']|'')*'"
_ESCAPE_STRING = r"'(?:[^'\\]|''|\\.)*'"
_LETTER = r"A-Za-z_\x80-\U0010ffff"
_TOKEN = re.compile(
    rf"""(?P<literal> [eE]{_ESCAPE_STRING} (?:{_CONTINUATION}{_ESCAPE_STRING})*
                    | (?:[uU]&|[nN])? {_PLAIN_STRING} (?:{_CONTINUATION}{_PLAIN_STRING})*
                      (?:(?:\s|--[^\n\r]*|/\*.*?\*/)* (?i:UESCAPE) (?:\s|--[^\n\r]*|/\*.*?\*/)* '.')?
                    | (?P<tag>\$(?:[{_LETTER}][{_LETTER}0-9]*)?\$) .*? (?P=tag))
       | --[^\n\r]* | "[^"]*" | [{_LETTER}][{_LETTER}0-9$]* | (?P<comment>/\*)""",
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_TIME_SYNTAX_ERRORS = (
    errorcodes.INVALID_DATETIME_FORMAT,
    errorcodes.DATETIME_FIELD_OVERFLOW,
    errorcodes.INVALID_PARAMETER_VALUE,  # the word was taken for the name of a time zone
)

_NODE_MARK = re.compile(r"\\.|\{(\w+)|\}")
_CONSTANT = re.compile(r":constlen -[12] [^{}]*?:constvalue \d+ \[ ([-\d ]*)\]")
_IS_TIME_TYPE = """
    WITH RECURSIVE parts (type) AS (
        SELECT %s::oid
        UNION SELECT unnest(ARRAY[typelem, typbasetype]
                            || ARRAY(SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid))
                            || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0))
              FROM parts JOIN pg_type t ON t.oid = type)
    SELECT bool_or(typcategory = 'D') FROM parts JOIN pg_type t ON t.oid = type"""


def has_clock_literal(connection: Connection, statement: str) -> bool:
    """Return whether a SQL statement contains a literal such as 'now' or 'today' that PostgreSQL reads as a time."""
    for literal in _find_literals(statement):
        text = literal[0]
        if not (_CLOCK_WORD.search(text) or "'" in text[:-1].partition("'")[2] or text[0] in "eEuU"):
            continue  # it has no escapes and no continuation, so the server would find no other words
        value = fetch_value(connection, f"SELECT ({text}\n)::text")
        misspelt = _CLOCK_WORD.sub(r"q\g<0>", value)
        if misspelt == value:
            continue
        quoted = "'{}'".format(misspelt.replace("'", "''"))
        execute(connection, "SAVEPOINT misspelt")
        try:
            execute(connection, f"EXPLAIN {statement[: literal.start()]} {quoted} {statement[literal.end() :]}")
        except (psycopg2.DataError, psycopg2.IntegrityError, psycopg2.ProgrammingError) as exc:
            execute(connection, "ROLLBACK TO misspelt")
            if exc.pgcode in _TIME_SYNTAX_ERRORS:
                return True
        execute(connection, "RELEASE misspelt")
    return False


def _find_literals(statement: str) -> Iterator[re.Match[str]]:
    position = 0
    while token := _TOKEN.search(statement, position):
        position = token.end()
        if token["literal"]:
            yield token
        depth = 1 if token["comment"] else 0
        while depth and (mark := _COMMENT_MARK.search(statement, position)):  # comments can be nested
            depth += 1 if mark[0] == "/*" else -1
            position = mark.end()


def casts_clock_word(connection: Connection, tree: str) -> bool:
    """Return whether a parsed statement casts text containing a word like 'today' to a time, at run time.

    An example is `coalesce(due, 'today')::date`. `tree` is a `pg_node_tree`.
    """
    open_nodes: list[tuple[str, int]] = []
    cast_types: list[str] = []
    for mark in _NODE_MARK.finditer(tree):
        if mark[1]:
            open_nodes.append((mark[1], mark.start()))
        if mark[0] != "}":
            continue
        kind, begin = open_nodes.pop()
        if kind == "COERCEVIAIO" or kind == "ARRAYCOERCEEXPR":
            cast_types.append(re.findall(r":resulttype (\d+)", tree[begin : mark.end()])[-1])
        # Within a subquery the text can come from any of its parts, such as a VALUES list.
        if cast_types and all(outer_kind != "SUBLINK" for outer_kind, _ in open_nodes):
            has_word = _has_clock_constant(tree[begin : mark.end()])
            if has_word and any(fetch_value(connection, _IS_TIME_TYPE, (oid,)) for oid in cast_types):
                return True
            cast_types.clear()
    return False


def _has_clock_constant(node: str) -> bool:
    texts = []
    for numbers in _CONSTANT.findall(node):
        data = bytes(int(number) % 256 for number in numbers.split())
        texts.append(data[4:].decode("latin-1"))  # the first bytes are the length
    return any(_CLOCK_WORD.search(text) for text in [*texts, "".join(texts)])
