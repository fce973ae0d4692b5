"""Compare a test restore with an inventory of its source, which was read by another route than the backup took.

The source is read before and after the backup. What both readings have must be in the restore, with about the smaller
of the two amounts. A FAILED backup is not used for restores, so a shortfall that a concurrent write may explain is
only named.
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
    """A table, collection, Redis master, object or file.

    Attributes:
        version: changes whenever the item may have lost an unknown amount, as by TRUNCATE.
        removed: a counter of what it has lost in other ways, as by expiry.
    """

    amount: int
    version: str = ""
    removed: int = 0


Content = Mapping[str, tuple[int, int] | None]
"""A low and a high estimate of the content of each database or bucket, for `losses.py`; None if it is unknown."""


@dataclass(slots=True)
class SourceReading:
    """What a source has at one time, by name. `unread` describes the parts that are not among the items."""

    items: dict[str, SourceItem] = field(default_factory=dict)
    content: dict[str, tuple[int, int] | None] = field(default_factory=dict)
    unread: list[str] = field(default_factory=list)


class ExpectedItem(NamedTuple):
    """The amount that a restore should have of an item. It must have it only if the item `is_stable`."""

    name: str
    amount: int
    is_stable: bool


class Shortfalls(NamedTuple):
    """What a restore lacks: `defects` describes stable items, and `changed_names` lists the others."""

    defects: list[str]
    changed_names: list[str]


def expect_items(before: SourceReading, after: SourceReading) -> list[ExpectedItem]:
    """Derive what a backup that was taken between two readings should have."""
    expected = []
    for name, first in before.items.items():
        if last := after.items.get(name):
            removed = last.removed - first.removed  # negative if the counter was reset
            amount = max(0, min(first.amount - removed, last.amount))
            expected.append(ExpectedItem(name, amount, first.version == last.version and removed >= 0))
    return expected


def without_preallocated_pages(reading: SourceReading) -> SourceReading:
    """Lower the sizes of a primary's tables to what its standby must have.

    COPY and concurrent inserts extend a table by many empty pages at once, which are not in the WAL.
    """
    items = {}
    for name, item in reading.items.items():
        first_page_bytes = min(item.amount, _PAGE_BYTES)
        items[name] = item._replace(amount=max(first_page_bytes, item.amount - _PREALLOCATED_BYTES_MAX))
    return replace(reading, items=items)


def is_short(amount: int | None, expected_amount: int) -> bool:
    """Return whether an item is missing, or has clearly less than expected."""
    return amount is None or amount < RESTORED_SHARE_MIN * expected_amount


def lacks_any(reading: SourceReading, amounts: Mapping[str, int]) -> bool:
    """Return whether a backup falls short of the first reading. Otherwise it needs no second one."""
    return any(is_short(amounts.get(name), item.amount) for name, item in reading.items.items())


def find_shortfalls(expected: Sequence[ExpectedItem], restored: Mapping[str, int], noun: str) -> Shortfalls:
    """Compare the amounts in a test restore with those expected. `noun` says what they count."""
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
    """Return what a backup's record says about its source inventory; nothing if it has none."""
    summary = cast(Mapping[str, Any], backup.facts.get(FACT, {}))
    # A backup that only pgBackRest knows so far borrows the facts of another.
    return summary if summary.get("backup_id") == backup.backup_id else {}


def list_not_compared(backup: Backup) -> list[str]:
    """Describe the parts of the source that no test restore of this backup can be compared with."""
    return list(read_summary(backup).get("not_compared", [NO_INVENTORY]))


def describe_names(description: str, names: Sequence[str]) -> list[str]:
    """Return one phrase with the first few names, or none if there is no name."""
    return [f"{description} ({printable(abbreviate(names))})"] if names else []


def printable(name: str) -> str:
    """Escape the undecodable bytes of a file's name, which neither a terminal nor PostgreSQL accepts."""
    return name.encode(errors="backslashreplace").decode()
