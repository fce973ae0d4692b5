"""Convert Python values to JSON-compatible types, for `--json` output and exported files."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from datetime import UTC, datetime
from math import isfinite
from typing import Any


def plain(value: Any) -> Any:
    """Convert a value to JSON types: timestamps to ISO 8601, decimals to exact strings, tuples to lists."""
    if is_dataclass(value) and not isinstance(value, type):
        # Not `asdict`, which rebuilds a Counter from its items and so counts each (key, count) pair.
        return {field.name: plain(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(item) for item in value]
    if isinstance(value, datetime):
        return value.isoformat() if value.tzinfo is None else value.astimezone(UTC).isoformat().replace("+00:00", "Z")
    if isinstance(value, float) and not isfinite(value):
        return str(value)  # JSON has no NaN and no infinity
    if value is None or isinstance(value, bool | int | float):
        return value
    return value.hex() if isinstance(value, bytes) else str(value)
