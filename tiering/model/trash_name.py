"""Build and parse the names of the tables that keep old copies of moved rows for undo (trash tables).

A name has the form `<dataset>_<start date>_m<move ID>_<purpose>`. If that exceeds PostgreSQL's limit of 63 bytes, the
date and move ID are replaced by a tag of at most 14 characters: the year, the hour of the year in base 36, `x`, and the
move ID in base 36.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from tiering.model import Unit

GIVE_BACK = "give-back"
"""The action that an undo writes to the audit trail once the rows are back in the hot tier.

The record is written before the rows are hidden in the other tiers.
"""

IDENTIFIER_LENGTH_MAX = 63
SHORT_TAG = r"\d{4}[0-9a-z]{3}x[0-9a-z]+"
TRASH_COLLECTION = r"trash_{dataset}_\d+(_hot|_warm|_deleted)?"
"""A regex template for the names of the MongoDB collections that keep old copies of documents for undo."""
_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_HOUR = timedelta(hours=1)


def trash_name(unit: Unit, move_id: int, purpose: str) -> str:
    """Return the name, without a schema, of the table that keeps a move's old rows for undo.

    `purpose` is a suffix of at most 7 characters.
    """
    name = f"{unit.dataset}_{unit.slug}_m{move_id}_{purpose}"
    if len(name) <= IDENTIFIER_LENGTH_MAX:
        return name
    hour = (unit.begin - datetime(unit.begin.year, 1, 1, tzinfo=unit.begin.tzinfo)) // _HOUR
    return f"{unit.dataset}_{unit.begin.year:04}{_base36(hour):0>3}x{_base36(move_id)}_{purpose}"


def read_short_tag(tag: str) -> tuple[datetime, int]:
    """Decode the start of the time range and the move ID from the abbreviated part of a table name (see
    `SHORT_TAG`).
    """
    return datetime(int(tag[:4]), 1, 1, tzinfo=UTC) + int(tag[4:7], 36) * _HOUR, int(tag[8:], 36)


def _base36(number: int) -> str:
    return (_base36(number // 36) if number >= 36 else "") + _DIGITS[number % 36]
