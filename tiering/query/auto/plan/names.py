"""Let a statement name a tiered table with its schema, although PostgreSQL reads a temporary table in its place."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tiering.model import Dataset

_NAME = r'(?:"(?:[^"]|"")+"|[^\W\d][\w$]*)'
_TOKEN = re.compile(
    rf"""--[^\n]*|/\*.*?\*/|(?<![\w$])[eE]'(?:[^'\\]|\\.|'')*'|'(?:[^']|'')*'|\$(?P<tag>[^\W\d]\w*|)\$.*?\$(?P=tag)\$
        |(?P<first>{_NAME})(?:\s*\.\s*(?P<second>{_NAME}))?""",
    re.VERBOSE | re.DOTALL,
)


def redirect_qualified_names(statement: str, datasets: Sequence[Dataset]) -> tuple[str, dict[str, Dataset]]:
    """Replace each `schema.table` of a tiered table with the name of a temporary table.

    Return the new text, and the datasets by the names of those tables. A name that is missed is not misread, because
    the session refuses a statement that reaches the real table.
    """
    by_table = {tuple(dataset.hot_table.split(".", 1)): dataset for dataset in datasets}
    names = [_read_names(token) for token in _TOKEN.finditer(statement)]
    used = [by_table[path] for path in dict.fromkeys(names) if path in by_table]
    temporary_names = {}
    for dataset in used:
        table = dataset.hot_table.partition(".")[2]
        # The table's own name lets the statement write `table.column`, but must not hide another table.
        namesakes = [other for other in used if table in (other.name, other.hot_table.partition(".")[2])]
        temporary_names[dataset] = table if namesakes == [dataset] and (table,) not in names else dataset.name

    def redirect(token: re.Match[str]) -> str:
        dataset = by_table.get(_read_names(token))
        return token[0] if dataset is None else 'pg_temp."{}"'.format(temporary_names[dataset].replace('"', '""'))

    # A name that the statement also has without a schema is left to the check for hidden tables.
    aliases = {name: dataset for dataset, name in temporary_names.items() if (name,) not in names}
    return _TOKEN.sub(redirect, statement), aliases


def _read_names(token: re.Match[str]) -> tuple[str, ...]:
    return tuple(_unquote(name) for name in (token["first"], token["second"]) if name)


def _unquote(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name.encode().lower().decode()
