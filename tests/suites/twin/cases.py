"""The errors by design that a history can meet. docs/reference/limits.md#errors-by-design has an entry for each."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from tests.suites.twin.operations import Collection, Table

CLIENT_MODES = ("real_time", "analytical", "archival")


@dataclass(frozen=True)
class Attempt:
    """What the test knows of a read or write, without the product's answer.

    Attributes:
        way: the reader, or the way of writing.
        tiers: of the units in its range.
        is_in_lake: one of them is cold and not rehydrated.
        is_young: the range is the young day.
        is_partial: the written rows omit a column.
        has_keys: the twin has a row with one of the written keys.
        is_duplicate: the twin refuses the write because of such a row.
        is_beyond: the twin's answer has a value that the reader's types cannot hold.
    """

    setup: Table | Collection
    way: str
    tiers: frozenset[str]
    is_in_lake: bool
    is_young: bool
    is_partial: bool = False
    has_keys: bool = False
    is_duplicate: bool = False
    is_beyond: bool = False

    @property
    def has_moved(self):
        return self.tiers != {"hot"}

    @property
    def is_unseen(self):
        """Whether the hot database cannot read the unit."""
        return self.is_in_lake or (self.has_moved and self.setup.databases == 2)


@dataclass(frozen=True)
class Case:
    """An error, as a pattern for `Type: message`, and the condition under which it is allowed."""

    error: str
    is_allowed: Callable[[Attempt], bool]


def _needs_older_row(attempt):
    if attempt.way in ("insert", "upsert"):
        return attempt.is_partial or (attempt.way == "insert" and attempt.setup.late != "replace")
    return attempt.way in ("do nothing", "upsert by expression")


def _upserts_moved_row(attempt):
    is_upsert = attempt.way in ("upsert", "upsert by expression", "real_time")
    return is_upsert and attempt.setup.late == "refuse" and attempt.has_moved and attempt.has_keys


CASES = {
    "duplicate-key": Case(
        "UniqueViolationError|SchemaMismatch: .*conflicts with|PermanentError: .*same key .* has been moved",
        lambda a: a.is_duplicate or _upserts_moved_row(a),
    ),
    "late-unreadable": Case(
        "ObjectNotInPrerequisiteStateError: .*(depends on whether|does not set).* PostgreSQL cannot look for a row",
        lambda a: a.is_unseen and _needs_older_row(a),
    ),
    "late-statement": Case(
        "ObjectNotInPrerequisiteStateError: .*cannot be applied outside the hot tier",
        lambda a: a.has_moved and a.has_keys and a.way == "upsert by expression",
    ),
    "late-delete": Case(
        "ObjectNotInPrerequisiteStateError: .*would bring back the row",
        lambda a: a.has_moved and a.has_keys and a.way == "remove",
    ),
    "write-partial": Case(
        "PermanentError: .*a row lacks",
        lambda a: a.is_partial and not a.is_young and a.way in CLIENT_MODES,
    ),
    "archival-too-young": Case(
        "PermanentError: .*is not due for the lake",
        lambda a: a.way == "archival" and a.is_young,
    ),
    "archival-documents": Case(
        "PermanentError: .*dataset is not a table",
        lambda a: a.way == "archival" and isinstance(a.setup, Collection),
    ),
    "view-reaches-cold": Case(
        "ObjectNotInPrerequisiteStateError: .*(reaches cold rows|two databases).*tiering rehydrate.*tiering query",
        lambda a: a.way == "live" and a.setup.cold_rows == "error" and (a.is_in_lake or a.setup.databases == 2),
    ),
    "tier-is-cold": Case(
        "NotFound: .*is in the lake",
        lambda a: a.way.endswith("tier warm") and "cold" in a.tiers,
    ),
    "read-beyond-arrow": Case(
        "PermanentError: .*that Arrow's .* cannot hold",
        lambda a: a.is_beyond and a.way.startswith(("read arrow", "read pandas", "ticket")),
    ),
    "read-beyond-python": Case(
        "PermanentError: .*(Python's types cannot hold|out of range for Python)",
        lambda a: a.is_beyond and a.way != "export" and a.setup.is_extreme,
    ),
    "export-bytes": Case(
        "BadArgument: .*does not support a column's type",
        lambda a: a.is_beyond and a.way == "export",
    ),
}


def find_case(attempt, error):
    """Return the name of the case that explains an error, or None."""
    fitting = (
        name for name, case in CASES.items() if re.match(case.error, error, re.DOTALL) and case.is_allowed(attempt)
    )
    return next(fitting, None)
