"""Read and write the state of `tiering adopt`, stored as named values in the table `tiering.adopted`."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import Any

from tiering.stores.ledger.adopted import put_adopted_value, read_adopted_value
from tiering.stores.opening import Stores

ALL = ""
"""The `platform` key for stored values that apply to every source server, since a host can have several names."""


def read_value(stores: Stores, platform: str, name: str) -> Any:
    """Read a named value from the stored state of `tiering adopt`, or return None if it is not set."""
    with stores.warm.transaction("read", "the state of adoption", read_only=True) as connection:
        return read_adopted_value(connection, platform, name)


def put_value(stores: Stores, platform: str, name: str, value: Any) -> None:
    """Write a named, JSON-compatible value to the stored state of `tiering adopt`."""
    with stores.warm.transaction("record", "the state of adoption") as connection:
        put_adopted_value(connection, platform, name, value)


def followed_until(stores: Stores) -> datetime | None:
    """Return when the last complete incremental copy by `tiering adopt follow` began, or None if none is active."""
    value = read_value(stores, ALL, "until")
    return datetime.fromisoformat(value) if value else None


def put_followed_until(stores: Stores, at: datetime | None) -> None:
    """Record when the last complete incremental copy began. None records that incremental copying has ended."""
    put_value(stores, ALL, "until", at and at.isoformat())


def note_trimming(stores: Stores) -> None:
    """Record that the gateway has begun to move documents out of the source MongoDB, so it may lack documents."""
    put_value(stores, ALL, "trimming", True)


def has_trimmed(stores: Stores) -> bool:
    """Return whether the gateway may have moved any documents out of the source MongoDB."""
    return bool(read_value(stores, ALL, "trimming"))


def note_unconverted(stores: Stores, namespace: str, saved: int) -> None:
    """Record that a collection's documents saved since `saved` (in microseconds) have not been converted yet.

    If a time is already recorded for the collection, that earlier time is kept.
    """
    if namespace not in (times := read_unconverted(stores)):
        put_value(stores, ALL, "unconverted", times | {namespace: saved})


def read_unconverted(stores: Stores) -> dict[str, int]:
    """Map each collection to the earliest save time of its documents that have not been converted yet.

    Such documents are left by a partial comparison, by archiving, or by a killed copy.
    """
    return read_value(stores, ALL, "unconverted") or {}


def note_converted(stores: Stores, namespaces: Collection[str]) -> None:
    """Record that all saved documents of these collections have been converted into Tiering's datasets."""
    if times := read_unconverted(stores):
        put_value(stores, ALL, "unconverted", {name: saved for name, saved in times.items() if name not in namespaces})
