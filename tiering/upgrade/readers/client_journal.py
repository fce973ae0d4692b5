"""Read format 2 of the client's journal, which releases before 0.4.0 wrote. Only its payloads differ from format 3."""

from __future__ import annotations

from typing import Any

READABLE_FORMATS = (b"tiering journal 2\n",)
"""The first lines of such segments."""

_FIELDS_WITHOUT_ORIGIN = 4


def convert_payload(fields: list[Any], modified_at: float, position: int) -> list[Any]:
    """Return a decoded payload with the time of the write, the flushed position and the rows' versions.

    Format 2 has none of them. The journal's modification time and its position take their place, without versions.
    """
    if len(fields) > _FIELDS_WITHOUT_ORIGIN:
        return fields
    return [*fields, modified_at, position, None]
