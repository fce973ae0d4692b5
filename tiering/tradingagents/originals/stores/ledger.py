"""Named values in the ledger's table `tiering.adopted`."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import Any

from tiering.stores.ledger.adopted import put_adopted_value, read_adopted_value
from tiering.stores.opening import Stores

ALL = ""
"""The `platform` key of values that apply to every source, because one host can have several names."""


def read_value(stores: Stores, platform: str, name: str) -> Any:
    """Return a value, or None."""
    with stores.warm.transaction("read", "the state of adoption", read_only=True) as connection:
        return read_adopted_value(connection, platform, name)


def put_value(stores: Stores, platform: str, name: str, value: Any) -> None:
    """Record a value of JSON types."""
    with stores.warm.transaction("record", "the state of adoption") as connection:
        put_adopted_value(connection, platform, name, value)


def followed_until(stores: Stores) -> datetime | None:
    """Return when the last complete round began; None unless a source is being followed."""
    value = read_value(stores, ALL, "until")
    return datetime.fromisoformat(value) if value else None


def put_followed_until(stores: Stores, at: datetime | None) -> None:
    """Record when the last complete round began, or that following has ended."""
    put_value(stores, ALL, "until", at and at.isoformat())


def note_trimming(stores: Stores) -> None:
    """Record that the source may have stubs from now on."""
    put_value(stores, ALL, "trimming", True)


def has_trimmed(stores: Stores) -> bool:
    """Return whether the source may have stubs."""
    return bool(read_value(stores, ALL, "trimming"))


def note_unconverted(stores: Stores, namespace: str, saved: int) -> None:
    """Record a time of saving, in microseconds, unless the collection has earlier rows that no pass has converted."""
    if namespace not in (times := read_unconverted(stores)):
        put_value(stores, ALL, "unconverted", times | {namespace: saved})


def read_unconverted(stores: Stores) -> dict[str, int]:
    """Return, by collection, the earliest time of saving of the rows that no pass has converted.

    A slice, a trim or a killed pass leaves such rows.
    """
    return read_value(stores, ALL, "unconverted") or {}


def note_converted(stores: Stores, namespaces: Collection[str]) -> None:
    """Record that a pass has converted all rows of these collections."""
    if times := read_unconverted(stores):
        put_value(stores, ALL, "unconverted", {name: saved for name, saved in times.items() if name not in namespaces})
