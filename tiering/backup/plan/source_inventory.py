"""Check that a test restore is complete, by comparing it with an independent listing of the source.

The source is the server or directory that was backed up. Its tables, collections or files are listed and measured
before and after the backup, by a different method than the backup uses. An item that appears in both listings must be
in the restored data, and must have roughly the smaller of its two measured sizes. If a concurrent write could explain a
shortfall, the shortfall is only reported. The backup is not marked FAILED, because that would exclude it from restores.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, cast

from tiering.model.backup import Backup
from tiering.model.text import abbreviate, plural

FACT = "source_inventory_v1"
RESTORED_SHARE_MIN = 0.9
NO_INVENTORY = "the whole source, of which this backup has no inventory"
_PAGE_BYTES = 8192
_PREALLOCATED_BYTES_MAX = 512 * _PAGE_BYTES


class SourceItem(NamedTuple):
    """The measured size of one table, collection, Redis master, S3 object or file that is being backed up.

    Attributes:
        version: A value that changes whenever the item may have shrunk by an unknown amount, for example by TRUNCATE.
        removed: A running count of the entries that the item has lost in other ways, for example by expiry.
    """

    amount: int
    version: str = ""
    removed: int = 0


Content = Mapping[str, tuple[int, int] | None]
"""A low and a high estimate of the amount of data in each database or bucket, or None where it is unknown."""


@dataclass(slots=True)
class SourceReading:
    """The names and sizes of a source's tables, collections or files at one time.

    `unread` describes the parts of the source that `items` omits.
    """

    items: dict[str, SourceItem] = field(default_factory=dict)
    content: dict[str, tuple[int, int] | None] = field(default_factory=dict)
    unread: list[str] = field(default_factory=list)


class ExpectedItem(NamedTuple):
    """The expected size of an item in a test restore. A shortfall is a defect only if `is_stable` is true."""

    name: str
    amount: int
    is_stable: bool


class Shortfalls(NamedTuple):
    """The items that are missing or too small in a test restore.

    `defects` describes the real failures. `changed_names` lists the items that changed during the backup.
    """

    defects: list[str]
    changed_names: list[str]


def expect_items(before: SourceReading, after: SourceReading) -> list[ExpectedItem]:
    """Return the tables, collections or files that a backup should contain, each with its expected size.

    `before` and `after` are measurements of the source from before and after the backup.
    """
    expected = []
    for name, first in before.items.items():
        if last := after.items.get(name):
            removed = last.removed - first.removed  # negative if the counter was reset
            amount = max(0, min(first.amount - removed, last.amount))
            expected.append(ExpectedItem(name, amount, first.version == last.version and removed >= 0))
    return expected


def without_preallocated_pages(reading: SourceReading) -> SourceReading:
    """Reduce the table sizes measured on a primary to the sizes that a standby is certain to have.

    COPY and concurrent inserts extend a table by many empty pages at once, and these pages are not in the WAL.
    """
    items = {}
    for name, item in reading.items.items():
        first_page_bytes = min(item.amount, _PAGE_BYTES)
        items[name] = item._replace(amount=max(first_page_bytes, item.amount - _PREALLOCATED_BYTES_MAX))
    return replace(reading, items=items)


def is_short(amount: int | None, expected_amount: int) -> bool:
    """Return whether a restored table, collection or file is missing, or clearly smaller than expected."""
    return amount is None or amount < RESTORED_SHARE_MIN * expected_amount


def lacks_any(reading: SourceReading, amounts: Mapping[str, int]) -> bool:
    """Return whether any table, collection or file in `reading` is missing or too small in the backup.

    `amounts` has the sizes in the backup. If nothing is missing, the source need not be measured again after the
    backup.
    """
    return any(is_short(amounts.get(name), item.amount) for name, item in reading.items.items())


def find_shortfalls(expected: Sequence[ExpectedItem], restored: Mapping[str, int], noun: str) -> Shortfalls:
    """Find the tables, collections or files that are missing or too small in a test restore.

    `noun` is the unit of the amounts, such as "byte" or "document", for use in messages.
    """
    shortfalls = Shortfalls([], [])
    for item in expected:
        amount = restored.get(item.name)
        if not is_short(amount, item.amount):
            continue
        if not item.is_stable:
            shortfalls.changed_names.append(printable(item.name))
        elif amount is None:
            shortfalls.defects.append(f"{printable(item.name)} is missing")
        else:
            shortfalls.defects.append(f"{printable(item.name)} has {amount:,} of {plural(item.amount, noun)}")
    return shortfalls


def read_summary(backup: Backup) -> Mapping[str, Any]:
    """Return the summary of the source's contents from a backup's metadata, or an empty mapping."""
    summary = cast(Mapping[str, Any], backup.facts.get(FACT, {}))
    # A backup that only pgBackRest knows so far borrows the facts of another.
    return summary if summary.get("backup_id") == backup.backup_id else {}


def list_not_compared(backup: Backup) -> list[str]:
    """Describe the parts of the source that were not measured, so that a test restore cannot show them complete."""
    return list(read_summary(backup).get("not_compared", [NO_INVENTORY]))


def describe_names(description: str, names: Sequence[str]) -> list[str]:
    """Return `["description (first few names)"]`, or an empty list if there are no names."""
    return [f"{description} ({printable(abbreviate(names))})"] if names else []


def printable(name: str) -> str:
    """Escape the undecodable bytes of a file's name, which neither a terminal nor PostgreSQL accepts."""
    return name.encode(errors="backslashreplace").decode()
