"""Parse psql's error output to find which statement failed while restoring a pg_dump backup, and in which function.

Only names are taken from the output. The rest is discarded, because it may quote a row, or a user mapping with its
password.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

_PREFIX = r"^(?:psql:\S* )?"
_ERROR = re.compile(_PREFIX + r"[^\s:]+: +(?!00|01)([0-9A-Z]{5}): (.*)", re.MULTILINE)
_FUNCTION = re.compile(r'^(?:CONTEXT: +)?(?:SQL function "(.+?)"|PL/pgSQL function (.+?)\()', re.MULTILINE)
_STATEMENT = re.compile(_PREFIX + r"""STATEMENT: +((?:"[^"]*"|[^"'($;])+)""", re.MULTILINE)
"""Matches the start of a failed SQL statement in psql's output, up to its first parenthesis or literal."""
_AFTER_NAME = re.compile(r" (AS|IS|VALUES|OPTIONS|USING|CHECK|FROM)( .*)?$")
_UNDEFINED_OBJECT = "42704"
_UNDEFINED_FUNCTION_OR_TABLE = ("42883", "42P01")


@dataclass(frozen=True, slots=True)
class FailedStatement:
    """One error of a restore. `str` describes it for the operator.

    Attributes:
        statement: the statement up to the name of its object, such as `CREATE TABLE public.users`; empty if unknown.
        function: the innermost function that was running; empty if none was.
    """

    sqlstate: str
    message: str
    statement: str
    function: str

    @property
    def lacks_search_path(self) -> bool:
        """Whether the statement failed because a function's body uses a name that needs the search path to resolve."""
        # A missing collation or role has the same SQLSTATE as a missing type, and may be the destination's fault.
        is_missing_type = self.sqlstate == _UNDEFINED_OBJECT and self.message.startswith("type ")
        return bool(self.function) and (is_missing_type or self.sqlstate in _UNDEFINED_FUNCTION_OR_TABLE)

    def __str__(self) -> str:
        text = f"{self.statement} failed" if self.statement else "a statement failed"
        if self.function:
            text += f" in the function {self.function}"
        return f"{text}: {self.message}"


def parse_failures(messages: str) -> list[FailedStatement]:
    """Parse what psql writes to standard error with `VERBOSITY=verbose` and `--echo-errors`."""
    # The result is the text before the first error, and then each error's SQLSTATE, message and further lines.
    parts = _ERROR.split(messages)
    failures = []
    for sqlstate, message, details in zip(parts[1::3], parts[2::3], parts[3::3], strict=True):
        statement = ""
        if match := _STATEMENT.search(details):
            statement = _AFTER_NAME.sub("", " ".join(match[1].split()))
        function = ""
        if match := _FUNCTION.search(details):
            function = match[1] or match[2]
        failures.append(FailedStatement(sqlstate, message, statement, function))
    return failures
