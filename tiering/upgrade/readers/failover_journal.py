"""Read the journal of an unfinished failover that an earlier release began."""

from __future__ import annotations

from collections.abc import Mapping


def find_unrecorded_event(approval: Mapping[str, object], *, is_open: bool) -> str:
    """Return the event that may have happened to every database without an entry in the journal, or "" if none has.

    A release whose `approval` lacks `has_entries` promoted a database without writing an entry first. `is_open` says
    whether the failover has opened the new primary region for writes.
    """
    if approval.get("has_entries"):
        return ""
    return "promoted" if is_open else "requested"
