"""Instants as people type them."""

from __future__ import annotations

from datetime import UTC, datetime

from tiering.errors import BadArgument

EXAMPLE = "2026-11-22T08:00:00Z"


def parse_instant(text: str, hint: str = f"Write it like {EXAMPLE}.") -> datetime:
    """Read an instant with its time zone, and return it in UTC.

    Raises:
        BadArgument: it is none, or has no time zone, so that nobody knows which moment it is.
    """
    try:
        instant = datetime.fromisoformat(text)
    except ValueError:
        raise BadArgument("read", repr(text), "it is no instant", hint) from None
    if instant.utcoffset() is None:
        local = instant.astimezone().isoformat()  # with the offset of the zone that this machine is set to
        hint = f"Write {local} for this machine's time, or {instant.isoformat()}Z for UTC."
        raise BadArgument("read", repr(text), "it has no time zone", hint)
    return instant.astimezone(UTC)
