"""Parse the setting `move_when` of a dataset or a class, the condition that an old row must meet before it is moved.

This module checks only what the text shows. The database checks the rest, such as the names of the columns.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime

from tiering.errors import PolicyError
from tiering.model import Dataset, Form
from tiering.policy.reader import PolicyKey

KEY = "move_when"

_SQL_EXAMPLE = "Write one condition as in a WHERE clause, such as `move_when: \"status = 'closed'\"`."
_FILTER_EXAMPLE = "Write a MongoDB filter, such as `move_when: {status: closed}`."

_QUOTED = re.compile(r"""'[^']*'|"[^"]*\"""")
_REFUSED_SQL = {
    r"""['"]""": "the condition has a quotation mark that is not closed",
    r";": "the condition contains a semicolon",
    r"--|/\*": "the condition contains a comment",
    r"\$": "the condition contains a parameter or a dollar-quoted string",
    r"(?i)(?<![a-z_])(select|table)(?!\w)": "the condition contains a subquery, but may use only the row's own columns",
}
_REFUSED_OPERATORS = {
    **dict.fromkeys(("$rand", "$sampleRate"), "gives a different result each time"),
    **dict.fromkeys(("$where", "$function"), "runs JavaScript, which may give a different result each time"),
    **dict.fromkeys(("$text", "$near", "$nearSphere"), "cannot be negated to find the documents that have to wait"),
}


def inherit_move_when(value: object, dataset: Dataset, at: PolicyKey) -> str:
    """Return the condition that a dataset without its own gets from its class, whose key is `at`.

    A condition that does not fit the dataset is refused, because ignoring it would move unfinished rows.
    """
    if not dataset.is_tiered:
        return ""
    try:
        return read_move_when(value, dataset, at)
    except PolicyError as exc:
        hint = (
            f"Correct the condition, or give {dataset.name} its own `{KEY}`. With `{KEY}: true`, all of its old rows "
            "move."
        )
        raise at.error(f"the dataset {dataset.name} cannot use the condition of its class: {exc.cause}", hint) from None


def read_move_when(value: object, dataset: Dataset, at: PolicyKey) -> str:
    """Return a table's condition as SQL, a collection's filter as Extended JSON, or "" for `true`.

    Raises:
        PolicyError: The value is no condition, or the dataset cannot have one.
    """
    if value is True:
        return ""
    if not dataset.has_rows:
        raise at.error("this key applies only to tables and collections", "Remove the key from the policy file.")
    if dataset.tenant_retention:
        cause = "this key cannot be combined with `tenant_retention`, which would delete rows that are waiting to move"
        raise at.error(cause, f"Remove either `{KEY}` or `tenant_retention`.")
    if dataset.form is Form.DOCUMENTS:
        return _read_filter(value, at)
    if not dataset.table:
        cause = f"{dataset.hot_table} moves one whole partition at a time, so single rows cannot stay behind"
        raise at.error(cause, f"Remove `{KEY}`, or name an ordinary table with `table:`.")
    return _read_condition(value, at)


def _read_condition(value: object, at: PolicyKey) -> str:
    """Return the SQL text, after checking that it cannot reach beyond the parentheses that it will be put in."""
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise at.error("the value must be an SQL condition", _SQL_EXAMPLE)
    # Whether such a quotation mark ends its string depends on the string's prefix and on a setting of the server.
    if "\\'" in value:
        hint = "Write a quotation mark in a string as '', and a backslash at the end of a string as `|| chr(92)`."
        raise at.error("the condition has a backslash before a quotation mark", hint)
    unquoted = _QUOTED.sub(" ", value)
    for pattern, cause in _REFUSED_SQL.items():
        if re.search(pattern, unquoted):
            raise at.error(cause, _SQL_EXAMPLE)
    depth = 0
    for parenthesis in re.findall(r"[()]", unquoted):
        depth += 1 if parenthesis == "(" else -1
        if depth < 0:
            break
    if depth:
        raise at.error("the parentheses of the condition do not match", _SQL_EXAMPLE)
    return value.strip()


def _read_filter(value: object, at: PolicyKey) -> str:
    try:
        # The keys are not sorted, because MongoDB compares embedded documents in the order of their fields.
        text = json.dumps(json.loads(value) if isinstance(value, str) else value, default=_encode_time, allow_nan=False)
    except TypeError, ValueError:
        raise at.error("the value must be a mapping, or the JSON text of one", _FILTER_EXAMPLE) from None
    query = json.loads(text)
    if not isinstance(query, dict) or not query:
        raise at.error("the value must be a mapping with at least one condition", _FILTER_EXAMPLE)
    for name in _iter_names(query):
        if name in _REFUSED_OPERATORS:
            raise at.error(f"the operator {name} {_REFUSED_OPERATORS[name]}", _FILTER_EXAMPLE)
    return text


def _encode_time(value: object) -> dict[str, str]:
    """Encode a YAML timestamp as Extended JSON. The parser has already refused timestamps without a time zone."""
    if not isinstance(value, datetime):
        raise TypeError(f"{type(value).__name__} is not a JSON type")
    return {"$date": value.astimezone(UTC).isoformat(timespec="milliseconds")}


def _iter_names(value: object) -> Iterator[str]:
    """Yield the field names and operators of a filter, at any depth."""
    if isinstance(value, dict):
        yield from value
        yield from _iter_names(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _iter_names(item)
